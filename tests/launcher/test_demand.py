"""A fleet has the workers that its growing batch asks for."""

import json
from pathlib import Path

import pytest

from shoal.distributed.control.overrides import RunOverrides, parse_growth
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership.demand import WorkerDemand
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.outputs.status import read_status
from shoal.launcher.outputs.worker_time import summarize_worker_time
from tests.launcher.supervised import WORKER, stop, until

GROWTH = ("--global-batch", "16", "--batch-growth", "0.2,0.5")
# Wants one more worker for each file.
ASKING = (
    WORKER
    + """
def work(step):
    row = {"step": step, "samples": step, "commits": step, "phase": "compute"}
    link.report({**row, "wanted_workers": 1 + len(list(here.glob("more-*")))})

# A takeover expects a final model, unless a worker says that its loop has none.
train({"kind": "loop_end", "model_error": ""})
"""
)


def ask(registry, demand, workers):
    registry.routes.on_progress("w0", {"commits": 1, "lr": 0.1, "wanted_workers": workers}, 0.0)
    demand.update()
    return demand.wanted, registry.size.target_local


@pytest.mark.parametrize(
    ("options", "sizes"),
    [
        ({}, [(1, 1), (3, 3), (16, 8)]),
        ({"minimum": 2, "maximum": 8}, [(2, 2), (3, 3), (8, 8)]),
        ({"replica_size": 2, "minimum": 2, "maximum": 8}, [(2, 2), (4, 4), (8, 8)]),
        ({"groups": 2, "maximum": 8}, [(2, 2), (6, 6), (8, 8)]),
    ],
)
def test_the_wanted_size_stays_in_the_range_and_a_later_fleet_gets_all_workers(options, sizes):
    registry = WorkerRegistry(start=8, **options)
    demand = WorkerDemand(registry)
    registry.add()
    assert [ask(registry, demand, workers) for workers in (1, 3, 16, 1)] == [*sizes, sizes[0]]
    assert ask(registry, demand, None) == (None, 8)


def test_a_resize_overrules_the_batch_and_uses_waiting_machines():
    registry = WorkerRegistry(start=2, maximum=8, clock=lambda: 0.0)
    demand = WorkerDemand(registry)
    demand.begin(1)
    registry.add()
    assert demand.admit(2, "other") == []
    demand.note_held("agent", 2)
    with pytest.raises(UsageError, match="allows 1 to 8"):
        demand.resize(9)
    assert demand.resize(5) == (1, 5)
    assert ask(registry, demand, 8) == (5, 3)
    assert len(demand.admit(3, "other")) == 2


def test_worker_hours_leave_out_the_time_between_launches():
    rows = [
        (0, "start", {}),
        (0, "wanted_workers", {"wanted": 1}),
        (0, "worker_started", {"worker": "w0"}),
        (1, "wanted_workers", {"wanted": 2}),
        (2, "worker_joined", {"worker": "x1"}),
        (3, "checkpoint", {}),
        (4, "start", {"adopted": ["x1"]}),
        (5, "checkpoint", {}),
        (50, "start", {}),
        (50.25, "note", {}),
        (50.5, "worker_started", {"worker": "w2", "start_seconds": 1800}),
        (51, "worker_exited", {"worker": "w2"}),
    ]
    events = [{"time": 3600 * hour, "kind": kind, **more} for hour, kind, more in rows]
    summary = summarize_worker_time(events)
    assert summary["worker_hours"] == 7
    assert [(p["wanted"], p["mean_workers"]) for p in summary["wanted_workers"]] == [
        (1, 1),
        (2, 1.2),
    ]


def join(run, first, **options):
    path = first.run_dir / "control.json"
    control = json.loads(path.read_text())
    address = f"{control['host']}:{control['port']}"
    joined = run(ASKING, "--workers", "3", "--join", address, "--token-file", str(path), **options)
    until(lambda: "Holding back 3 workers" in joined.out, "a waiting machine")
    return joined


@pytest.mark.processes
def test_a_joined_machine_waits_and_keeps_a_resize_through_its_takeover(run, tmp_path):
    first = run(ASKING, "--workers", "1", "--lease-seconds", "3", *GROWTH)
    first.until_at_work("w0")
    second = join(run, first)
    (tmp_path / "more-1").touch()
    first.until_at_work("x1")
    assert read_status(first.run_dir)["wanted_workers"] == 2
    first.control("resize", workers=1)
    first.until_events("worker_exited", 1)
    until(lambda: "Holding back 1 worker" in second.out, "a released worker's place")
    first.control("resize", workers=2)
    first.until_at_work("x2")
    (tmp_path / "more-2").touch()
    stop(first.process.pid)
    first.until_events("takeover", 1)
    second.until_at_work("w3")
    status = read_status(first.run_dir)
    assert (status["wanted_workers"], len(status["workers"])) == (2, 2)

    unused = join(run, second, run_dir=tmp_path / "unused")
    second.finish()
    assert (second.wait(), unused.wait()) == (0, 0)


SCRIPT = f"""
import sys, time
from pathlib import Path
import torch
import shoal
sys.path.insert(0, {str(Path(__file__).parents[1] / "fleet")!r})
from growth_oracle import *

here = Path(__file__).parent
model = make_model()
fleet = shoal.init(model, make_optimizer(model))
for x, y in fleet.steps(make_loader(8), max_steps=760):
    fleet.backward(mse_loss(model(x), y))
    fleet.step()
    if fleet.step_count > 560 and not (here / "finish").exists():
        time.sleep(0.3)
if fleet.is_primary:
    torch.save(read_weights(model), here / "weights.pt")
"""


@pytest.mark.processes
@pytest.mark.release_check
def test_a_real_run_grows_and_equals_plain_pytorch_after_a_kill_and_a_resume(run, tmp_path):
    import torch

    from shoal.report import write_run_report
    from tests.fleet.growth_oracle import BY_STEPS, train_plain

    first = run(SCRIPT, "--workers", "1:4", *GROWTH, "--lr-factor", "0.01")
    first.until_at_work("w0", "w1")
    assert "Starting 1 worker." in first.out
    assert first.events("wanted_workers")[1]["step"] == 560
    stop(first.pids()["w0"])
    first.until_at_work("w2")
    first.process.terminate()
    assert first.wait() == 75

    resumed = run(SCRIPT, "--workers", "1:4", "--resume")
    resumed.until_at_work("w3", "w4")
    resumed.finish()
    assert resumed.wait() == 0
    assert len(resumed.pids()) == 5
    assert "It wanted 1 → 2 workers" in resumed.out
    expected = train_plain(sorted(40 * BY_STEPS), lambda seen, batch: 0.01)
    torch.testing.assert_close(torch.load(tmp_path / "weights.pt"), expected)
    page = write_run_report(resumed.run_dir).read_text()
    assert "Wanted and actual workers" in page and "worker-hours" in page


@pytest.mark.parametrize(("given", "kept"), [(None, (0.5,)), ("0.25", (0.25,)), ("none", None)])
def test_a_resume_keeps_replaces_or_ends_the_growth(given, kept, tmp_path):
    stored = {"global_batch": 16, "batch_growth": [0.5]}
    row = {"start_seed": 0, "hash_seed": 0, "overrides": stored}
    (tmp_path / "events.jsonl").write_text(json.dumps(row) + "\n")
    overrides = RunOverrides(global_batch=32, batch_growth=given and parse_growth(given))
    config = LaunchConfig(
        train_script=Path(__file__), run_dir=tmp_path, resume=True, overrides=overrides
    )
    config = config.with_stored_fields().with_stored_fields()  # As under --ray
    assert config.shared_fields["overrides"].get("batch_growth") == kept
