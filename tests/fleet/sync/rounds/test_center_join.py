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
from shoal.fleet.sync.rounds.center_join import CenterJoin
from shoal.fleet.sync.rounds.worker_state import RoundWorkerState

here, name = Path(__file__).parent, os.environ["SHOAL_WORKER"]
seen = {"downloads": [], "centers": {}}
fetch_outer, publish, restore = CenterJoin._fetch_outer, CenterJoin.publish, RoundWorkerState.restore

def fetch_slowly(join, address, number):
    is_background = "snapshot_bytes" not in seen
    # If a round ends just before this request, it fails without a download, and is repeated.
    outer = None if is_background and FAILS else fetch_outer(join, address, number)
    seen["downloads"].append("background" if is_background else "waiting")
    if is_background:
        join._fetch_messages([address], number + 5)
    if outer is None:
        raise TransferError("The source has died.")
    return outer

def publish_more(join, state, *others):  # The center is not always a member's newest snapshot.
    publish(join, state, *others)
    join._server.publish(f"other-{state.rounds}", {"x": torch.ones(1)}, keep=512)

def measure(replica, tree):
    seen["snapshot_bytes"] = sum(t.nbytes for t in state_to_tensors(tree).values())
    restore(replica, tree)
    center = replica.rounds.state and replica.rounds.local_center
    seen["starts_at_center"] = center is not None and torch.equal(center, replica.rounds.flat.x)

CenterJoin._fetch_outer, CenterJoin.publish = fetch_slowly, publish_more
RoundWorkerState.restore = measure
torch.manual_seed(int(name[1:]))
model = torch.nn.Sequential(*(torch.nn.Linear(200, 200) for _ in range(3)))
model[2].weight = model[0].weight
fleet = shoal.init(model, torch.optim.AdamW(model.parameters()), sync=shoal.sync.SparseLoCo(RULE))
joined_at = None
for x in fleet.steps(torch.eye(200).repeat(10, 1), local_batch=2, max_steps=3000):
    fleet.backward((model(x) - x).square().mean())
    fleet.step()
    state = fleet._session.rounds.state
    seen["centers"][state.rounds] = [state.center.double().sum().item(), state.buffer.norm().item()]
    time.sleep(0.02)
    joined_at = joined_at or (name == "w2" and fleet.step_count)
    if joined_at and fleet.step_count > joined_at + 12:
        fleet.stop()
(here / f"{name}.json").write_text(json.dumps(seen))
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("rule", "fails", "event", "downloads"),
    [
        ("overlap=True", False, "join", ["background"]),
        ("residual='buffer'", True, "join", ["background"] * 4 + ["waiting"]),
        ("overlap=True", False, "kill", ["waiting"]),
    ],
    ids=["background", "failed download", "below the minimum"],
)
@pytest.mark.ci_cases("failed download")
def test_a_joiner_starts_from_the_center(tmp_path, rule, fails, event, downloads):
    (tmp_path / "events.toml").write_text(f"[[event]]\nat_step = 20\n{event} = 1\n")
    script = TRAIN.replace("RULE", f"sync_every=4, {rule}").replace("FAILS", str(fails))
    workers = "2:2" if event == "kill" else "2"
    run = Run(tmp_path, script, "--workers", workers, "--script", str(tmp_path / "events.toml"))
    try:
        assert run.wait(100.0) == 0, run.out + run.err
    finally:
        run.close()
    member, joiner = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("w0", "w2"))
    assert joiner["downloads"] == downloads
    assert joiner["starts_at_center"]
    assert joiner["snapshot_bytes"] < 20_000  # The weights alone have 322,400 bytes.
    assert len(joiner["centers"]) >= 3
    assert joiner["centers"].items() <= member["centers"].items()
