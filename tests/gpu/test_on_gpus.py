"""Tests that need real GPUs: run ``make test-gpu``. They have not been run yet."""

from __future__ import annotations

import copy
import json
import os
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import shoal
from shoal.engines.contract import Engine
from shoal.engines.registry import EngineConfig, build_engine
from shoal.engines.task import Task
from shoal.engines.verification import (
    EngineRejection,
    largest_difference,
    trained,
    trials_of,
    verify_engine,
)
from shoal.study.execution.device import exact_arithmetic
from shoal.sync import EASGD, SGP, Leader, PowerSGD, SyncRule
from shoal.testing.fleets import check_in_fleets, train_in_turn
from shoal.testing.processes import WorkerProcesses, reserve_port
from tests.engines.test_engines import curve, image_net, mlp, workload
from tests.fleet.small_fleet import classes, classifier, train

DEVICE, GPUS = "cuda", torch.cuda.device_count()
pytestmark = [
    pytest.mark.gpu,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not GPUS, reason="torch finds no GPU here"),
]
needs_two = pytest.mark.skipif(GPUS < 2, reason=f"two workers need two GPUs; torch finds {GPUS}")
SHOAL = [sys.executable, "-m", "shoal"]
EXACT = {"deterministic": True, "enabled": True, "allow_tf32": False}


# -- one worker -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("optimizer", ["nesterov", "adamw"])
def test_one_worker_matches_the_cpu(optimizer: str) -> None:
    def run(device: str) -> dict[str, torch.Tensor]:
        found = train(
            model=classifier(norm=True), optimizer=optimizer, device=device, evaluate=True, clip=1.0
        )
        return found.model.cpu().state_dict()

    with torch.backends.cudnn.flags(**EXACT):
        difference, where = largest_difference(run(DEVICE), run("cpu"))
    assert difference < 1e-4, where


def test_bfloat16_trains() -> None:
    run = train(model=classifier(norm=True), device=DEVICE, precision="bf16", evaluate=True)
    assert run.scores[-1]["accuracy"] > 0.6
    assert run.model[0].weight.dtype == torch.float32


@pytest.mark.parametrize(
    "create",
    [partial(torch.optim.AdamW, fused=True), torch.optim.Adagrad],
    ids=["fused", "state_created_on_the_cpu"],
)
def test_channels_last_matches_the_plain_loop(create) -> None:
    model = nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
    plain, x = copy.deepcopy(model).to(DEVICE), torch.randn(8, 3, 5, 5)
    optimizer = create(plain.parameters(), lr=0.01)
    fleet = shoal.init(model, create(model.parameters(), lr=0.01), device=DEVICE)
    with fleet, torch.backends.cudnn.flags(**EXACT):
        for batch, _ in fleet.steps((x, x), local_batch=8, max_steps=5):
            fleet.backward(model(batch).square().mean())
            fleet.step()
            optimizer.zero_grad()
            plain(batch).square().mean().backward()
            optimizer.step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_float16_trains() -> None:
    run = train(model=classifier(norm=True), device=DEVICE, precision="fp16", evaluate=True)
    assert run.scores[-1]["accuracy"] > 0.6


def test_dropout_is_seeded_and_resumes_exactly(tmp_path: Path) -> None:
    def run(directory: Path, *, stops: bool = False, resume: bool = False) -> nn.Module:
        torch.manual_seed(0)
        model = classifier(norm=True, dropout=0.5)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)
        fleet = shoal.init(model, optimizer, device=DEVICE, run_dir=directory, resume=resume)
        with fleet:
            for epoch in fleet.epochs(2):
                for x, y in fleet.batches(classes(), local_batch=8):
                    fleet.backward(nn.functional.cross_entropy(model(x), y))
                    fleet.step()
                fleet.checkpoint()
                if stops and epoch == 0:
                    break
        return model.cpu()

    whole = run(tmp_path / "whole").state_dict()
    run(tmp_path / "cut", stops=True)
    resumed = run(tmp_path / "cut", resume=True).state_dict()
    assert all(torch.equal(value, resumed[name]) for name, value in whole.items())


# -- several ------------------------------------------------------------------------------------------------

SCRIPT = """
import sys
import torch, shoal
from torch import nn

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(6, 64), nn.Tanh(), nn.Linear(64, 3))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
g = torch.Generator().manual_seed(1)
x = torch.randn(4096, 6, generator=g)
y = (x @ torch.randn(6, 3, generator=g)).argmax(1)
fleet = shoal.init(model, optimizer, batch_policy="constant:32", device=sys.argv[2])
for _ in fleet.epochs(int(sys.argv[1])):
    for a, b in fleet.batches((x, y), local_batch=16):
        fleet.backward(nn.functional.cross_entropy(model(a), b))
        fleet.step()
"""


def run_fleet(directory: Path, workers: int, epochs: int, *options: str) -> dict[str, torch.Tensor]:
    """Return the final weights of a ``shoal run``."""
    from safetensors.torch import load_file

    directory.mkdir()
    script = directory / "train.py"
    script.write_text(SCRIPT)
    run = directory / "run"
    command = ["run", "--workers", str(workers), "--run-dir", str(run), *options]
    subprocess.run([*SHOAL, *command, str(script), str(epochs), DEVICE], check=True, timeout=500)
    return load_file(run / "model.safetensors")


@needs_two
def test_two_workers_match_one(tmp_path: Path) -> None:
    one, two = (run_fleet(tmp_path / str(n), n, 1) for n in (1, 2))
    difference, where = largest_difference(two, one)
    assert difference < 1e-3, where


@needs_two
def test_a_killed_worker_is_replaced(tmp_path: Path) -> None:
    """The survivor aborts its NCCL communicator and creates a new one."""
    script = tmp_path / "events.toml"
    script.write_text('[[event]]\nat_step = 40\nkill = 1\nname = "w1"\n')
    weights = run_fleet(tmp_path / "fleet", 2, 8, "--script", str(script))
    assert all(bool(torch.isfinite(value).all()) for value in weights.values())
    rows = (tmp_path / "fleet" / "run" / "events.jsonl").read_text().splitlines()
    kinds = [json.loads(row).get("kind") for row in rows]
    assert "kill" in kinds


@pytest.mark.skipif(GPUS < 3, reason=f"three workers need three GPUs; torch finds {GPUS}")
def test_an_aborted_reduction_is_never_committed(tmp_path: Path) -> None:
    """Two survivors abort at different times. With a constant batch, a kill must change nothing."""
    script = tmp_path / "events.toml"
    script.write_text('[[event]]\nat_step = 40\nkill = 1\nname = "w1"\n')
    killed = run_fleet(tmp_path / "killed", 3, 2, "--script", str(script))
    difference, where = largest_difference(killed, run_fleet(tmp_path / "one", 1, 2))
    assert difference < 1e-3, where


def train_there(directory: str, slot: int, rules: list[SyncRule[Any]], result: str) -> None:
    """Run one worker. A joiner may reuse the GPU of the worker that left."""
    train_in_turn(directory, slot, rules, result, f"{DEVICE}:{slot}")


@pytest.mark.skipif(GPUS < 3, reason=f"three workers need three GPUs; torch finds {GPUS}")
def test_workers_join_and_leave_under_rules_whose_replicas_differ(tmp_path: Path) -> None:
    rules = {
        "leader": Leader(sync_every=4, global_sync_every=4),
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
def test_torchrun_replicas_are_equal(tmp_path: Path) -> None:
    port = reserve_port()
    with WorkerProcesses(tmp_path) as herd:
        children = [herd.start(train_fixed, rank, port, name=f"w{rank}") for rank in range(2)]
        first, second = (child.result(300) for child in children)
    assert first == second


# -- studies ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("engine", ["layers", "vmap"])
@pytest.mark.parametrize(("model", "inputs"), [(mlp, (12,)), (image_net, (2, 8, 8))])
def test_stacks_in_cuda_graphs_train_as_the_plain_loop_does(
    engine: Any, model: Any, inputs: tuple[int, ...]
) -> None:
    device = torch.device(DEVICE, 0)
    with exact_arithmetic(device):
        task = Task(
            workload=workload(model, inputs=inputs),
            curve=curve("nesterov"),
            global_batch=8,
            device=device,
        )
        found = verify_engine(task, EngineConfig(engine=engine, slots=8))
    assert not isinstance(found, EngineRejection), found.reason


class Plainly:
    """Runs steps eagerly."""

    def run(self, work: Any) -> None:
        work()

    def record(self, work: Any) -> Any:
        return work


def test_a_cuda_graph_replays_bit_exactly() -> None:
    device = torch.device(DEVICE, 0)
    with exact_arithmetic(device):
        task = Task(workload=workload(mlp), curve=curve("adamw"), global_batch=8, device=device)
        trials, candidate = trials_of(task, 4, reach=0.5), EngineConfig(engine="layers", slots=4)

        def weights(engine: Engine) -> dict[int, dict[str, torch.Tensor]]:
            return trained(engine, trials, 20)

        recorded = weights(build_engine(task, candidate))
        plain = weights(build_engine(task, candidate, recorder=Plainly()))
    for number, tensors in plain.items():
        assert all(torch.equal(value, recorded[number][name]) for name, value in tensors.items())


def test_a_study_trains_and_resumes_on_the_gpu(tmp_path: Path) -> None:
    toml = Path(__file__).parents[2] / "examples" / "study_quick.toml"
    command = ["study", "run", str(toml), "--out", str(tmp_path / "study"), "--device", DEVICE]
    with subprocess.Popen([*SHOAL, *command]) as first:
        time.sleep(30)
        first.send_signal(signal.SIGINT)
    subprocess.run([*SHOAL, *command], check=True, timeout=500)
