"""The vectorised training against an ordinary loop, one model at a time."""

from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from shoal.papers.reproduce.dynamic import digits
from shoal.papers.reproduce.dynamic.stepping import RateScheduler
from shoal.papers.reproduce.paper import load_paper
from shoal.papers.reproduce.problems.digits_mlp import DigitsTask, StackedMLP
from shoal.scaling import Legw, schedules
from shoal.scaling.base import GradientNoise, Rule
from shoal.scaling.registry import by_name
from tests.reproduce.problems.test_digits_mlp import unstack

pytestmark = [pytest.mark.slow, pytest.mark.release_check]

EPOCHS = 5
WORKER_SAMPLES = 8
FULL = load_paper("dynamic").experiments[1].settings
SETTINGS = FULL | {
    "seeds": (31, 32, 33),
    "epoch_samples": 256,
    "warmup_epochs": 1,
    "epochs": EPOCHS,
    "workers": (1, 4, 1, 8, 2),
    "block_epochs": 1,
}


def train(task, rule, tick=lambda work: None, **changes):
    return digits.train(task, {**SETTINGS, "rule": rule, **changes}, tick)


@pytest.fixture(scope="module")
def task() -> DigitsTask:
    return DigitsTask()


def workers(epoch: int) -> int:
    return SETTINGS["workers"][epoch]


def measure(model: nn.Module, inputs: torch.Tensor, labels: torch.Tensor) -> GradientNoise:
    """Compute the gradient statistics one worker at a time."""
    gradients = []
    for x, y in zip(inputs.split(WORKER_SAMPLES), labels.split(WORKER_SAMPLES), strict=True):
        loss = nn.functional.cross_entropy(model(x), y)
        found = torch.autograd.grad(loss, list(model.parameters()))
        gradients.append(torch.cat([g.flatten() for g in found]))
    stacked = torch.stack(gradients)
    return GradientNoise(
        weighted_squares=WORKER_SAMPLES * float(stacked.square().sum()),
        pieces=len(stacked),
        samples=len(labels),
        mean_square=float(stacked.mean(0).square().sum()),
    )


def plain_loop(task: DigitsTask, row: int, rule: Rule[Any]) -> tuple[nn.Sequential, list[float]]:
    """Seed ``row`` alone: nn.Linear layers, torch.optim.SGD, one optimizer step at a time."""
    size = SETTINGS["epoch_samples"]
    model = unstack(StackedMLP(SETTINGS["seeds"]), row)
    optimizer = torch.optim.SGD(
        model.parameters(),
        lr=1.0,
        momentum=SETTINGS["momentum"],
        weight_decay=SETTINGS["weight_decay"],
    )
    scheduler = RateScheduler(
        rule,
        schedules.cosine(
            warmup_samples=0 if isinstance(rule, Legw) else size, total_samples=EPOCHS * size
        ),
        momentum=SETTINGS["momentum"],
        epoch_samples=size,
        batch=8,
    )
    seen: list[float] = []
    for epoch in range(EPOCHS):
        inputs, labels = task.epoch(SETTINGS["seeds"], epoch * size, size)
        batch = workers(epoch) * WORKER_SAMPLES
        for x, y in zip(inputs[row].split(batch), labels[row].split(batch), strict=True):
            rate = scheduler.next(batch)
            noise = measure(model, x, y) if rule.needs_noise else None
            loss = nn.functional.cross_entropy(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.param_groups[0]["lr"] = SETTINGS["lr"] * rate.factor * rate.multiplier
            for parameter in model.parameters():
                buffer = optimizer.state[parameter].get("momentum_buffer")
                if buffer is not None:
                    buffer *= rate.momentum_factor
            optimizer.step()
            scheduler.commit(rate, batch, noise=noise)
            seen.append(float(loss.detach()))
    return model, seen


@pytest.mark.parametrize(
    "rule",
    [
        {"name": "linear"},
        {"name": "linear", "momentum_correction": False},
        {"name": "dynamic"},
        {"name": "dynamic", "ramp_steps": 8, "down": "ramp"},
        {"name": "adascale"},
        # The rule's warm-up replaces the schedule's.
        {"name": "legw", "warmup_epochs": 3},
    ],
    ids=["linear", "without correction", "dynamic", "symmetric", "adascale", "legw"],
)
def test_each_seed_equals_an_ordinary_loop(task: DigitsTask, rule: dict) -> None:
    training = train(task, rule)
    assert len(training.batches) == 32 + 8 + 32 + 4 + 16
    for row in range(len(SETTINGS["seeds"])):
        model, seen = plain_loop(task, row, by_name(reference_batch=8, **rule))
        np.testing.assert_allclose(training.losses[:, row], seen, rtol=2e-4)
        wanted = dict(model.named_parameters())
        for name, parameter in unstack(training.model, row).named_parameters():
            torch.testing.assert_close(parameter, wanted[name], rtol=1e-4, atol=1e-5)


def test_the_rules_differ_where_they_should(task: DigitsTask) -> None:
    def loss_after(rule: Rule[Any]) -> np.ndarray:
        return train(task, rule).losses

    linear = loss_after({"name": "linear"})
    dynamic = loss_after({"name": "dynamic"})
    np.testing.assert_array_equal(linear[:33], dynamic[:33])
    assert not np.allclose(linear[34:40], dynamic[34:40], rtol=1e-3)


def test_all_methods_see_the_same_first_batches(task: DigitsTask) -> None:
    first = {}
    for name, method in FULL["methods"].items():
        if "workers" not in method:
            first[name] = train(task, method["rule"], epochs=2, workers=[1]).losses
    assert len(first) == 11
    # A rule with its own warm-up matches the schedule's only up to rounding.
    np.testing.assert_array_equal(first.pop("LEGW")[0], first["none"][0])
    np.testing.assert_allclose(first.pop("AdaScale"), first["none"], rtol=2e-4)
    for values in first.values():
        np.testing.assert_array_equal(values, first["none"])


def test_noise_based_rule_has_separate_state_per_seed(task: DigitsTask) -> None:
    together = train(task, {"name": "adascale"})
    single = train(task, {"name": "adascale"}, seeds=(32,))
    np.testing.assert_allclose(together.losses[:, 1], single.losses[:, 0], rtol=2e-4)
    assert 0.2 < single.schedule_done < 1
    assert single.schedule_done != together.schedule_done
    linear = train(task, {"name": "linear"})
    assert linear.schedule_done == 1


def test_all_baselines_are_listed() -> None:
    assert len(FULL["methods"]) == 13
    assert digits.list_batches(FULL)[:6] == [8, 8, 128, 128, 8, 8]


def test_progress_updates_follow_the_cost(task: DigitsTask) -> None:
    ticks: list[float] = []
    train(task, {"name": "linear"}, ticks.append)
    assert len(ticks) == 5 and ticks[0] > ticks[3]
