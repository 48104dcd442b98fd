"""The lock_in event names the worker that dominates."""

import pytest
import torch

from shoal.sync import Leader, Signals, Stacked
from tests.fleet.sync.rounds.thread_fleet import ThreadFleet
from tests.launcher.supervised import Run

SCRIPT = """
import os, shoal, torch

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
fleet = shoal.init(model, optimizer, sync=shoal.sync.Leader(sync_every=1))
for _ in fleet.epochs(1):
    for x in fleet.batches(torch.zeros(30, 1), local_batch=1):
        fleet.backward(model(x).sum() + 100 * (os.environ["SHOAL_WORKER"] == "w0"))
        fleet.step()
"""


def test_names_the_dominant_worker_not_the_latest_leader():
    rule, exchange, x = Leader(sync_every=1, window=1), Stacked(2), torch.zeros(2, 1)
    state = rule.init(x, exchange)
    for losses in [[1.0, 0.0]] * 9 + [[0.0, 1.0]]:
        outcome = rule.after_step(state, x, exchange, Signals(losses=torch.tensor(losses)))
        state = outcome.state
    assert [event.values["worker"] for event in outcome.events if event.kind == "lock_in"] == [1]


@pytest.mark.parametrize(
    ("lead", "steps", "shards", "is_reported"),
    [
        (5.0, (10, 10), "shared", True),
        (5.0, (20, 10), "shared", True),
        (5.0, (10, 20), "shared", False),
        (0.1, (10, 10), "shared", False),
        (0.1, (10, 10), "fixed", True),
    ],
    ids=["large lead", "slower leader", "faster leader", "within the noise", "easier shard"],
)
def test_a_fleet_reports_only_a_lead_that_speed_and_noise_do_not_explain(
    lead, steps, shards, is_reported
):
    fleet = ThreadFleet([torch.nn.Linear(1, 1) for _ in steps], Leader(score="own"))
    fleet.run_sync_point(lambda worker, exchange: None)
    events = []
    for _ in range(10):
        for worker, count, loss in zip(fleet.workers, steps, (lead, 0.0), strict=True):
            worker.rounds.shards = shards
            for step in range(count):
                worker.rounds.observe(lr=0.1, loss=loss + step % 2, samples=1)
        fleet.run_sync_point(lambda worker, exchange: events.extend(worker.rounds.round(exchange)))
    assert [event.values["leader"] for event in events if event.kind == "round"] == [1] * 20
    assert [e.values["worker"] for e in events if e.kind == "lock_in"] == [1, 1] * is_reported


def test_a_worker_that_climbs_the_loss_does_not_explain_the_lead_by_its_own_noise():
    fleet = ThreadFleet([torch.nn.Linear(1, 1) for _ in range(2)], Leader(score="own"))
    fleet.run_sync_point(lambda worker, exchange: None)
    events = []
    for step in range(40):
        for worker, loss in zip(fleet.workers, (1.5**step, 0.5 + step % 2 / 10), strict=True):
            worker.rounds.observe(lr=0.1, loss=loss, samples=1)
        if step % 4 == 3:
            fleet.run_sync_point(lambda one, exchange: events.extend(one.rounds.round(exchange)))
    assert [event.values["worker"] for event in events if event.kind == "lock_in"] == [1, 1]


@pytest.mark.processes
@pytest.mark.timeout(240)
@pytest.mark.parametrize(("groups", "group"), [("1", 0), ("2", 1)])
@pytest.mark.release_check
def test_names_the_dominant_worker_not_the_reporter(tmp_path, groups, group):
    run = Run(tmp_path, SCRIPT, "--workers", "2", "--groups", groups)
    try:
        assert run.wait(200.0) == 0, run.out + run.err
        assert [(row["worker"], row["group"]) for row in run.events("lock_in")] == [("w1", group)]
        assert "Worker w1 has led nearly all rounds" in run.out + run.err
    finally:
        run.close()
