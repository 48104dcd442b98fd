"""The optimized evaluation model matches the original module."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional

from shoal.study.execution.evaluation import EvaluationModel
from shoal.study.workloads.workload import Workload, cross_entropy

SAMPLES = 20


def forward_of(model: Callable[[], nn.Module], side: int = 11) -> tuple[EvaluationModel, Workload]:
    generator = torch.Generator().manual_seed(1)
    x = torch.randn((SAMPLES, 2, side, side), generator=generator)
    y = torch.randint(0, 3, (SAMPLES,), generator=generator)
    workload = Workload(name="images", model=model, loss=cross_entropy, train=(x, y), val=(x, y))
    return EvaluationModel(workload), workload


def outputs(forward: EvaluationModel) -> Tensor:
    return forward(forward.prepared("val"), slice(None))[0]


@pytest.mark.parametrize(
    "pool",
    [
        nn.MaxPool2d(2),
        nn.MaxPool2d(3),
        nn.MaxPool2d((2, 2), stride=(2, 2)),
        nn.MaxPool2d(2, stride=1),
        nn.MaxPool2d((2, 3)),
        nn.MaxPool2d(3, padding=1),
        nn.MaxPool2d(2, dilation=2),
        nn.MaxPool2d(2, ceil_mode=True),
        nn.MaxPool2d(4),
    ],
    ids=str,
)
@pytest.mark.parametrize("side", (11, 12))
def test_sliced_pooling_matches_max_pool(pool: nn.MaxPool2d, side: int) -> None:
    def model() -> nn.Module:
        flat = nn.Sequential(nn.MaxPool2d(1), pool, nn.Flatten())
        width = flat(torch.zeros(1, 2, side, side)).shape[1]
        return nn.Sequential(flat, nn.Linear(width, 3))

    forward, workload = forward_of(model, side)
    weights = dict(workload.build(5).named_parameters())
    x, _ = workload.split("val")
    x[0, 0, 0, 0], x[1, 1, 3, 3] = float("nan"), float("-inf")
    forward.bind({name: tensor.detach() for name, tensor in weights.items()})
    expected = functional_call(workload.build(0).eval(), weights, (x,)).detach()
    found = outputs(forward)
    assert torch.equal(found.nan_to_num(), expected.nan_to_num())
    assert torch.equal(found.isnan(), expected.isnan())
    assert expected[0].isnan().all()


class Own(nn.Module):
    """Reads its pooling layer's numbers instead of calling it."""

    def __init__(self) -> None:
        super().__init__()
        self.pool, self.layer = nn.MaxPool2d(2), nn.Linear(50, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(functional.max_pool2d(x, self.pool.kernel_size).flatten(1))


def test_custom_forward_and_original_model_are_unchanged() -> None:
    model = Own()
    forward, workload = forward_of(lambda: model)
    x, _ = workload.split("val")
    with torch.no_grad():
        expected = model(x)
        forward.bind(dict(model.named_parameters()))
        assert torch.equal(outputs(forward), expected)


def test_channels_last_matches_the_default_layout() -> None:
    def model() -> nn.Module:
        return nn.Sequential(
            nn.Conv2d(2, 4, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(100, 3),
        )

    forward, workload = forward_of(model)
    weights = {name: tensor.detach() for name, tensor in workload.build(7).named_parameters()}
    forward.bind(weights)
    x, _ = workload.split("val")
    with torch.no_grad():
        expected = functional_call(workload.build(0).eval(), weights, (x,))
    assert torch.allclose(outputs(forward), expected, rtol=1e-5, atol=1e-6)
    assert float(expected.abs().max()) > 0.1
