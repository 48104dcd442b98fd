"""Warming up a device. The tests of device placement are in ``tests/gpu``."""

import torch

from shoal.fleet.step.device import warm_up


def test_warm_up_preserves_the_generators_and_gradient_mode() -> None:
    before = torch.get_rng_state()
    with torch.no_grad():
        warm_up(torch.device("cpu"))
        assert not torch.is_grad_enabled()
    assert torch.equal(torch.get_rng_state(), before)
