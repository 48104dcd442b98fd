"""Under --batch-growth, every adapter trains as plain PyTorch does."""

import json
import math
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.testing import assert_close

from shoal._support.worker_env import OVERRIDES_VARIABLE
from shoal.testing.threads import Ended, ThreadScript, run_workers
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

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:::lightning"),
]


def fit_lightning(
    directory, max_steps, world=None, decay=make_decay, epochs=-1, sync=None, **options
):
    import lightning

    from shoal.integrations.lightning import ShoalStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = make_model()

        def training_step(self, batch, index):
            return mse_loss(self.net(batch[0]), batch[1])

        def configure_optimizers(self):
            optimizer = make_optimizer(self)
            scheduler = decay(optimizer, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    module = Module()
    trainer = lightning.Trainer(
        strategy=ShoalStrategy(world=world, sync=sync),
        use_distributed_sampler=False,  # It would shuffle, unlike the reference.
        max_epochs=epochs if max_steps else 3,
        max_steps=max_steps or -1,
        default_root_dir=directory,
        barebones=True,
        **options,
    )
    trainer.fit(module, make_loader(8))
    return read_weights(module), trainer.global_step


def fit_trainer(directory, max_steps, world=None, epochs=3, has_fixed_steps=True):
    import transformers

    from shoal.integrations.transformers import ShoalTrainer

    class Regression(ShoalTrainer):
        def get_train_dataloader(self):
            names = ("x", "y")
            collate = torch.utils.data.default_collate
            return make_loader(
                8, collate_fn=lambda rows: dict(zip(names, collate(rows), strict=True))
            )

        def compute_loss(self, model, inputs, **_):
            predicted.add(self.state.max_steps)
            return mse_loss(model(inputs["x"]), inputs["y"])

    predicted = set()
    model = make_model()
    arguments = transformers.TrainingArguments(
        directory,
        num_train_epochs=epochs,
        max_steps=max_steps or -1,
        max_grad_norm=0,
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=True,
        report_to=[],
    )
    trainer = Regression(
        model, arguments, optimizers=(make_optimizer(model), None), shoal={"world": world}
    )
    trainer.train()
    assert predicted == {trainer.state.global_step} or not has_fixed_steps
    return read_weights(model), trainer.state.global_step


def fit_accelerate(directory, max_steps, world=None, epochs=None):
    from shoal.integrations.accelerate import Accelerator

    accelerator = Accelerator(cpu=True, shoal={"world": world})
    model, loader = make_model(), make_loader(8)
    optimizer = make_optimizer(model)
    decay = make_decay(optimizer, min(max_steps or math.inf, 3 * len(loader)))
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
    from lightning.pytorch.utilities import rank_zero_only

    monkeypatch.setattr(rank_zero_only, "rank", 0)
    AcceleratorState._reset_state(reset_partial_state=True)
    monkeypatch.setenv(OVERRIDES_VARIABLE, json.dumps(OVERRIDES))
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


@pytest.mark.parametrize("max_steps", [None, 19])
@pytest.mark.parametrize(
    ("fit", "planned"), [(fit_lightning, 12), (fit_trainer, 12), (fit_accelerate, 24)]
)
@pytest.mark.ci_cases("fit_trainer-12-19", "fit_accelerate-24-None")
def test_alone_with_changing_workers_and_resumed(
    fit, planned, max_steps, tmp_path, caplog, monkeypatch
):
    batches = BY_STEPS if max_steps else BY_EPOCHS
    decay = decay_in_steps(max_steps or planned, sum(batches))
    expected = train_plain(batches, decay), len(batches)
    assert_close(fit(tmp_path, max_steps), expected)
    script = ThreadScript(joins={1: 9, 2: 13}, kills={0: 17})
    killed, *others = run_workers(3, partial(fit, tmp_path, max_steps), script)
    assert killed == Ended("killed")
    assert_close(others, [expected] * 2)

    monkeypatch.setenv("SHOAL_RUN_DIR", str(tmp_path / "run"))
    assert run_workers(1, partial(fit, tmp_path, max_steps), ThreadScript(leaves={0: 11})) == [
        Ended("left", 75)
    ]
    assert list(tmp_path.glob("run/checkpoints/step-*"))
    monkeypatch.setenv("SHOAL_RESUME", "1")
    assert_close(fit(tmp_path, max_steps), expected)
    assert "schedule" not in caplog.text


@pytest.mark.parametrize("max_steps", [19, 23, 1000])
@pytest.mark.parametrize(("fit", "planned"), [(fit_lightning, 12), (fit_accelerate, 24)])
def test_a_schedule_spans_a_run_with_epochs_and_a_step_limit(fit, planned, max_steps, tmp_path):
    batches = BY_STEPS if max_steps == 19 else BY_EPOCHS
    steps = min(planned, max_steps)
    decay = decay_in_steps(steps, sum(batches))
    unit = 1 if max_steps == 19 else 8  # Epochs advance a scheduler by whole local batches.
    expected = train_plain(batches, lambda seen, batch: decay(seen - seen % unit, batch))
    assert_close(fit(tmp_path, max_steps, epochs=3), (expected, len(batches)))


def test_a_schedule_is_reported_only_if_it_misses_the_end(tmp_path, monkeypatch, caplog):
    pytest.importorskip("shoal.integrations.lightning")
    monkeypatch.delenv(OVERRIDES_VARIABLE)
    plan_for(2, monkeypatch)
    cosine = torch.optim.lr_scheduler.CosineAnnealingLR

    def fit(world, decay=cosine):
        return fit_lightning(tmp_path, None, world, decay)

    for exchange in (2, 3):  # The survivor advances the schedule in every other step.
        assert run_workers(2, fit, ThreadScript(kills={0: exchange}))[0] == Ended("killed")
    assert "schedule" not in caplog.text
    run_workers(2, partial(fit, decay=lambda optimizer, steps: cosine(optimizer, steps // 2)))
    assert "ends before the run does" in caplog.text and "shoal.init" not in caplog.text


KILLED_UNDER_DILOCO = f"""
import os, signal, sys, torch, shoal
sys.path.insert(0, {str(Path(__file__).parents[2])!r})
from lightning.pytorch.callbacks import LambdaCallback
from tests.integrations.test_growth import fit_lightning

def kill(trainer, *_):
    if trainer.global_step == 5 and trainer.global_rank == 1 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)

def decay(optimizer, steps):
    return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps // int(sys.argv[1]))

callback = LambdaCallback(on_train_batch_start=kill)
fit_lightning(".", None, decay=decay, sync=shoal.sync.DiLoCo(sync_every=2), callbacks=[callback])
"""


@pytest.mark.processes
@pytest.mark.release_check
@pytest.mark.parametrize("divisor", [1, 2])
def test_a_kill_under_a_sync_rule_reports_only_a_short_schedule(divisor, tmp_path, monkeypatch):
    monkeypatch.delenv(OVERRIDES_VARIABLE)
    (tmp_path / "train.py").write_text(KILLED_UNDER_DILOCO)
    command = [sys.executable, "-m", "shoal", "run", "--workers=2", "--no-report", "train.py"]
    done = subprocess.run([*command, str(divisor)], cwd=tmp_path, capture_output=True, text=True)
    output = done.stdout + done.stderr
    assert done.returncode == 0 and (tmp_path / "killed").exists(), output
    assert ("schedule is planned for" in output) == (divisor == 2), output


def test_a_trainer_that_ends_inside_an_epoch(tmp_path):
    expected = train_plain(BY_STEPS, decay_in_steps(10, 160))
    assert_close(fit_trainer(tmp_path, None, epochs=2.5), (expected, 19))


def test_lightning_limits_the_samples_of_an_epoch(tmp_path):
    batches = [4] * 8 + [8] * 5 + [16] * 5
    # Lightning divides an epoch's short last step by the whole accumulation.
    expected = train_plain(batches, decay_in_steps(9, 144), 48, weighs_short_steps=True)
    assert_close(fit_lightning(tmp_path, None, limit_train_batches=0.75), (expected, 18))
