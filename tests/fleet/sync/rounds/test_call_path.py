"""A round can be followed within the files that docs/architecture.md names."""

import sys
import traceback
from collections import defaultdict, deque
from pathlib import Path

import torch

import shoal
from shoal.sync import Leader
from tests.faults.test_thread_faults import SyncPointThreadWorld
from tests.support.threads import run_workers

ROOT = Path(shoal.__file__).parent
FILES = {
    "fleet/fleet.py",
    "fleet/training_step.py",
    "fleet/strategies/periodic.py",
    "fleet/strategies/pace.py",
    "fleet/strategies/sync_points.py",
    "fleet/strategies/free_samples.py",
    "fleet/sync/rounds/driver.py",
    "fleet/sync/rounds/exchange.py",
}
STAGES = {
    "SyncPointThreadWorld.start_sync_point",
    "ChainTransport.broadcast",
    "FlatWeights.write",
    "SampleAccounts.reconcile",
    "SyncPointThreadWorld.finish_sync_point",
}


def test_only_these_files_and_the_rule_lead_to_the_stages_of_a_leader_round():
    shared = {"sent": {}, "gathered": {}, "mail": defaultdict(deque)}
    callers = defaultdict(set)

    def record(frame, event, _):
        if event == "call" and frame.f_code.co_qualname in STAGES:
            for caller, _ in traceback.walk_stack(frame.f_back):
                if caller.f_code is worker.__code__:
                    break
                path = Path(caller.f_code.co_filename)
                if path.is_relative_to(ROOT) and path.parent.name != "sync":
                    callers[frame.f_code.co_qualname].add(path.relative_to(ROOT).as_posix())

    def worker(world):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        world = SyncPointThreadWorld(world, shared)
        with shoal.init(model, optimizer, sync=Leader(sync_every=2), world=world) as fleet:
            for batch in fleet.steps(torch.arange(16.0)[:, None], local_batch=2, max_steps=2):
                fleet.backward(model(batch).square().mean())
                sys.setprofile(record)
                try:
                    fleet.step()
                finally:
                    sys.setprofile(None)

    run_workers(2, worker)
    assert callers.keys() == STAGES
    assert set().union(*callers.values()) == FILES
