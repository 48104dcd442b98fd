"""The script that ``shoal doctor --gpus`` launches, and the same training in plain PyTorch.

Each worker that reaches the end writes ``rank-N.json``. The numbers are float64, so any order of sums gives
the same weights to many digits.
"""

from __future__ import annotations

import argparse
import faulthandler
import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import shoal

GLOBAL_BATCH = 64
STEPS = 8
KILL_STEP = 3
_BASE_WIDTH = 2304
# A run with a join goes on until it has taken STEPS with all its workers.
_MAX_STEPS = 100_000
_PAUSE_SECONDS = 0.25
_STACK_SECONDS = 60


def make_samples() -> Tensor:
    """Return rows of eight inputs and one target."""
    generator = torch.Generator().manual_seed(0)
    return torch.randn(STEPS * GLOBAL_BATCH, 9, generator=generator, dtype=torch.float64)


def build_model() -> nn.Module:
    """Its frozen base is large enough for shoal to treat it as that of a fine-tuning, also in shards."""
    torch.manual_seed(0)
    base = nn.Sequential(nn.Linear(8, _BASE_WIDTH), nn.Tanh(), nn.Linear(_BASE_WIDTH, 8))
    base.requires_grad_(False)
    return nn.Sequential(base, nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 2)).double()


def build_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)


def compute_loss(model: nn.Module, batch: Tensor) -> Tensor:
    return (model(batch[:, :8]) - batch[:, 8:]).square().mean()


def list_weights(model: nn.Module) -> list[float]:
    parameters: list[Any] = [parameter.detach() for parameter in model.parameters()]
    whole = [each.full_tensor() if hasattr(each, "full_tensor") else each for each in parameters]
    return [value for tensor in whole for value in tensor.cpu().flatten().tolist()]


def train_undisturbed(steps: int) -> list[float]:
    """Return the weights that one process gets on the CPU, without shoal."""
    model = build_model()
    optimizer = build_optimizer(model)
    batches = make_samples().split(GLOBAL_BATCH)
    for step in range(steps):
        optimizer.zero_grad()
        compute_loss(model, batches[step % len(batches)]).backward()
        optimizer.step()
    return list_weights(model)


def train(workers: int, killed_rank: int | None, *, is_sharded: bool) -> None:
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    model = build_model().to(device)
    if is_sharded:
        from torch.distributed.fsdp import fully_shard

        shoal.init_process_group()
        torch.distributed.init_process_group("nccl")
        fully_shard(model)
    policy = f"constant:{GLOBAL_BATCH}"
    fleet = shoal.init(model, build_optimizer(model), device=device, batch_policy=policy)
    full_steps = fleet.register("full_steps", 0)
    for batch in fleet.steps(make_samples(), local_batch=4, shuffle=False, max_steps=_MAX_STEPS):
        loss = compute_loss(model, batch)
        is_victim = (fleet.rank, fleet.step_count) == (killed_rank, KILL_STEP)
        if is_victim and not Path("killed").exists():
            Path("killed").touch()
            time.sleep(_PAUSE_SECONDS)  # The survivor is then inside NCCL, which it has to abort.
            os.kill(os.getpid(), signal.SIGKILL)
        fleet.backward(loss)
        if not fleet.step():
            continue
        if fleet.workers < workers:
            time.sleep(_PAUSE_SECONDS)
            continue
        full_steps.value += 1
        if full_steps.value == STEPS:
            fleet.stop()
    result = {"steps": fleet.step_count, "weights": list_weights(model)}
    Path(f"rank-{fleet.rank}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workers", type=int)
    parser.add_argument("--kill", type=int, metavar="RANK")
    parser.add_argument("--shard", action="store_true")
    arguments = parser.parse_args()
    faulthandler.dump_traceback_later(_STACK_SECONDS)  # The log then shows where a worker hangs.
    train(arguments.workers, arguments.kill, is_sharded=arguments.shard)
