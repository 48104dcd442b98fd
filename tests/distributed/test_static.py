"""A world of fixed size over torch.distributed."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest
import torch

import shoal
from shoal.distributed.static import StaticWorld
from shoal.errors import ShoalError, UsageError
from shoal.fleet.placement import resolve_device
from tests.distributed.toy import Toy, Trainer, rows
from tests.state_hash import state_hash
from tests.support.processes import Child, ChildFailed, WorkerProcesses, reserve_port

pytestmark = pytest.mark.processes


def train(
    directory: Path,
    rank: int,
    size: int,
    port: int,
    *,
    steps: int = 20,
    offer: int = -1,
    ballast: int = 0,
    leave_at: int = -2,
    die_at: int = -2,
) -> dict[str, object]:
    os.environ.update(
        RANK=str(rank), WORLD_SIZE=str(size), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port)
    )
    world = StaticWorld.from_environment(timeout_seconds=30)
    toy = Toy(seed=rank + 1, offer=offer, ballast=ballast)
    trainer = Trainer(world, toy, directory / f"w{rank}.steps", pause_seconds=0.0)
    try:
        while toy.cursor < size * steps and not world.left:
            if toy.commits == leave_at:
                world.request_leave()
            if toy.commits == die_at:
                os._exit(9)
            trainer.step()
        toy.check()
        return {
            "commits": toy.commits,
            "hash": state_hash(toy.tree()),
            "left": world.left,
            "survivors": world.survivors,
            "bootstraps": toy.bootstraps,
            "restores": toy.restores,
            "ballast": toy.ballast[-1].item() if ballast else None,
        }
    finally:
        world.close()
        world.close()


def start(tmp_path: Path, herd: WorkerProcesses, options: list[dict]) -> list[Child]:
    port = reserve_port()
    return [
        herd.start(train, tmp_path, rank, len(options), port, name=f"w{rank}", **option)
        for rank, option in enumerate(options)
    ]


@pytest.mark.release_check
def test_all_take_the_state_of_the_newest_checkpoint(tmp_path: Path) -> None:
    with WorkerProcesses(tmp_path) as herd:
        # The state spans several broadcast chunks, and the last is partial.
        options = [{"offer": offer, "ballast": 9_000_001} for offer in (-1, 5, 5)]
        results = [child.result(60) for child in start(tmp_path, herd, options)]
    assert [r["bootstraps"] for r in results] == [0, 1, 0]
    assert [r["restores"] for r in results] == [1, 0, 1]
    assert len({r["hash"] for r in results}) == 1
    assert {r["ballast"] for r in results} == {2.0}
    assert results[0]["commits"] == 5 + 20


def test_one_leave_stops_all_workers_at_the_same_step(tmp_path: Path) -> None:
    with WorkerProcesses(tmp_path) as herd:
        options = [{}, {"leave_at": 7}]
        results = [child.result(60) for child in start(tmp_path, herd, options)]
    assert [r["commits"] for r in results] == [8, 8]
    assert all(r["left"] and r["survivors"] == 0 for r in results)


def test_a_lost_worker_ends_the_run_with_advice(tmp_path: Path) -> None:
    with WorkerProcesses(tmp_path) as herd:
        children = start(tmp_path, herd, [{}, {"die_at": 7}])
        with pytest.raises(ChildFailed, match=r"worker was lost.*--resume"):
            children[0].result(60)
        assert max(row["commits"] for row in rows(tmp_path, "w0")) in (6, 7)


def train_by_init(rank: int, port: int) -> dict[str, object]:
    """Train as a torchrun worker."""
    os.environ.update(
        RANK=str(rank), WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port)
    )
    return loop(seed=rank)


def loop(seed: int) -> dict[str, object]:
    import shoal

    generator = torch.Generator().manual_seed(1)
    data = torch.randn(50, 4, generator=generator), torch.randint(0, 3, (50,), generator=generator)
    torch.manual_seed(seed)
    model = torch.nn.Linear(4, 3)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    fleet = shoal.init(model, optimizer, batch_policy="constant:8")
    for _ in fleet.epochs(2):
        for x, y in fleet.batches(data, local_batch=8):
            fleet.backward(torch.nn.functional.cross_entropy(model(x), y))
            fleet.step()
    workers, samples = fleet.workers, fleet.samples_seen
    fleet.close()
    return {"workers": workers, "samples": samples, "weight": model.weight.flatten().tolist()}


def test_init_under_torchrun(tmp_path: Path) -> None:
    """Two processes match one process that starts from rank 0's weights."""
    port = reserve_port()
    with WorkerProcesses(tmp_path) as herd:
        children = [herd.start(train_by_init, rank, port, name=f"w{rank}") for rank in range(2)]
        results = [child.result(60) for child in children]
    alone = loop(seed=0)
    assert alone["samples"] == 100
    for result in results:
        assert (result["workers"], result["samples"]) == (2, 100)
        assert result["weight"] == pytest.approx(alone["weight"], rel=1e-4, abs=1e-6)


def test_single_rank(tmp_path: Path) -> None:
    with WorkerProcesses(tmp_path) as herd:
        (result,) = [child.result(60) for child in start(tmp_path, herd, [{}])]
    assert result["bootstraps"] == 1 and result["commits"] == 20


def test_missing_variables_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "0")
    for name in ("WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(UsageError, match="WORLD_SIZE, MASTER_ADDR, MASTER_PORT"):
        StaticWorld.from_environment()


def test_failed_exchange_is_not_recoverable(tmp_path: Path) -> None:
    store = torch.distributed.HashStore()
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        world = StaticWorld()
        world.attach(Toy(seed=1))
        membership = world.start_step()
        assert membership.names == ("rank0",) and membership.token
        assert world.start_step() is membership
        with pytest.raises(ShoalError, match="--resume"):
            world.finish_step(None)
        world.close()
        assert torch.distributed.is_initialized(), "the world does not own the group"
    finally:
        torch.distributed.destroy_process_group()


def train_until_sigterm(directory: Path, rank: int, port: int, resume: bool) -> int:
    os.environ.update(
        RANK=str(rank), WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port)
    )
    model, steps = torch.nn.Linear(2, 1), 0
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(model, optimizer, run_dir=directory, resume=resume) as fleet:
        for (x,) in fleet.batches((torch.ones(20, 2),), local_batch=1):
            steps += 1
            if (rank, steps, resume) == (1, 3, False):
                signal.raise_signal(signal.SIGTERM)
            fleet.backward(model(x).mean())
            fleet.step()
    return steps


def test_sigterm_stops_all_ranks_with_a_checkpoint(tmp_path: Path) -> None:
    with WorkerProcesses(tmp_path) as herd:

        def launch(resume: bool) -> list[Child]:
            port = reserve_port()
            return [
                herd.start(train_until_sigterm, tmp_path / "run", r, port, resume) for r in (0, 1)
            ]

        assert [child.wait() for child in launch(False)] == [75, 75]
        assert [child.result() for child in launch(True)] == [7, 7]


@pytest.mark.parametrize(
    ("variables", "count", "expected"),
    [
        ({"RANK": "7", "LOCAL_RANK": "3"}, 1, 0),
        ({"RANK": "7", "SLURM_LOCALID": "3"}, 4, 3),
        ({"RANK": "7", "LOCAL_RANK": "2", "SLURM_LOCALID": "0"}, 4, 2),
    ],
)
def test_gpu_of_an_srun_task(monkeypatch, variables, count, expected) -> None:
    monkeypatch.setattr(os, "environ", dict(variables))
    monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
    monkeypatch.setattr(torch.cuda, "set_device", lambda index: None)
    assert resolve_device("cuda").index == expected
