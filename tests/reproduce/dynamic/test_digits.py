"""The vectorised training against an ordinary loop, one model at a time."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from shoal.reproduce.dynamic.digits import DigitsSettings, total_work, train
from shoal.reproduce.dynamic.methods import (
    ADASCALE,
    LEGW,
    METHODS,
    WORKER_SAMPLES,
    alternating,
)
from shoal.reproduce.dynamic.stepping import RateScheduler
from shoal.reproduce.problems.digits_mlp import DigitsTask, StackedMLP, load_digits_task
from shoal.scaling import AdaScale, Dynamic, Legw, Linear, schedules
from shoal.scaling.base import GradientNoise, Rule

pytestmark = pytest.mark.slow

SETTINGS = DigitsSettings(seeds=(31, 32, 33), epoch_samples=256, warmup_epochs=1)
EPOCHS = 5


@pytest.fixture(scope="module")
def task() -> DigitsTask:
    return load_digits_task()


def workers(epoch: int) -> int:
    return (1, 4, 1, 8, 2)[epoch]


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
    size = SETTINGS.epoch_samples
    model = StackedMLP(SETTINGS.seeds).member(row)
    optimizer = torch.optim.SGD(
        model.parameters(), lr=1.0, momentum=SETTINGS.momentum, weight_decay=SETTINGS.weight_decay
    )
    scheduler = RateScheduler(
        rule,
        schedules.cosine(
            warmup_samples=0 if isinstance(rule, Legw) else size, total_samples=EPOCHS * size
        ),
        momentum=SETTINGS.momentum,
        epoch_samples=size,
        global_batch=8,
    )
    seen: list[float] = []
    for epoch in range(EPOCHS):
        inputs, labels = task.epoch(SETTINGS.seeds, epoch * size, size)
        batch = workers(epoch) * WORKER_SAMPLES
        for x, y in zip(inputs[row].split(batch), labels[row].split(batch), strict=True):
            rate = scheduler.next(batch)
            noise = measure(model, x, y) if rule.needs_noise else None
            loss = nn.functional.cross_entropy(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.param_groups[0]["lr"] = SETTINGS.lr * rate.factor * rate.multiplier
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
        lambda: Linear(reference_batch=8),
        lambda: Linear(reference_batch=8, momentum_correction=False),
        lambda: Dynamic(reference_batch=8),
        lambda: Dynamic(reference_batch=8, ramp_steps=8, down="ramp"),
        lambda: AdaScale(reference_batch=8),
        # The rule's warm-up replaces the schedule's.
        lambda: Legw(reference_batch=8, warmup_epochs=3),
    ],
    ids=["linear", "without correction", "dynamic", "symmetric", "adascale", "legw"],
)
def test_each_seed_equals_an_ordinary_loop(task: DigitsTask, rule: Callable[[], Any]) -> None:
    training = train(task, SETTINGS, rule(), workers, epochs=EPOCHS, lr=SETTINGS.lr)
    assert len(training.batches) == 32 + 8 + 32 + 4 + 16
    for row in range(len(SETTINGS.seeds)):
        model, seen = plain_loop(task, row, rule())
        np.testing.assert_allclose(training.losses[:, row], seen, rtol=2e-4)
        wanted = dict(model.named_parameters())
        for name, parameter in training.model.member(row).named_parameters():
            torch.testing.assert_close(parameter, wanted[name], rtol=1e-4, atol=1e-5)


def test_the_rules_differ_where_they_should(task: DigitsTask) -> None:
    def loss_after(rule: Rule[Any]) -> np.ndarray:
        return train(task, SETTINGS, rule, workers, epochs=EPOCHS, lr=SETTINGS.lr).losses

    linear = loss_after(Linear(reference_batch=8))
    dynamic = loss_after(Dynamic(reference_batch=8))
    np.testing.assert_array_equal(linear[:33], dynamic[:33])
    assert not np.allclose(linear[34:40], dynamic[34:40], rtol=1e-3)


def test_all_methods_see_the_same_first_batches(task: DigitsTask) -> None:
    first = {}
    for method in METHODS:
        if method.workers is alternating:
            training = train(task, SETTINGS, method.rule(), method.workers, epochs=2, lr=0.02)
            first[method.name] = training.losses
    assert len(first) == 11
    # A rule with its own warm-up matches the schedule's only up to rounding.
    np.testing.assert_array_equal(first.pop(LEGW)[0], first["none"][0])
    np.testing.assert_allclose(first.pop(ADASCALE), first["none"], rtol=2e-4)
    for values in first.values():
        np.testing.assert_array_equal(values, first["none"])


def test_noise_based_rule_has_separate_state_per_seed(task: DigitsTask) -> None:
    together = train(task, SETTINGS, AdaScale(reference_batch=8), workers, epochs=EPOCHS, lr=0.02)
    alone = replace(SETTINGS, seeds=SETTINGS.seeds[1:2])
    single = train(task, alone, AdaScale(reference_batch=8), workers, epochs=EPOCHS, lr=0.02)
    np.testing.assert_allclose(together.losses[:, 1], single.losses[:, 0], rtol=2e-4)
    assert 0.2 < single.schedule_done < 1
    assert single.schedule_done != together.schedule_done
    linear = train(task, SETTINGS, Linear(reference_batch=8), workers, epochs=EPOCHS, lr=0.02)
    assert linear.schedule_done == 1


def test_all_baselines_are_listed_with_pilot_values() -> None:
    names = [method.name for method in METHODS]
    assert len(set(names)) == len(names) == 13
    assert {method.name for method in METHODS if not method.pilot[0]} == {LEGW, ADASCALE}
    assert [alternating(epoch) for epoch in range(6)] == [1, 1, 16, 16, 1, 1]


def test_progress_updates_sum_to_the_total(task: DigitsTask) -> None:
    ticks: list[float] = []
    train(task, SETTINGS, Linear(reference_batch=8), workers, epochs=5, lr=0.02, tick=ticks.append)
    assert len(ticks) == 5 and ticks[0] > ticks[3]
    assert total_work(DigitsSettings(seeds=(1,))) > 90_000
