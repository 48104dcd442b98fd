"""``shoal run --sync``: its syntax, its errors, and what it replaces."""

import json
from dataclasses import replace

import pytest
import torch

import shoal
from shoal._support.worker_env import OVERRIDES_VARIABLE
from shoal.cli import main
from shoal.distributed.control.overrides import SYNC_RULES, RunOverrides
from shoal.fleet.overrides.imposed_sync import impose_sync
from shoal.fleet.strategies.factory import RoundOptions
from shoal.launcher.config import LaunchConfig
from shoal.sync import RULES, DiLoCo, Leader
from shoal.sync.defaults import choose_settings
from shoal.sync.groups import group_by_node

# Those of a run whose length and workers are not known yet.
LEADER = Leader(sync_every=16, pull=0.5, output="near")
DILOCO = DiLoCo(sync_every=16, outer_lr=1.0, outer_momentum=0.29)


@pytest.fixture
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "train.py"
    path.write_text("raise SystemExit('A wrong option must not start the script.')")
    return path


def test_it_takes_every_registered_rule_and_the_help_lists_them(capsys):
    assert sorted(SYNC_RULES) == sorted(RULES)
    assert main(["run", "--help"]) == 0
    text = capsys.readouterr().out
    for name, kind in RULES.items():
        chosen = choose_settings(name, {}, updates=None, workers=1)
        assert impose_sync(name, RoundOptions()) == (kind(**chosen), RoundOptions())
        assert name in text


@pytest.mark.parametrize(
    ("text", "rule", "options"),
    [
        ("Leader:pull=1e-1, sync-every=8", Leader(sync_every=8, pull=0.1), {}),
        (
            "leader:groups=machine,output=mean",
            replace(LEADER, groups="machine", global_pull=0.5, output="mean"),
            {},
        ),
        ("leader:trigger=total-count", LEADER, {"trigger": "total-count"}),
        ("leader:global_sync_every=none", LEADER, {}),
        ("diloco:nesterov=False,wire=bf16", replace(DILOCO, nesterov=False), {"wire": "bf16"}),
    ],
)
def test_keys_are_those_of_the_rule_and_its_rounds(text, rule, options):
    assert impose_sync(text, RoundOptions()) == (rule, RoundOptions(**options))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("leeder", "Did you mean leader?"),
        ("leader:sync_evry=4", "Did you mean sync_every?"),
        ("leader:triger=fixed", "Did you mean trigger?"),
        ("leader:64", "KEY=VALUE"),
        ("leader,sync_every=4", "Put a colon after the rule"),
        ("leader:", "KEY=VALUE"),
        ("leader:pull=0.1,pull=0.2", "gives pull twice"),
        ("leader:pull=2", "number in [0, 1], got 2"),
        ("leader:groups=node", 'a number or "machine"'),
        ("leader:groups=0", "at least 1"),
        ("leader:trigger=async", "'total-count' or 'background'"),
        ("diloco:trigger=background", "Use trigger='fixed'"),
        ("diloco:sync_every=0", "at least 1"),
        ("diloco:fragments=two", "fragments"),
        ("diloco:outer_momentum=1", "outer_momentum"),
        ("diloco:outer_lr=fast", "outer_lr"),
        ("diloco:wire=fp8", "'full' or 'bf16'"),
        ("allreduce:trigger=background", "no rounds"),
    ],
)
def test_a_mistake_is_reported_before_the_run_starts(script, capsys, text, message):
    assert main(["run", "--sync", text, str(script)]) == 2
    assert message in " ".join(capsys.readouterr().err.split())
    assert list(script.parent.iterdir()) == [script]


def test_it_replaces_the_scripts_rule_and_trigger_but_not_its_wire(monkeypatch):
    monkeypatch.setenv(OVERRIDES_VARIABLE, json.dumps({"sync": "diloco:sync_every=2"}))
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(model, optimizer, sync=Leader(), trigger="background", wire="bf16") as fleet:
        settings = fleet._worker_state.settings["sync"]
    assert settings == f"{replace(DILOCO, sync_every=2)!r} {RoundOptions(wire='bf16')!r}"


def resume(script, *, earlier, given, chosen=None):
    run_dir = script.parent / "run"
    run_dir.mkdir()
    config = LaunchConfig(
        train_script=script, run_dir=run_dir, overrides=RunOverrides(sync=earlier)
    )
    row = {"kind": "start", "time": 0.0, **config.shared_fields}
    described = {"kind": "describe", "time": 0.0, "config": {"chosen_sync": chosen}}
    (run_dir / "events.jsonl").write_text(f"{json.dumps(row)}\n{json.dumps(described)}\n")
    resumed = replace(config, resume=True, overrides=RunOverrides(sync=given))
    return resumed.with_stored_fields().overrides.sync


@pytest.mark.parametrize("given", [None, "leader:pull=0.2,output=near,trigger=total-count"])
def test_a_resume_keeps_the_rule_and_may_change_its_trigger_and_output(script, given):
    assert resume(script, earlier="leader:pull=0.2", given=given) == (given or "leader:pull=0.2")


def test_a_resume_may_repeat_what_the_run_has_chosen(script):
    given = "leader:sync_every=16,pull=0.5"
    assert resume(script, earlier="leader", given=given, chosen={"sync_every": 16, "pull": 0.5})


def test_a_resume_cannot_change_what_the_run_has_chosen(script):
    with pytest.raises(shoal.UsageError, match="Omit --sync leader:pull"):
        resume(script, earlier="leader", given="leader:pull=0.1", chosen={"pull": 0.5})


@pytest.mark.parametrize("earlier", [None, "diloco", "leader:pull=0.2"])
def test_a_resume_with_another_rule_is_refused(script, earlier):
    with pytest.raises(shoal.UsageError, match="Omit --sync leader"):
        resume(script, earlier=earlier, given="leader")


def test_each_machine_is_a_group_whatever_its_size():
    assert group_by_node([4, 4, 4, 1, 7], "machine") == (1, 1, 1, 0, 2)
    assert group_by_node([0, 0], "machine") == (0, 0)
