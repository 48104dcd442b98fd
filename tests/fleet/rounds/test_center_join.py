"""A worker joins a SparseLoCo run from the center."""

import json

import pytest

from tests.launcher.supervised import Run

# The download of the center takes five rounds, which must therefore go on without the joiner.
TRAIN = """
import json, os, time
from pathlib import Path
import torch
import shoal
from shoal.distributed.transfer.serialization import TransferError, state_to_tensors
from shoal.fleet.rounds.center_join import CenterJoin
from shoal.fleet.rounds.replica import RoundReplica

here, name = Path(__file__).parent, os.environ["SHOAL_WORKER"]
seen = {"downloads": [], "centers": {}}
fetch_outer, restore = CenterJoin._fetch_outer, RoundReplica.restore

def fetch_slowly(join, address, number):
    seen["downloads"].append("waiting" if "snapshot_bytes" in seen else "background")
    outer = fetch_outer(join, address, number)
    if "snapshot_bytes" not in seen:
        join._fetch_messages([address], number + 5)
        if FAILS:
            raise TransferError("The source has died.")
    return outer

def measure(replica, tree):
    seen["snapshot_bytes"] = sum(t.nbytes for t in state_to_tensors(tree).values())
    restore(replica, tree)
    center = replica.rounds._state and replica.rounds.local_center
    seen["starts_at_center"] = center is not None and torch.equal(center, replica.rounds.flat.x)

CenterJoin._fetch_outer, RoundReplica.restore = fetch_slowly, measure
torch.manual_seed(int(name[1:]))
model = torch.nn.Sequential(*(torch.nn.Linear(200, 200) for _ in range(3)))
model[2].weight = model[0].weight
fleet = shoal.init(model, torch.optim.AdamW(model.parameters()), sync=shoal.sync.SparseLoCo(RULE))
joined_at = None
for x in fleet.steps(torch.eye(200).repeat(10, 1), local_batch=2, max_steps=3000):
    fleet.backward((model(x) - x).square().mean())
    fleet.step()
    state = fleet._session.rounds._state
    seen["centers"][state.rounds] = [state.center.double().sum().item(), state.buffer.norm().item()]
    time.sleep(0.02)
    joined_at = joined_at or (fleet.workers == 3 and fleet.step_count)
    if joined_at and fleet.step_count > joined_at + 12:
        fleet.stop()
(here / f"{name}.json").write_text(json.dumps(seen))
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("rule", "fails"), [("overlap=True", False), ("residual='buffer'", True)], ids=["ok", "fails"]
)
def test_a_joiner_follows_the_center_while_the_others_train(tmp_path, rule, fails):
    (tmp_path / "events.toml").write_text("[[event]]\nat_step = 20\njoin = 1\n")
    script = TRAIN.replace("RULE", f"sync_every=4, {rule}").replace("FAILS", str(fails))
    run = Run(tmp_path, script, "--workers", "2", "--script", str(tmp_path / "events.toml"))
    try:
        assert run.wait(100.0) == 0, run.out + run.err
    finally:
        run.close()
    member, joiner = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("w0", "w2"))
    assert joiner["downloads"] == ["background", "waiting"][: 1 + fails]
    assert joiner["starts_at_center"]
    assert joiner["snapshot_bytes"] < 20_000  # The weights alone have 322,400 bytes.
    assert len(joiner["centers"]) >= 3
    assert joiner["centers"].items() <= member["centers"].items()
