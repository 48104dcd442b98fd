"""The verdict on the goal of a run's advice."""

import json

import pytest

from shoal.launcher.outputs.summary import check_goal, format_goal

ADVICE = {"workers": 1, "local_batch": 10, "min_steps": 10, "min_samples": 100}
STEPS = [{"step": step, "global_batch": 10} for step in range(1, 31)]


@pytest.mark.parametrize(
    ("goal", "text"),
    [
        ("val/loss<0.5", "met at step 30 (not yet at step 20). The advice predicted 20 steps"),
        ("val/loss<0.4", "missed in 30 steps (best 0.4)"),
        ("val/accuracy>0.5", "met at step 7 (its first evaluation)"),
        ("val/error<1", "not checked: the run reported val/accuracy, val/loss."),
    ],
)
def test_verdicts(tmp_path, goal, text):
    (tmp_path / "advice.json").write_text(json.dumps(ADVICE | {"goal": goal}))
    (tmp_path / "logged").mkdir()
    (tmp_path / "logged/w0.jsonl").write_text('{"step": 7, "values": {"eval_accuracy": 0.6}}\n')
    events = [
        {"kind": "evaluate", "name": "evaluate", "step": step, "scores": {"loss": loss}}
        for step, loss in [(10, "nan"), (20, 0.5), (30, 0.4)]
    ]
    assert text in format_goal(check_goal(tmp_path, [{"kind": "start"}, *events], STEPS))


def test_a_step_counts_with_its_last_value_in_the_loop(tmp_path):
    """As in a trial, whose script never reaches the evaluation of its test set."""
    (tmp_path / "advice.json").write_text(json.dumps(ADVICE | {"goal": "val/loss<0.5"}))
    train, val, test = (
        {"kind": "evaluate", "name": "evaluate", "step": 30, "scores": {"loss": loss}}
        for loss in (0.1, 0.6, 0.2)
    )
    finish = {"kind": "finish", "step": 30}
    assert check_goal(tmp_path, [train, val, finish, test], STEPS)["best"] == 0.6
    assert check_goal(tmp_path, [finish, test], STEPS)["best"] == 0.2


def test_released_advice_has_no_goal(tmp_path):
    (tmp_path / "advice.json").write_text(json.dumps(ADVICE))
    assert check_goal(tmp_path, [], STEPS) is None
