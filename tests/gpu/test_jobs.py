"""Whole jobs on GPUs, with kills and joins."""

from __future__ import annotations

import json
import os
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch

from shoal.sync import EASGD, SGP, Leader, PowerSGD, SyncRule
from tests.fleet.small_fleet import classifier, plain, train
from tests.gpu import job
from tests.gpu.devices import (
    GPUS,
    IS_REAL,
    ON_GPU,
    needs_cuda_build,
    needs_four,
    needs_three,
    needs_two,
)
from tests.support import forked
from tests.support.fleets import check_in_fleets, train_in_turn
from tests.support.processes import WorkerProcesses, reserve_port

pytestmark = ON_GPU
# With three, two survivors abort their reductions at different times.
WORKERS = min(GPUS, 3)


def run_job(
    directory: Path, scenario: str, workers: int, *options: str, script: str = job.__file__
) -> dict[str, Any]:
    """Return the results of the workers that finished, by name."""
    command = ["run", "--workers", str(workers), "--run-dir", str(directory / "run"), "--no-report"]
    command += [*options, script, scenario, str(workers), str(directory)]
    with WorkerProcesses(directory) as processes:
        launcher = processes.start(forked.main, command, name="launcher")
        assert launcher.wait(200) == 0, launcher.log[-2000:]
    return {path.stem: torch.load(path) for path in directory.glob("*.pt")}


def list_exits(directory: Path) -> list[str]:
    """Return why workers failed."""
    rows = map(json.loads, (directory / "run" / "events.jsonl").read_text().splitlines())
    reasons = [row["reason"] for row in rows if row.get("kind") == "worker_exited"]
    # A joiner has "left" if the run finishes before the supervisor has its first progress report.
    return [reason for reason in reasons if reason not in ("finished", "stopped", "left")]


def assert_match_the_plain_loop(results: dict[str, Any]) -> None:
    """The global batch is constant, so failures and joins must change nothing."""
    first = results["w0"]
    epochs, rest = divmod(first["samples"], job.SAMPLES)
    assert not rest and epochs > 1
    model = job.make_model()
    optimizer = job.make_optimizer(model)
    plain(
        model=model,
        optimizer=optimizer,
        data=job.make_data(),
        epochs=epochs,
        batch=job.GLOBAL_BATCH,
    )
    torch.testing.assert_close(first["weights"], model.state_dict(), rtol=1e-3, atol=1e-4)
    for result in results.values():
        torch.testing.assert_close(result["weights"], first["weights"], rtol=0, atol=0)


@needs_two
def test_a_worker_that_is_killed_in_backward_is_replaced(tmp_path: Path, record_property) -> None:
    results = run_job(tmp_path, "kill", WORKERS)
    assert len(results) == WORKERS and list_exits(tmp_path) == ["killed"]
    assert_match_the_plain_loop(results)
    assert results["w0"]["connected"][-1] == WORKERS
    record_property("Longest pause at a kill and a join", f"{results['w0']['pause_seconds']:.2f} s")


@needs_two
@pytest.mark.parametrize(("scenario", "attempts"), [("broken-nccl", 0), ("broken-network", 2)])
def test_a_joiner_whose_nccl_fails_is_refused(tmp_path: Path, scenario: str, attempts: int) -> None:
    results = run_job(tmp_path, scenario, WORKERS)
    assert len(results) == WORKERS - 1 and list_exits(tmp_path) == ["killed", "user-error"]
    assert_match_the_plain_loop(results)
    assert results["w0"]["connected"].count(WORKERS) <= 1 + attempts
    logs = "".join(path.read_text() for path in (tmp_path / "run").rglob("*.log"))
    assert "ncclSystemError. Run with NCCL_DEBUG=WARN" in logs


@needs_two
@pytest.mark.skipif(IS_REAL, reason="only simulated")
def test_a_lasting_device_error_ends_only_its_worker(tmp_path: Path) -> None:
    results = run_job(tmp_path, "device-error", WORKERS)
    assert len(results) == WORKERS and list_exits(tmp_path) == ["crash"]
    assert_match_the_plain_loop(results)


@needs_two
@pytest.mark.parametrize(
    "scenario", ["diloco", "background", pytest.param("groups", marks=needs_four)]
)
def test_rounds_survive_a_kill(tmp_path: Path, scenario: str) -> None:
    workers, options = (4, ["--groups", "2"]) if scenario == "groups" else (WORKERS, [])
    results = run_job(tmp_path, scenario, workers, *options)
    assert len(results) == workers and list_exits(tmp_path) == ["killed"]
    first = results["w0"]["weights"]
    assert not torch.equal(first["0.weight"], job.make_model()[0].weight)
    for result in results.values():
        torch.testing.assert_close(result["weights"], first, rtol=0, atol=0)
    if scenario != "groups":
        assert bool(results["w0"]["connected"]) == (scenario == "diloco")


def test_leader_needs_no_nccl_and_can_share_a_gpu(tmp_path: Path) -> None:
    first, second = run_job(tmp_path, "shared-gpu", 2).values()
    assert list_exits(tmp_path) == ["killed"]
    assert first["connected"] == second["connected"] == []
    torch.testing.assert_close(first["weights"], second["weights"], rtol=0, atol=0)


def test_waits_per_step(tmp_path: Path, record_property) -> None:
    """A step has two micro-batches, several buckets, BatchNorm, two other buffers and clipping."""
    workers = min(GPUS, 2)
    results = run_job(tmp_path, "waits", workers)
    assert len(results) == workers
    reduced = {"device": 1, "gloo": 1, "nccl": 4} if workers > 1 else {"device": 1}
    expected = {
        "fp32": reduced,
        "fp16": reduced,
        "bf16 wire": reduced | {"nccl": 5} if workers > 1 else reduced,  # The header is float32.
        # Rank 0's new value follows in a reduction of its own.
        "changing buffer": reduced | {"gloo": 2, "nccl": 5} if workers > 1 else reduced,
        # Early steps all measure it, and later ones one in 64.
        "noise scale": reduced | {"device": 2},
        "leader": {"loss": 1},
        "local sgd": {"loss": 1},
        "diloco": {"loss": 1},
    }
    for result in results.values():
        counted = {name: [dict(Counter(step)) for step in steps] for name, steps in result.items()}
        assert counted == {name: [one] * len(job.COUNTED_STEPS) for name, one in expected.items()}
    record_property("Waits and reductions per all-reduce step", reduced)


def train_there(directory: str, slot: int, rules: list[SyncRule[Any]], result: str) -> None:
    """Run one worker on its own GPU."""
    train_in_turn(directory, slot, rules, result, f"cuda:{slot}")


@needs_three
def test_workers_join_and_leave_under_rules_whose_replicas_differ(tmp_path: Path) -> None:
    rules = {
        "leader": Leader(sync_every=4, global_sync_every=4, pull=0.1),
        "easgd": EASGD(sync_every=4),
        "sgp": SGP(sync_every=4),
        "powersgd": PowerSGD(warmup_steps=3),
    }
    check_in_fleets(rules, tmp_path, worker=train_there)


def train_fixed(rank: int, port: int) -> list[float]:
    """Run one torchrun worker."""
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    run = train(model=classifier(norm=True, seed=rank), evaluate=True)
    return run.weights().tolist()


@needs_two
@needs_cuda_build
def test_torchrun_replicas_are_equal(tmp_path: Path) -> None:
    port = reserve_port()
    with WorkerProcesses(tmp_path) as herd:
        children = [herd.start(train_fixed, rank, port, name=f"w{rank}") for rank in range(2)]
        first, second = (child.result(300) for child in children)
    assert first == second
