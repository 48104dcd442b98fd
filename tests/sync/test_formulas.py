"""Compare each rule with its reference implementation: exactly while the arithmetic is exact, then up to
rounding."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest
import torch

from shoal.sync import (
    BMUF,
    EAMSGD,
    EASGD,
    SGP,
    AllReduce,
    DiLoCo,
    Downpour,
    Leader,
    LocalSGD,
    Lookahead,
    SlowMo,
    Stacked,
)
from shoal.sync.base import Signals
from shoal.sync.states import remap_rows
from shoal.testing.sync_task import integer_trace
from tests.sync import reference_rules as naive

STEPS = 14

PAIRS: dict[str, tuple[object, Callable[[int, int], naive.Trace]]] = {
    "allreduce": (AllReduce(), naive.all_reduce),
    "local_sgd": (LocalSGD(sync_every=4), partial(naive.local_sgd, period=4)),
    "leader": (
        Leader(sync_every=2, global_sync_every=2, pull=0.25),
        partial(naive.leader, period=2, pull=0.25),
    ),
    "leader-window": (
        Leader(sync_every=1, global_sync_every=1, pull=0.5, window=1),
        partial(naive.leader, period=1, pull=0.5, window=1),
    ),
    "easgd": (
        EASGD(sync_every=3, alpha=0.25),
        partial(naive.easgd, period=3, alpha=0.25, beta=0.0, synchronous=False),
    ),
    "easgd-synchronous": (
        EASGD(sync_every=2, alpha=0.25, beta=0.5, synchronous=True),
        partial(naive.easgd, period=2, alpha=0.25, beta=0.5, synchronous=True),
    ),
    "eamsgd": (
        EAMSGD(sync_every=3, alpha=0.25, momentum=0.5),
        partial(naive.eamsgd, period=3, alpha=0.25, momentum=0.5),
    ),
    "downpour": (Downpour(sync_every=2), partial(naive.downpour, period=2)),
    "slowmo": (
        SlowMo(sync_every=4, slow_momentum=0.5, slow_lr=0.5),
        partial(naive.slowmo, period=4, beta=0.5, alpha=0.5),
    ),
    "bmuf": (
        BMUF(sync_every=4, block_momentum=0.5, block_lr=0.5),
        partial(naive.bmuf, period=4, zeta=0.5, eta=0.5, nesterov=False),
    ),
    "bmuf-nesterov": (
        BMUF(sync_every=4, block_momentum=0.5, nesterov=True),
        partial(naive.bmuf, period=4, zeta=0.5, eta=1.0, nesterov=True),
    ),
    "diloco": (
        DiLoCo(sync_every=4, outer_lr=0.5, outer_momentum=0.5),
        partial(naive.diloco, period=4, lr=0.5, momentum=0.5, nesterov=True),
    ),
    "diloco-plain": (
        DiLoCo(sync_every=4, outer_lr=0.5, outer_momentum=0.5, nesterov=False),
        partial(naive.diloco, period=4, lr=0.5, momentum=0.5, nesterov=False),
    ),
    "diloco-streaming": (
        DiLoCo(sync_every=6, outer_lr=0.5, outer_momentum=0.5, fragments=3, delay=1, mixing=0.25),
        partial(
            naive.diloco,
            period=6,
            lr=0.5,
            momentum=0.5,
            nesterov=True,
            fragments=3,
            delay=1,
            mixing=0.25,
        ),
    ),
    "lookahead": (
        Lookahead(sync_every=3, step_size=0.25),
        partial(naive.lookahead, period=3, step_size=0.25),
    ),
    "sgp": (SGP(), naive.sgp),
}


@pytest.mark.parametrize("workers", [1, 2, 3, 8])
@pytest.mark.parametrize("name", list(PAIRS))
def test_rule_matches_its_formula(name: str, workers: int) -> None:
    rule, formula = PAIRS[name]
    found = integer_trace(rule, workers=workers, steps=STEPS)  # pyright: ignore[reportArgumentType]
    expected = formula(workers, STEPS)
    for number, (row, wanted) in enumerate(zip(found, expected, strict=True)):
        # Rounding errors come from three workers and from products over many steps.
        assert row == pytest.approx(wanted, rel=1e-12, abs=1e-12), f"step {number}"
        if workers != 3 and number < 8:
            assert row == wanted, f"step {number}"


def test_last_downpour_worker_keeps_the_pushes_of_departed_workers() -> None:
    rule, both = Downpour(), Stacked(2)
    x = torch.zeros(2, 1)
    outcome = rule.after_step(
        rule.init(x, both), x + torch.tensor([[1.0], [10.0]]), both, Signals()
    )
    assert outcome.x.tolist() == [[1.0], [11.0]]
    alone = Stacked(1)
    alone.adopt(both)
    state = remap_rows(outcome.state, [0])
    outcome = rule.after_step(state, outcome.x[:1] + 100.0, alone, Signals())
    assert outcome.x.tolist() == alone.server.tolist() == [[111.0]]
    for _ in range(20):
        x = outcome.x * 1.1  # the server's sum differs by rounding
        outcome = rule.after_step(outcome.state, x, alone, Signals())
        assert torch.equal(outcome.x, x)
    torch.testing.assert_close(alone.server, x)
