"""One worker of several fleets in a row, all of which must learn the same bits (``deterministic=True``)."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence

import torch
from torch import nn

import shoal
from shoal.distributed.base import World
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.distributed.elastic.world import ElasticWorld
from tests.state_hash import state_hash
from tests.support import processes
from tests.support.links import BoardLink

SAMPLES, EPOCHS, GLOBAL_BATCH, MICRO_BATCH = 297, 3, 24, 3
ENDLESS = 10_000
# By step: the number of workers, the samples seen, and a hash of weights, buffers and momentum.
History = dict[int, tuple[int, int, str]]


def in_turn(board: str, slot: int, sizes: Sequence[int]) -> History:
    """Train in fixed fleets of the given sizes, then in a changing fleet until asked to leave."""
    timing = ElasticTimeouts(patience_seconds=120.0)
    for size in sizes:
        if slot < size:
            link = BoardLink(f"{board}{size}", slot=slot)
            processes.tell(learn(ElasticWorld(link, timing=timing, min_workers=size)))
    processes.hear()

    def report(fleet: shoal.Fleet) -> None:
        if slot == 0:
            processes.tell((fleet.step_count, fleet.workers))
        time.sleep(0.02)  # Limits the number of steps that the test has to replay.

    return learn(ElasticWorld(BoardLink(board, slot=slot), timing=timing), ENDLESS, report)


def learn(
    world: World, epochs: int = EPOCHS, on_step: Callable[[shoal.Fleet], None] = lambda _: None
) -> History:
    """Train a small classifier with BatchNorm, dropout, momentum and clipping, in exact sums.

    Of a step's 8 micro-batches three workers get 3, 3 and 2. An epoch ends with a step of 9 samples, 3
    micro-batches, which leaves the fourth worker idle.
    """
    torch.set_num_threads(1)
    generator = torch.Generator().manual_seed(3)
    x = torch.randn(SAMPLES, 12, generator=generator)
    y = (x @ torch.randn(12, 4, generator=generator)).argmax(1)
    torch.manual_seed(5)
    model = nn.Sequential(
        nn.Linear(12, 24), nn.BatchNorm1d(24), nn.ReLU(), nn.Dropout(0.1), nn.Linear(24, 4)
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=1e-3)
    fleet = shoal.init(
        model,
        optimizer,
        batch_policy=f"constant:{GLOBAL_BATCH}",
        deterministic=True,
        schedule=shoal.schedules.cosine(warmup_samples=100),
        world=world,
    )
    history: History = {}

    def record() -> None:
        momentum = [optimizer.state[p]["momentum_buffer"] for p in model.parameters()]
        digest = state_hash([list(model.state_dict().values()), momentum])
        history[fleet.step_count] = fleet.workers, fleet.samples_seen, digest

    with contextlib.suppress(SystemExit, shoal.ResumableStop):
        for _ in fleet.epochs(epochs):
            batches = fleet.batches((x, y), local_batch=GLOBAL_BATCH, micro_batch=MICRO_BATCH)
            for inputs, labels in batches:
                fleet.backward(nn.functional.cross_entropy(model(inputs), labels))
                fleet.clip_grad_norm_(1.0)
                if fleet.step():
                    record()
                    on_step(fleet)
        record()
    fleet.close()
    torch.use_deterministic_algorithms(False)
    return history
