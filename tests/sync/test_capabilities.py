"""A rule's behavior follows its declared capabilities, whatever its name or base class."""

from dataclasses import dataclass
from pathlib import Path

import pytest
from safetensors.torch import load_file

from shoal.sync import Leader, SyncRule
from shoal.testing.sync import check_rule
from tests.launcher.supervised import Run
from tests.simulation import tiny_simulation
from tests.sync import user_rule

# w1 has the lower loss and moves up. w0 moves down, so that their mean differs from both.
SCRIPT = """
import os, pathlib, shoal

me, here = os.environ["SHOAL_WORKER"], pathlib.Path(__file__).parent
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
fleet = shoal.init(model, optimizer, sync=CopyBest(), trigger=TRIGGER)
for _ in fleet.epochs(3):
    for _ in fleet.batches(torch.zeros(50, 1), local_batch=1):
        fleet.backward(-model.weight.sum() if me == "w1" else model.weight.sum() + 1000)
        fleet.step()
fleet.save(here / "model.safetensors")
(here / f"{me}.weight").write_text(str(model.weight.item()))
"""


def test_renamed_subclass_keeps_its_capabilities():
    class Mine(Leader):
        name = "mine"

    assert Mine(verify=True).capabilities == Leader(verify=True).capabilities


def test_undeclared_capabilities_come_from_the_settings():
    @dataclass(frozen=True)
    class Undeclared(SyncRule):
        groups: int
        score: str
        name = "undeclared"
        init = user_rule.CopyBest.init

    rule = Undeclared(2, "probe")
    assert (rule.capabilities.groups, rule.capabilities.score) == (2, "probe")
    assert rule.capabilities.default_output == "mean" and not rule.capabilities.supports_async
    assert rule.settings() == {"groups": 2, "score": "probe"}


def test_user_rule_conforms():
    check_rule(user_rule.CopyBest(), workers=3)


@pytest.mark.parametrize("trigger", ["fixed", "total-count", "background"])
@pytest.mark.fast_cases(1)
def test_user_rule_simulates_like_the_equivalent_leader(trigger):
    def leaders(rule):
        events = tiny_simulation.run(rule, trigger=trigger, samples=400).events
        return [event["leader"] for event in events if event["kind"] == "round"]

    expected = leaders(Leader(sync_every=4, pull=1.0, window=1))
    assert len(set(expected)) > 1
    assert leaders(user_rule.CopyBest()) == expected


@pytest.mark.processes
@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    ("trigger", "groups"), [("fixed", 1), ("total-count", 1), ("background", 1), ("fixed", 2)]
)
@pytest.mark.release_check
def test_user_rule_trains_and_saves_the_leader(tmp_path, trigger, groups):
    script = Path(user_rule.__file__).read_text() + SCRIPT.replace("TRIGGER", repr(trigger))
    run = Run(tmp_path, script, "--workers", "2", "--groups", str(groups))
    try:
        assert run.wait(200.0) == 0, run.out + run.err
        assert ("w1" if groups == 1 else 1) in {row["leader"] for row in run.events("round")}
    finally:
        run.close()
    saved = load_file(tmp_path / "model.safetensors")["weight"].item()
    assert saved == float((tmp_path / "w1.weight").read_text())
