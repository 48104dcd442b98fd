"""Under --scaling, the Accelerator trains as plain PyTorch does with the scaled rates."""

from functools import partial

import pytest
from torch.nn.functional import mse_loss
from torch.optim.lr_scheduler import ExponentialLR, LambdaLR
from torch.testing import assert_close

from tests.fleet.growth_oracle import make_decay, make_loader, make_model, read_weights
from tests.fleet.scaling_oracle import (
    OPTIMIZERS,
    impose,
    run_resized,
    train_plain,
)
from tests.integrations import test_growth
from tests.integrations.support import plan_for
from tests.printed import count_printed, list_warnings
from tests.support.threads import Ended, ThreadScript, run_workers

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def two_workers_with_automatic_scaling(monkeypatch):
    from accelerate.state import AcceleratorState

    pytest.importorskip("shoal.integrations.accelerate")
    monkeypatch.setattr(test_growth, "make_loader", lambda _, **options: make_loader(4, **options))
    AcceleratorState._reset_state(reset_partial_state=True)
    plan_for(2, monkeypatch)
    impose(monkeypatch, scaling="auto")
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


@pytest.mark.parametrize("kind", ["sgd", "adamw"])
def test_the_rule_composes_with_the_scripts_scheduler(kind, monkeypatch, caplog):
    monkeypatch.setattr(test_growth, "make_optimizer", OPTIMIZERS[kind])
    results = run_resized(partial(test_growth.fit_accelerate, None))
    # The decay is planned for 24 steps of two workers, and advances with each one that begins.
    expected = train_plain(kind, lambda seen: 1 - -(-seen // 8) / 24)
    assert_close([weights for weights, _ in results], [expected] * 2)
    assert "schedule" not in caplog.text
    assert "learning rate" not in caplog.text


def fit_accelerate(world, schedule, policy, max_steps, directory=None, breaks=False):
    from shoal.integrations.accelerate import Accelerator

    options = {"world": world, "batch_policy": policy, "run_dir": directory, "resume": True}
    accelerator = Accelerator(cpu=True, shoal=options)
    model = make_model()
    optimizer = OPTIMIZERS["sgd"](model)
    model, optimizer, loader = accelerator.prepare(model, optimizer, make_loader())
    if max_steps == "epochs":
        max_steps = 3 * len(loader)
    planned = (max_steps or 24) * accelerator.num_processes
    decays = {
        "exponential": lambda: ExponentialLR(optimizer.optimizer, 0.95),
        "planned by size": lambda: make_decay(optimizer.optimizer, planned),
        "constant": lambda: LambdaLR(optimizer.optimizer, lambda step: 1),
        "late drop": lambda: LambdaLR(optimizer.optimizer, lambda step: 1 if step < 40 else 0.1),
        "fixed plan": lambda: make_decay(optimizer.optimizer, 48),
    }
    decay = accelerator.prepare(decays[schedule]())
    for _ in accelerator.epochs(3, max_steps=max_steps):
        for x, y in loader:
            accelerator.backward(mse_loss(model(x), y))
            optimizer.step()
            decay.step()
            optimizer.zero_grad()
            if breaks and accelerator.fleet.step_count >= max_steps:
                break
    accelerator.fleet.close()
    return read_weights(model), accelerator.fleet.samples_seen, decay.get_last_lr()


def stop_and_resume_alone(fit, monkeypatch):
    assert run_workers(2, fit, ThreadScript(leaves={0: 4, 1: 4})) == [Ended("left", 75)] * 2
    plan_for(1, monkeypatch)
    return fit(None)


@pytest.mark.parametrize("max_steps", [None, 20])
@pytest.mark.parametrize("schedule", ["exponential", "planned by size", "fixed plan"])
@pytest.mark.ci_cases("exponential-20")
def test_accelerate_keeps_its_schedule_in_a_resume_at_another_size(
    schedule, max_steps, tmp_path, monkeypatch
):
    fit = partial(fit_accelerate, schedule=schedule, policy="constant:8", max_steps=max_steps)
    expected = run_workers(2, fit)[0]
    assert_close(stop_and_resume_alone(partial(fit, directory=tmp_path), monkeypatch), expected)


def test_accelerate_trains_all_epochs_if_its_step_limit_came_from_them(tmp_path, monkeypatch):
    fit = partial(
        fit_accelerate, schedule="planned by size", policy="proportional", max_steps="epochs"
    )
    assert [result[1:] for result in run_resized(fit)] == [(192, [0.0])] * 2
    assert stop_and_resume_alone(partial(fit, directory=tmp_path), monkeypatch)[1:] == (192, [0.0])


def test_accelerate_says_if_the_scripts_own_limit_ends_those_epochs(tmp_path, caplog):
    options = {"schedule": "planned by size", "policy": "proportional", "max_steps": "epochs"}
    run_workers(2, partial(fit_accelerate, **options, breaks=True))
    assert list_warnings(caplog) == []
    run_resized(partial(fit_accelerate, **options, breaks=True, directory=tmp_path))
    assert count_printed(caplog, "Remove the `break`, and resume") == 1
    assert fit_accelerate(None, **options, directory=tmp_path)[1] == 192


def test_accelerate_reads_a_literal_step_limit_alike_after_a_resume(tmp_path, monkeypatch):
    fit = partial(fit_accelerate, schedule="fixed plan", policy="proportional", max_steps=24)
    assert stop_and_resume_alone(partial(fit, directory=tmp_path), monkeypatch)[1] == 192


@pytest.mark.parametrize(
    ("schedule", "count"), [("late drop", 1), ("constant", 0), ("fixed plan", 0)]
)
def test_accelerate_says_if_the_loaded_rate_fits_two_schedules(
    schedule, count, tmp_path, monkeypatch, caplog
):
    fit = partial(fit_accelerate, schedule=schedule, policy="constant:8", max_steps=None)
    stop_and_resume_alone(partial(fit, directory=tmp_path), monkeypatch)
    assert count_printed(caplog, "resume on 2 worker(s)") == count
