"""One of the workers that hold rounds of the leader rule and of a peer, block by block, in the same processes.

Started by ``benchmarks/sync_round.py`` under ``shoal run``. Both sides train the same model with the same
optimizer, period and thread; a block is one period, and what is timed is its last call, the optimizer step
with the round in it, from a barrier on. A step's loss is that of one sample, so that rounds are most of it.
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

LAYERS = {"3m": (784, 1400, 1200, 150, 10), "25m": (784, 4200, 4100, 1100, 10)}
PEERS = ("torchft_local_sgd", "torchft_diloco", "torch_averager")
PERIOD = 4
SAMPLES = 1 << 14
WAIT_SECONDS = 120


class Side(Protocol):
    """One of the two that are compared."""

    def block(self) -> float:
        """One period; the seconds of the call with the round."""
        ...


class Leader:
    """The loop of the README under the leader rule."""

    def __init__(self, sizes: tuple[int, ...]) -> None:
        self.model = mlp(sizes)
        self.fleet = shoal.init(
            self.model,
            torch.optim.SGD(self.model.parameters(), lr=0.001, momentum=0.9),
            sync=shoal.sync.Leader(sync_every=PERIOD, pull=0.1),
        )
        self.data = data(sizes[0], SAMPLES)
        self.seconds = 0.0
        self.steps = self.forever()

    def forever(self) -> Iterator[int]:
        """Yield after every step, with its number."""
        number = 0
        for _ in self.fleet.epochs(1_000_000):
            for x, y in self.fleet.batches(self.data, local_batch=1):
                self.fleet.backward(functional.cross_entropy(self.model(x), y))
                number += 1
                if number % PERIOD == 0:
                    dist.barrier()
                begun = time.perf_counter()
                self.fleet.step()
                self.seconds = time.perf_counter() - begun
                yield number

    def block(self) -> float:
        """See :class:`Side`."""
        while next(self.steps) % PERIOD:
            pass
        return self.seconds


class Peer:
    """A plain loop whose rounds come with the optimizer's step or right after it."""

    def __init__(self, kind: str, sizes: tuple[int, ...], rank: int, out: Path) -> None:
        self.model = mlp(sizes)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.001, momentum=0.9)
        self.x, self.y = data(sizes[0], SAMPLES)
        self.at = rank
        self.after = None
        self.kept = ExitStack()
        if kind == "torch_averager":
            from torch.distributed.algorithms.model_averaging.averagers import (
                PeriodicModelAverager,
            )

            # It holds its first round after the warm-up: in the last step of a period, like the others.
            self.after = PeriodicModelAverager(period=PERIOD, warmup_steps=PERIOD - 1)
        else:
            self._begin_torchft(kind, rank, out)

    def _begin_torchft(self, kind: str, rank: int, out: Path) -> None:
        from torch._C._distributed_c10d import TCPStore
        from torchft import Manager
        from torchft.coordination import LighthouseServer
        from torchft.local_sgd import DiLoCo, LocalSGD
        from torchft.process_group import ProcessGroupGloo

        told = [""]
        if rank == 0:
            self.lighthouse = LighthouseServer(
                bind="127.0.0.1:0", min_replicas=dist.get_world_size(), join_timeout_ms=60_000
            )
            told = ["http://127.0.0.1:" + self.lighthouse.address().rsplit(":", 1)[1]]
        dist.broadcast_object_list(told, src=0)
        self.store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        manager = Manager(
            pg=ProcessGroupGloo(timeout=timedelta(seconds=WAIT_SECONDS)),
            load_state_dict=lambda values: None,
            # Nobody joins or heals here: no state travels.
            state_dict=dict,
            min_replica_size=dist.get_world_size(),
            use_async_quorum=False,
            rank=0,
            world_size=1,
            store_addr="127.0.0.1",
            store_port=self.store.port,
            lighthouse_addr=told[0],
            replica_id=f"bench{rank}",
            hostname="127.0.0.1",
            init_sync=False,
        )
        if kind == "torchft_local_sgd":
            self.kept.enter_context(LocalSGD(manager, self.model, self.optimizer, PERIOD))
        else:
            outer = torch.optim.SGD(self.model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
            self.kept.enter_context(DiLoCo(manager, [self.model], self.optimizer, outer, PERIOD))
        self.manager = manager

    def block(self) -> float:
        """See :class:`Side`."""
        seconds = 0.0
        for step in range(PERIOD):
            here = self.at % SAMPLES
            self.at += dist.get_world_size()
            functional.cross_entropy(
                self.model(self.x[here : here + 1]), self.y[here : here + 1]
            ).backward()
            is_round = step == PERIOD - 1
            if is_round:
                dist.barrier()
            begun = time.perf_counter()
            self.optimizer.step()
            if self.after is not None:
                self.after.average_parameters(self.model.parameters())
            self.optimizer.zero_grad()
            if is_round:
                seconds = time.perf_counter() - begun
        return seconds


def together(peer: Peer, ours: nn.Module) -> dict[str, bool]:
    """Whether rounds did what they are for: the peer's replicas are equal after one, ours are not."""
    found = {}
    for name, model in (("peer", peer.model), ("ours", ours)):
        own = torch.stack([p.detach().double().sum() for p in model.parameters()])
        every = [torch.empty_like(own) for _ in range(dist.get_world_size())]
        dist.all_gather(every, own)
        found[name] = all(torch.allclose(own, other, rtol=1e-9) for other in every)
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
    ours = Leader(LAYERS[arguments.size])
    peer = Peer(arguments.peer, LAYERS[arguments.size], rank, arguments.out)
    sides: tuple[Side, Side] = (ours, peer)
    for side in sides:
        side.block()
        side.block()
    pairs = []
    for i in range(arguments.pairs):
        if i % 2:
            a, b = ours.block(), peer.block()
        else:
            b, a = peer.block(), ours.block()
        pairs.append((a, b))
    equal = together(peer, ours.model)
    result = {"pairs": pairs, "workers": ours.fleet.workers, "equal": equal}
    (arguments.out / f"{arguments.size}-{arguments.peer}-{rank}.json").write_text(
        json.dumps(result)
    )
    dist.barrier()
    # Nothing is left to say to the others: end without goodbyes.
    os._exit(0)


if __name__ == "__main__":
    main()
