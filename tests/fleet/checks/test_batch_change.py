"""The warning about a global batch that changes while the learning rate does not."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch

import shoal
from shoal.fleet.checks.batch_change import BatchChangeCheck
from tests.fleet.fake_session import commit, make_session
from tests.fleet.small_fleet import classes, classifier, train
from tests.support.threads import ThreadScript, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")

WARNING = "the learning rate does not follow it"


def test_a_run_that_began_with_a_held_batch_gets_it_once(tmp_path, caplog):
    held = partial(train, run_dir=tmp_path, batch_policy="constant:16")
    run_workers(2, held, ThreadScript(leaves={0: 2, 1: 2}))
    assert WARNING not in caplog.text
    resumed = partial(train, run_dir=tmp_path, resume=True)
    run_workers(2, resumed, ThreadScript(kills={0: 4}, joins={2: 6}))
    assert caplog.text.count(WARNING) == 1
    assert "from 16 to 8" in caplog.text
    assert 'batch_policy="split:16"' in caplog.text


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"batch_policy": "constant:16"},
        {"batch_policy": "capped:8"},
        {"scaling": shoal.scaling.Unscaled()},
        {"scaling": shoal.scaling.Dynamic(reference_batch=16)},
    ],
)
@pytest.mark.fast_cases(1)
def test_a_new_run_gets_none(options, caplog):
    run_workers(2, lambda world: train(world, **options), ThreadScript(kills={1: 1}))
    assert WARNING not in caplog.text


@pytest.mark.parametrize(
    ("joins", "length", "warnings"),
    [({}, {"max_steps": 60}, 1), ({2: 4}, {"max_steps": 60}, 0), ({}, {"max_samples": 480}, 0)],
)
@pytest.mark.fast_cases(1)
def test_a_scaled_run_says_if_its_steps_cover_fewer_samples(joins, length, warnings, caplog):
    def worker(world):
        model = classifier()
        with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), world=world) as fleet:
            for x, _ in fleet.steps(classes(480), local_batch=4, **length):
                fleet.backward(model(x).square().mean())
                fleet.step()

    run_workers(2 + len(joins), worker, ThreadScript(kills={1: 2}, joins=joins))
    assert (
        caplog.text.count("248 samples instead of 480. Hold the batch with --batch-policy split:8")
        == warnings
    )
    assert caplog.text.count("samples instead of") == warnings


def check_steps(session, batches, *, can_split=True, can_hold=True, is_launched=True, rank=0):
    session.epochs.source.reader.settings.is_prebatched = not (can_split and can_hold)
    session.executor.reducer.is_released = not can_hold
    check = BatchChangeCheck(session, is_launched=is_launched)
    for batch in batches:
        check(commit(session, batch, rank=rank))


@pytest.mark.parametrize(
    ("is_assumed", "data", "advice"),
    [
        (False, {}, "--batch-policy split:10, or scale the rate with --scaling auto."),
        (False, {"can_split": False}, "--global-batch 10, or scale"),
        (True, {}, "--batch-policy split:BATCH, or scale the rate with --scaling auto:BATCH"),
        (False, {"can_hold": False}, "result. Scale the rate with --scaling auto, or keep"),
    ],
)
def test_it_advises_only_what_the_run_can_do(is_assumed, data, advice, caplog):
    session = make_session()
    session.executor.scaling.is_first_step_assumed = is_assumed
    check_steps(session, [20], **data)
    assert advice in caplog.text


def test_another_rank_notes_it_silently_and_does_not_repeat_it_as_rank_0(caplog):
    session = make_session()
    check_steps(session, [5], rank=1)
    check_steps(session, [5])
    assert not caplog.messages


@pytest.mark.parametrize(
    ("are_local", "reduces", "warnings"), [(True, False, 0), (True, True, 1), (False, False, 1)]
)
def test_a_sync_rule_gets_it_if_workers_share_gradients(are_local, reduces, warnings, caplog):
    session = make_session()
    session.steps.are_local = are_local
    session.rounds = SimpleNamespace(reduces=reduces)
    check_steps(session, [5])
    assert len(caplog.messages) == caplog.text.count("with --global-batch 10") == warnings


@pytest.mark.parametrize(
    ("length", "batches", "planned"),
    [
        ({}, [5] * 4, None),
        ({}, [5] * 5, "1,000"),
        ({}, [20] * 5, None),
        ({"max_epochs": 5}, [5] * 5, None),
        ({"max_epochs": 6}, [5] * 5, "600"),
        ({"max_samples": 510}, [5] * 5, None),
        ({"max_samples": 520}, [5] * 5, "520"),
    ],
)
def test_a_scaled_run_may_lose_2_percent_of_its_shortest_limit(length, batches, planned, caplog):
    session = make_session(max_steps=100, **length)
    session.executor.scaling.is_imposed = True
    check_steps(session, batches, can_hold=False)
    expected = [f"500 samples instead of {planned}. Raise the number of steps."] if planned else []
    assert [message.partition("will train ")[2] for message in caplog.messages] == expected
