"""Under --batch-growth, the Accelerator trains as plain PyTorch does."""

import json
import math
from functools import partial

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.testing import assert_close

from shoal._support.worker_env import OVERRIDES_VARIABLE
from tests.fleet.growth_oracle import (
    BY_EPOCHS,
    BY_STEPS,
    OVERRIDES,
    decay_in_steps,
    make_decay,
    make_loader,
    make_model,
    make_optimizer,
    read_weights,
    train_plain,
)
from tests.integrations.support import plan_for
from tests.support.threads import Ended, ThreadScript, run_workers

pytestmark = pytest.mark.slow
PLANNED_STEPS = 24


def fit_accelerate(max_steps, world=None, epochs=None, create_decay=make_decay):
    from shoal.integrations.accelerate import Accelerator

    accelerator = Accelerator(cpu=True, shoal={"world": world})
    model, loader = make_model(), make_loader(8)
    optimizer = make_optimizer(model)
    decay = create_decay(optimizer, min(max_steps or math.inf, 3 * len(loader)))
    model, optimizer, loader, decay = accelerator.prepare(model, optimizer, loader, decay)
    for _ in accelerator.epochs(epochs if max_steps else 3, max_steps=max_steps):
        for x, y in loader:
            accelerator.backward(mse_loss(model(x), y))
            optimizer.step()
            decay.step()
            optimizer.zero_grad()
    accelerator.fleet.close()
    return read_weights(model), accelerator.fleet.step_count


@pytest.fixture(autouse=True)
def impose_growth(monkeypatch):
    from accelerate.state import AcceleratorState

    AcceleratorState._reset_state(reset_partial_state=True)
    monkeypatch.setenv(OVERRIDES_VARIABLE, json.dumps(OVERRIDES))
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


@pytest.mark.parametrize("max_steps", [None, 19])
@pytest.mark.ci_cases("None")
def test_alone_with_changing_workers_and_resumed(max_steps, tmp_path, caplog, monkeypatch):
    batches = BY_STEPS if max_steps else BY_EPOCHS
    decay = decay_in_steps(max_steps or PLANNED_STEPS, sum(batches))
    expected = train_plain(batches, decay), len(batches)
    assert_close(fit_accelerate(max_steps), expected)
    script = ThreadScript(joins={1: 9, 2: 13}, kills={0: 17})
    killed, *others = run_workers(3, partial(fit_accelerate, max_steps), script)
    assert killed == Ended("killed")
    assert_close(others, [expected] * 2)

    monkeypatch.setenv("SHOAL_RUN_DIR", str(tmp_path / "run"))
    assert run_workers(1, partial(fit_accelerate, max_steps), ThreadScript(leaves={0: 11})) == [
        Ended("left", 75)
    ]
    assert list(tmp_path.glob("run/checkpoints/step-*"))
    monkeypatch.setenv("SHOAL_RESUME", "1")
    assert_close(fit_accelerate(max_steps), expected)
    assert "schedule" not in caplog.text


@pytest.mark.parametrize("max_steps", [19, 23, 1000])
def test_a_schedule_spans_a_run_with_epochs_and_a_step_limit(max_steps):
    batches = BY_STEPS if max_steps == 19 else BY_EPOCHS
    steps = min(PLANNED_STEPS, max_steps)
    decay = decay_in_steps(steps, sum(batches))
    unit = 1 if max_steps == 19 else 8  # Epochs advance a scheduler by whole local batches.
    expected = train_plain(batches, lambda seen, batch: decay(seen - seen % unit, batch))
    assert_close(fit_accelerate(max_steps, epochs=3), (expected, len(batches)))


def test_a_schedule_is_reported_only_if_it_misses_the_end(monkeypatch, caplog):
    pytest.importorskip("shoal.integrations.accelerate")
    monkeypatch.delenv(OVERRIDES_VARIABLE)
    plan_for(2, monkeypatch)
    cosine = torch.optim.lr_scheduler.CosineAnnealingLR

    def fit(world, divisor=1):
        # Accelerate steps a scheduler once for each of the two processes.
        return fit_accelerate(None, world, create_decay=lambda one, n: cosine(one, n // divisor))

    for exchange in (2, 3):  # The survivor advances the schedule in every other step.
        assert run_workers(2, fit, ThreadScript(kills={0: exchange}))[0] == Ended("killed")
    assert "schedule" not in caplog.text
    run_workers(2, partial(fit, divisor=2))
    assert "ends before the run does" in caplog.text and "shoal.init" not in caplog.text
