"""A worker that alternates between rounds of Leader and rounds of a baseline.

Both sides use one thread and the same model, optimizer and period. Only the last optimizer step of
a period, which includes the round, is timed. The local batch is one sample, so rounds dominate the
run.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Protocol

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional

import shoal
from benchmarks.models import data, mlp
from benchmarks.torchft_baseline import start_lighthouse, torchft_manager

LAYERS = {"3m": (784, 1400, 1200, 150, 10), "25m": (784, 4200, 4100, 1100, 10)}
PEERS = ("torchft_local_sgd", "torchft_diloco", "torch_averager")
PERIOD = 4
SAMPLES = 1 << 14
WAIT_SECONDS = 120


class RoundTrainer(Protocol):
    """One side of the comparison."""

    def time_round(self) -> float:
        """Train for one period and return the seconds of the step that includes the round."""
        ...


class LeaderTrainer:
    """A loop with ``fleet.backward`` under Leader."""

    def __init__(self, sizes: tuple[int, ...]) -> None:
        self.model = mlp(sizes)
        self.fleet = shoal.init(
            self.model,
            torch.optim.SGD(self.model.parameters(), lr=0.001, momentum=0.9),
            sync=shoal.sync.Leader(sync_every=PERIOD, pull=0.1),
        )
        self.data = data(sizes[0], SAMPLES)
        self.seconds = 0.0
        self.steps = self.train_forever()

    def train_forever(self) -> Iterator[int]:
        """Yield after every step, with its number."""
        number = 0
        for _ in self.fleet.epochs(1_000_000):
            for x, y in self.fleet.batches(self.data, local_batch=1):
                self.fleet.backward(functional.cross_entropy(self.model(x), y))
                number += 1
                if number % PERIOD == 0:
                    dist.barrier()
                started = time.perf_counter()
                self.fleet.step()
                self.seconds = time.perf_counter() - started
                yield number

    def time_round(self) -> float:
        while next(self.steps) % PERIOD:
            pass
        return self.seconds


class BaselineTrainer:
    """A plain training loop that averages during or right after the optimizer step."""

    def __init__(self, kind: str, sizes: tuple[int, ...], rank: int, out: Path) -> None:
        self.model = mlp(sizes)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.001, momentum=0.9)
        self.x, self.y = data(sizes[0], SAMPLES)
        self.cursor = rank
        self.averager = None
        self.contexts = ExitStack()
        if kind == "torch_averager":
            from torch.distributed.algorithms.model_averaging.averagers import (
                PeriodicModelAverager,
            )

            # The warm-up moves its rounds to the last step of each period, as on the other side.
            self.averager = PeriodicModelAverager(period=PERIOD, warmup_steps=PERIOD - 1)
        else:
            self._start_torchft(kind, rank, out)

    def _start_torchft(self, kind: str, rank: int, out: Path) -> None:
        from torchft.local_sgd import DiLoCo, LocalSGD

        host, workers, url = "127.0.0.1", dist.get_world_size(), [""]
        if rank == 0:
            self.lighthouse, url[0] = start_lighthouse(
                host, min_replicas=workers, join_timeout_ms=60_000
            )
        dist.broadcast_object_list(url, src=0)
        manager = self.contexts.enter_context(
            torchft_manager(url[0], host, rank, min_replica_size=workers, use_async_quorum=False)
        )
        if kind == "torchft_local_sgd":
            self.contexts.enter_context(LocalSGD(manager, self.model, self.optimizer, PERIOD))
        else:
            outer = torch.optim.SGD(self.model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
            self.contexts.enter_context(
                DiLoCo(manager, [self.model], self.optimizer, outer, PERIOD)
            )

    def time_round(self) -> float:
        seconds = 0.0
        for step in range(PERIOD):
            index = self.cursor % SAMPLES
            self.cursor += dist.get_world_size()
            functional.cross_entropy(
                self.model(self.x[index : index + 1]), self.y[index : index + 1]
            ).backward()
            is_round = step == PERIOD - 1
            if is_round:
                dist.barrier()
            started = time.perf_counter()
            self.optimizer.step()
            if self.averager is not None:
                self.averager.average_parameters(self.model.parameters())
            self.optimizer.zero_grad()
            if is_round:
                seconds = time.perf_counter() - started
        return seconds


def compare_replicas(peer: BaselineTrainer, ours: nn.Module) -> dict[str, bool]:
    """Return whether each side's replicas are equal. After a round, only the baseline's should be."""
    found = {}
    for name, model in (("peer", peer.model), ("ours", ours)):
        own = torch.stack([p.detach().double().sum() for p in model.parameters()])
        gathered = [torch.empty_like(own) for _ in range(dist.get_world_size())]
        dist.all_gather(gathered, own)
        found[name] = all(torch.allclose(own, other, rtol=1e-9) for other in gathered)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", choices=sorted(LAYERS), required=True)
    parser.add_argument("--peer", choices=PEERS, required=True)
    parser.add_argument("--pairs", type=int, default=20)
    parser.add_argument("--workers", type=int, required=True)
    parser.add_argument("--out", type=Path, required=True)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    rank = int(os.environ["SHOAL_WORKER"].lstrip("w"))
    store = arguments.out / f"store-{arguments.size}-{arguments.peer}"
    dist.init_process_group(
        "gloo",
        init_method=f"file://{store}",
        rank=rank,
        world_size=arguments.workers,
        timeout=timedelta(seconds=WAIT_SECONDS),
    )
    ours = LeaderTrainer(LAYERS[arguments.size])
    peer = BaselineTrainer(arguments.peer, LAYERS[arguments.size], rank, arguments.out)
    sides: tuple[RoundTrainer, RoundTrainer] = (ours, peer)
    for side in sides:
        side.time_round()
        side.time_round()
    pairs = []
    for i in range(arguments.pairs):
        if i % 2:
            a, b = ours.time_round(), peer.time_round()
        else:
            b, a = peer.time_round(), ours.time_round()
        pairs.append((a, b))
    equal = compare_replicas(peer, ours.model)
    result = {"pairs": pairs, "workers": ours.fleet.workers, "equal": equal}
    (arguments.out / f"{arguments.size}-{arguments.peer}-{rank}.json").write_text(
        json.dumps(result)
    )
    dist.barrier()
    # Skip the graceful leave, because the other workers may have exited.
    os._exit(0)


if __name__ == "__main__":
    main()
