"""Device placement in sync rules, with their workers stacked on one GPU."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Size, Tensor

from shoal.sync import Stacked, SyncRule
from shoal.sync.base import Signals
from shoal.sync.policies import AuxiliaryState, apply_policies
from tests.gpu.devices import CPU, IS_SIMULATED, ON_GPU
from tests.sync.test_conformance import CASES, label, make

pytestmark = ON_GPU
TOLERANCE = {"rtol": 0, "atol": 0} if IS_SIMULATED else {"rtol": 1e-3, "atol": 1e-4}
WORKERS, STEPS = 4, 9


def trained(rule: SyncRule[Any], device: str) -> tuple[Tensor, AuxiliaryState]:
    """Weights after some steps toward zero, and the momentum that was carried along."""
    generator = torch.Generator().manual_seed(1)
    x = torch.randn((WORKERS, 12), generator=generator).to(device)
    # As in a real worker, losses, counts and the optimizer's step counts are on the CPU.
    losses = torch.tensor([0.3, 0.2, 0.7, 0.4], dtype=torch.float64)
    counts = torch.tensor([8.0, 8.0, 4.0, 0.0], dtype=torch.float64)
    signals = Signals(
        lr=0.1, losses=losses, counts=counts, judge=lambda rows: rows.square().sum(1).tolist()
    )
    carried = AuxiliaryState(
        momentum={"0.exp_avg": x.clone(), "0.step": torch.arange(float(WORKERS))},
        statistics={"0.running_mean": x[:, :3].clone(), "0.running_var": x[:, :3].square()},
    )
    exchange = Stacked(WORKERS)
    state = rule.init(x, exchange, [Size([3, 4])])
    for _ in range(STEPS):
        x, state = rule.before_step(state, x)
        gradients, state = rule.reduce_gradients(state, x.clone(), exchange, signals)
        x = x - 0.1 * gradients
        state = rule.observe(state, signals)
        if rule.is_due(state):
            rule.own_scores(state, x, signals)
            outcome = rule.exchange_round(state, x, exchange, signals)
        else:
            outcome = rule.rest(state, x, exchange)
        carried = apply_policies(rule, outcome, carried, exchange)
        x, state = outcome.x, outcome.state
    return x, carried


@pytest.mark.parametrize("case", CASES, ids=label)
def test_rule_gives_the_same_result_on_the_device(case: Any) -> None:
    here, carried = trained(make(case), "cpu")
    there, also = trained(make(case), "cuda")
    assert there.is_cuda and also.momentum["0.exp_avg"].is_cuda
    assert also.momentum["0.step"].device == CPU
    there, momentum = there.cpu(), also.momentum["0.exp_avg"].cpu()
    torch.testing.assert_close(there, here, **TOLERANCE)
    torch.testing.assert_close(momentum, carried.momentum["0.exp_avg"], **TOLERANCE)
