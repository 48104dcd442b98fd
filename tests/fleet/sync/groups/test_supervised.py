"""``shoal run --groups`` with workers that train: a sync rule between the groups, under a real supervisor."""

from __future__ import annotations

import copy
import json
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from shoal.data.order import Order
from tests.launcher.supervised import Run, until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

SAMPLES, EPOCHS = 64, 20
TRAIN = f"""
import json, os, time
from pathlib import Path
import torch
from torch import nn
import shoal

here, name = Path(__file__).parent, os.environ["SHOAL_WORKER"]

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        # Only w0 starts with the right weights, so the others must receive its state.
        self.weight = nn.Parameter(torch.full(({SAMPLES},), 1.0 if name == "w0" else 1000.0))

    def forward(self, numbers):
        return 0.5 * self.weight[numbers].square().mean() + float(os.environ["SHOAL_GROUP"])

model = Model()
rule = shoal.sync.Leader(sync_every=4, pull=0.25)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.01), sync=rule)
for epoch in fleet.epochs({EPOCHS}):
    for batch in fleet.batches(torch.arange({SAMPLES}), local_batch=4):
        fleet.backward(model(batch))
        fleet.step()
        if not (here / "finish").exists():
            # The run must last until the replacement has imported torch and joined.
            time.sleep(0.1 if fleet.step_count < 24 else 0.3)
own = fleet.evaluate(torch.arange({SAMPLES}), lambda m, x: {{"w": (m.weight[x].sum(), len(x))}})
best = fleet.evaluate(
    torch.arange({SAMPLES}), lambda m, x: {{"w": (m.weight[x].sum(), len(x))}}, which="leader"
)
fleet.save(here / "model.safetensors")
row = dict(weight=model.weight.tolist(), primary=fleet.is_primary, own=own["w"], leader=best["w"])
row |= dict(samples=fleet.samples_seen, step=fleet.step_count)
(here / f"end-{{name}}").write_text(json.dumps(row))
"""
KILL_GROUP_1 = "[[event]]\nat_step=20\nkill=1\nname='w1'"


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Any]:
    runs: list[Run] = []

    def start(script: str, *options: str, **more: Any) -> Run:
        runs.append(Run(tmp_path, script, *options, **more))
        return runs[-1]

    yield start
    for one in reversed(runs):
        one.close()


def ends(one: Run) -> dict[str, dict[str, Any]]:
    return {p.name[4:]: json.loads(p.read_text()) for p in one.directory.glob("end-*")}


@pytest.mark.release_check
def test_a_group_is_lost_and_its_replacement_begins_with_the_leaders_weights(
    run: Any, tmp_path: Path
) -> None:
    (tmp_path / "script.toml").write_text(KILL_GROUP_1)
    options = ["--groups", "2", "--workers", "1:2", "--script", str(tmp_path / "script.toml")]
    one = run(TRAIN, *options)
    (empty,) = one.until_events("group_empty", 1)
    assert empty["group"] == 1
    one.control("resize", workers=2)
    (entered,) = one.until_events("group_entered", 1)
    assert (entered["group"], entered["worker"]) == (1, "w2")
    assert entered["step"] > 20
    # Both groups take part in at least two rounds.
    begun = len(one.events("round"))
    until(lambda: len(one.events("round")) >= begun + 2, "rounds of both groups")
    one.finish()
    assert one.wait(120.0) == 0, one.out + one.err
    found = ends(one)
    assert sorted(found) == ["w0", "w2"]
    assert [found[name]["primary"] for name in ("w0", "w2")] == [True, False]
    assert found["w0"]["samples"] == EPOCHS * SAMPLES // 2
    # Group 1's loss is inflated, so group 0 leads and provides the output model.
    from safetensors.torch import load_file

    assert load_file(tmp_path / "model.safetensors")["weight"].tolist() == found["w0"]["weight"]
    for result in found.values():
        assert result["leader"] == found["w0"]["own"]
        assert max(result["weight"]) <= 1.0
    assert {row["leader"] for row in one.events("round")} == {0}
    assert all(row["groups"] == [0, 1] for row in one.events("round"))
    names = sorted(p.name for p in (one.run_dir / "checkpoints").iterdir())
    assert names == ["group-0", "group-1"]
    summary = json.loads((one.run_dir / "summary.json").read_text())
    assert [group["times_empty"] for group in summary["groups"]] == [0, 1]


def test_group_with_nonfinite_loss_restarts_and_the_run_continues(run: Any) -> None:
    bad = "fleet.backward(model(batch) * (float('nan') if name == 'w1' and fleet.step_count == 6 else 1))"
    one = run(TRAIN.replace("fleet.backward(model(batch))", bad), "--groups", "2", "--workers", "2")
    (entered,) = one.until_events("group_entered", 1)
    assert (entered["group"], entered["worker"]) == (1, "w2")
    one.finish()
    assert one.wait(120.0) == 0, one.out + one.err
    ended = {row["worker"]: (row["code"], row["reason"]) for row in one.events("worker_exited")}
    assert ended == {"w0": (0, "finished"), "w1": (65, "diverged"), "w2": (0, "finished")}
    found = ends(one)
    assert sorted(found) == ["w0", "w2"]
    assert max(found["w2"]["weight"]) <= 1.0  # it had the leader's weights
    # Both groups are on this machine. Each worker reports the traffic of all rounds.
    for row in one.events("round"):
        assert row["payload_by_link"] == {"intra": row["payload_bytes"], "inter": 0}
    totals = {row["worker"]: row for row in one.events("rounds")}
    assert sorted(totals) == ["w0", "w2"]
    assert len({row["payload_bytes"] for row in totals.values()}) == 1
    led = totals["w0"]
    assert led["payload_bytes"] > sum(row["payload_bytes"] for row in one.events("round")) > 0
    assert led["socket_sent_bytes"] > led["weights_sent_bytes"] >= 4 * SAMPLES


@pytest.mark.release_check
def test_a_run_with_groups_is_stopped_and_resumed(run: Any) -> None:
    one = run(TRAIN, "--groups", "2", "--workers", "2")
    one.until_at_work("w0", "w1")
    until(lambda: len(one.events("round")) >= 2, "two rounds")
    one.process.send_signal(signal.SIGTERM)
    assert one.wait(60.0) == 75, one.out + one.err
    one.finish()
    again = run(TRAIN, "--groups", "2", "--workers", "2", "--resume")
    assert again.wait(120.0) == 0, again.out + again.err
    resumed = [row for row in again.events("resume") if row.get("worker")]
    assert {row["group"] for row in resumed} == {0, 1} and all(row["step"] > 0 for row in resumed)
    found = ends(again)
    assert {row["samples"] for row in found.values()} == {EPOCHS * SAMPLES // 2}
    assert again.events("group_entered") == []


@pytest.mark.release_check
def test_groups_need_a_sync_rule(run: Any) -> None:
    script = TRAIN.replace(", sync=rule)", ")")
    one = run(script, "--groups", "2", "--workers", "2")
    assert one.wait(60.0) == 2
    assert "--groups needs a sync rule" in one.out + one.err


SHORT = """
import os, torch, shoal
from safetensors.torch import save_file

name, group = os.environ["SHOAL_WORKER"], int(os.environ["SHOAL_GROUP"])
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))
model[0].requires_grad_(False)
data = torch.randn(48, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
fleet = shoal.init(model, optimizer, seed=0, sync=shoal.sync.LocalSGD(sync_every=3))
for epoch in fleet.epochs(2):
    for batch in fleet.batches(data, local_batch=2):
        fleet.backward(model(batch).square().mean())
        fleet.step()
        # after a step
save_file(dict(model.state_dict()), os.path.join(os.path.dirname(__file__), name))
"""


@pytest.mark.release_check
def test_groups_refuse_different_data(run: Any) -> None:
    script = SHORT.replace("randn(48, 2)", "randn(48, 2) + group")
    one = run(script, "--groups", "2", "--workers", "2")
    assert one.wait(120.0) == 2
    assert "The data set of group 1 differs from that of group 0" in one.out + one.err


@pytest.mark.release_check
def test_a_group_compares_its_replicas_after_the_last_step(run: Any) -> None:
    drift = "model[1].bias.data += name == 'w2' and fleet.step_count == 11"
    script = SHORT.replace("# after a step", drift).replace("sync_every=3", "sync_every=100")
    one = run(script, "--groups", "2", "--workers", "4")
    one.wait(120.0)
    assert "'1.bias' differs" in one.out + one.err


@pytest.mark.release_check
def test_groups_unfreeze_a_parameter_at_different_steps(run: Any, tmp_path: Path) -> None:
    from safetensors.torch import load_file

    unfreeze = "model[0].requires_grad_(fleet.step_count >= 1 + 6 * group)"
    one = run(SHORT.replace("# after a step", unfreeze), "--groups", "2", "--workers", "2")
    assert one.wait(120.0) == 0, one.out + one.err
    # The same training in plain PyTorch.
    torch.manual_seed(0)
    first = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    data = torch.randn(48, 2)
    models = [first, copy.deepcopy(first)]
    for step in range(24):
        order = Order(n=48, seed=0, epoch=step // 12)
        for group, model in enumerate(models):
            start = 24 * group + 2 * (step % 12)
            model.zero_grad()
            model[0].requires_grad_(step >= 1 + 6 * group)
            model(data[order.take(start, start + 2)]).square().mean().backward()
            torch.optim.SGD(model.parameters(), lr=0.1).step()
        if step % 3 == 2:
            for left, right in zip(*(model.parameters() for model in models), strict=True):
                left.data = (left.data + right.data) / 2
                right.data = left.data.clone()
    for name in ("w0", "w1"):
        torch.testing.assert_close(load_file(tmp_path / name), dict(first.state_dict()))
