"""The script of the GPU jobs: ``job.py SCENARIO WORKERS DIRECTORY``. Each worker saves a result there."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import shoal
from shoal.distributed.elastic.nccl import NcclCommunicator
from shoal.distributed.elastic.process_group import ElasticProcessGroup
from shoal.sync import AllReduce, DiLoCo, Leader, LocalSGD

SAMPLES = 48
GLOBAL_BATCH = 12
KILL_STEP = 6
# Steps 8 and 16 also compare the replicas' checksums, and have rounds under the sync rules.
COUNTED_STEPS = range(9, 15)
BUCKETS = AllReduce(bucket_bytes=1024)


def make_data() -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(1)
    x = torch.randn(SAMPLES, 6, generator=generator)
    return x, (x @ torch.randn(6, 3, generator=generator)).argmax(1)


def make_model() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(6, 96), nn.Tanh(), nn.Linear(96, 96), nn.Tanh(), nn.Linear(96, 3)
    )


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5, weight_decay=0.01)


def watch(owner: type, name: str, before: Callable[..., object]) -> None:
    """Call ``before`` with the arguments of each call of a method."""
    method = getattr(owner, name)

    def watched(self: object, *args: Any) -> Any:
        before(*args)
        return method(self, *args)

    setattr(owner, name, watched)


def count_waits() -> dict[str, list[list[str]]]:
    """List what the host waits for in each counted step, including the loading of its batch."""
    seen: list[str] = []

    def show(message: Warning, category: type, file: str, line: int, *_: Any) -> None:
        if "called a synchronizing" in str(message):
            seen.append("device")

    warnings.simplefilter("always")
    warnings.showwarning = show
    watch(ElasticProcessGroup, "_gloo_all_reduce", lambda *_: seen.append("gloo"))
    watch(NcclCommunicator, "all_reduce", lambda *_: seen.append("nccl"))
    watch(torch.cuda.Event, "synchronize", lambda: seen.append("loss"))
    cases: dict[str, dict[str, Any]] = {
        "fp32": {"sync": BUCKETS},
        "fp16": {"sync": BUCKETS, "precision": "fp16"},
        "bf16 wire": {"sync": BUCKETS, "wire": "bf16"},
        "changing buffer": {"sync": BUCKETS},
        "noise scale": {"sync": BUCKETS, "noise_scale": True},
        "leader": {"sync": Leader(sync_every=8, pull=0.1)},
        "local sgd": {"sync": LocalSGD(sync_every=8)},
        "diloco": {"sync": DiLoCo(sync_every=8, outer_lr=0.7, outer_momentum=0.9)},
    }
    found: dict[str, list[list[str]]] = {}
    data = tuple(torch.cat([part] * 10) for part in make_data())
    for name, options in cases.items():
        model = make_model().insert(1, nn.BatchNorm1d(96))
        model.register_buffer("mask", torch.ones(3))
        model.register_buffer("passes", torch.zeros((), dtype=torch.int64))
        steps = found[name] = []
        with shoal.init(model, make_optimizer(model), **{"noise_scale": False} | options) as fleet:
            torch.cuda.set_sync_debug_mode("warn")
            for x, y in fleet.steps(data, local_batch=4, micro_batch=2, max_steps=15):
                model.passes.add_(name == "changing buffer")
                fleet.backward(nn.functional.cross_entropy(model(x) * model.mask, y))
                fleet.clip_grad_norm_(1.0)
                if fleet.step():
                    if fleet.step_count - 1 in COUNTED_STEPS:
                        steps.append(seen.copy())
                    seen.clear()
            torch.cuda.set_sync_debug_mode("default")
    return found


def survive(scenario: str, workers: int, directory: Path) -> dict[str, Any]:
    """End w1 in backward, and train until its replacement has joined or has been refused."""
    killed = directory / "killed"
    is_replacement = killed.exists()
    connected: list[int] = []

    def connect(size: int) -> None:
        connected.append(size)
        is_broken = scenario == "broken-nccl" or (scenario == "broken-network" and size > 1)
        if is_replacement and is_broken:
            raise RuntimeError("ncclSystemError")

    def die(gradient: Tensor) -> None:
        killed.touch()
        if scenario != "device-error":
            os.kill(os.getpid(), signal.SIGKILL)
        elif simulation := sys.modules.get("tests.gpu.simulation.device"):
            simulation.state.error = "CUDA error: uncorrectable ECC"
        else:
            ctypes.CDLL(None).stand_in_break_device()

    watch(NcclCommunicator, "initialize", connect)
    model = make_model()
    options: dict[str, Any] = {"sync": BUCKETS, "batch_policy": f"constant:{GLOBAL_BATCH}"}
    if scenario == "shared-gpu":
        options = {"sync": Leader(sync_every=2, pull=0.1), "device": "cuda:0"}
    elif scenario == "background":
        options = {"sync": Leader(sync_every=2, pull=0.1), "trigger": "background"}
    elif scenario in ("diloco", "groups"):
        options = {"sync": DiLoCo(sync_every=2, outer_lr=0.7, outer_momentum=0.9)}
    fleet = shoal.init(model, make_optimizer(model), **options)
    data, pause_seconds, last = make_data(), 0.0, None
    for _ in fleet.epochs(10_000):
        for x, y in fleet.batches(data, local_batch=GLOBAL_BATCH // workers):
            hidden = model[:2](x)
            if (
                os.environ["SHOAL_WORKER"] == "w1"
                and fleet.step_count >= KILL_STEP
                and not is_replacement
            ):
                hidden.register_hook(die)  # The later layers' buckets have left by then.
            fleet.backward(nn.functional.cross_entropy(model[2:](hidden), y))
            if fleet.step():
                now = time.monotonic()
                pause_seconds, last = max(pause_seconds, now - (last or now)), now
            time.sleep(0.05)
        events = (directory / "run" / "events.jsonl").read_text()
        if is_replacement or "user-error" in events:
            fleet.stop()
    weights = {name: value.cpu() for name, value in model.state_dict().items()}
    return {
        "weights": weights,
        "samples": fleet.samples_seen,
        "connected": connected,
        "pause_seconds": pause_seconds,
    }


if __name__ == "__main__":
    scenario, workers, directory = sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])
    result = count_waits() if scenario == "waits" else survive(scenario, workers, directory)
    torch.save(result, directory / f"{os.environ['SHOAL_WORKER']}.pt")
