"""Under ``split:N``, each adapter equals its framework in one process with the whole batch."""

import pytest
import torch
from accelerate.state import AcceleratorState
from torch import nn

from shoal.testing.threads import ThreadScript
from tests.integrations import test_accelerate, test_lightning, test_transformers
from tests.integrations.support import assert_close, survivors
from tests.printed import list_warnings

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:::lightning", "ignore:.*pin_memory"),
]
# Two, one, two and then three workers, whose shares of 8 samples are unequal.
SCRIPT = ThreadScript(kills={0: 3}, joins={2: 6, 3: 9})
accumulations = pytest.mark.parametrize("accumulation", [1, 2])


@pytest.fixture(autouse=True)
def isolate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(test_lightning.rank_zero_only, "rank", 0)
    AcceleratorState._reset_state(reset_partial_state=True)
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


def split(world, accumulation):
    return {"world": world, "batch_policy": f"split:{8 * accumulation}"}


@accumulations
def test_accelerate_weights_unequal_batches(accumulation):
    def train(fleet, batch_size):
        accelerator, model, optimizer, loader, *_ = test_accelerate.prepare(
            fleet, accumulation=accumulation, batch_size=batch_size
        )
        for _ in range(3) if fleet is None else accelerator.epochs(3):
            for x, y in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(nn.functional.mse_loss(model(x), y))
                    optimizer.step()
                    optimizer.zero_grad()
        accelerator.end_training()
        return model.weight

    expected = train(None, 8)
    for result in survivors(4, lambda world: train(split(world, accumulation), 4), SCRIPT):
        assert_close(result, expected)


class TokenSum(test_transformers.Regression):
    """Divides by the step's count of labels, as a language model does."""

    def forward(self, x, labels, num_items_in_batch=None, **_):
        errors = (x @ self.weight - labels).square() * (labels != -100)
        return {"loss": errors.sum() / (num_items_in_batch or (labels != -100).sum())}


@accumulations
@pytest.mark.parametrize("model", [test_transformers.Regression, TokenSum])
@pytest.mark.release_check
def test_a_trainer_has_the_same_weights_and_logs(model, accumulation):
    data = test_transformers.DATA[:30]
    if model is TokenSum:
        data = [{**row, "labels": row["labels"].masked_fill(row["x"] > 0.5, -100)} for row in data]
    options = {"gradient_accumulation_steps": accumulation, "data": data}

    def worker(world):
        return test_transformers.train(split(world, accumulation), model=model(), **options)

    expected = test_transformers.train(model=model(), per_device_train_batch_size=8, **options)
    for trainer in survivors(4, worker, SCRIPT):
        assert_close(test_transformers.outcome(trainer), test_transformers.outcome(expected))


class Averaging(test_lightning.Scheduled):
    def __init__(self):
        super().__init__()
        self.register_buffer("average", torch.zeros(3, 3))

    def training_step(self, batch, batch_idx):
        return super().training_step(batch) * (1 + batch_idx / 9)

    def on_train_batch_end(self, *_):
        self.average.lerp_(self.weight.detach(), 0.1)


class Manual(Averaging):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, 0))
        self.optimizers().step()


@pytest.mark.parametrize(
    "options",
    [
        {"accumulate_grad_batches": 1, "val_check_interval": 2},
        {"accumulate_grad_batches": 2, "drop_last": True},
        {"accumulate_grad_batches": 2, "val_check_interval": 0.5},
        {"accumulate_grad_batches": 2, "limit_train_batches": 3},
        {"accumulate_grad_batches": 1, "module": Manual, "gradient_clip_val": None},
    ],
    ids=lambda options: ",".join(options),
)
@pytest.mark.ci_cases("accumulate_grad_batches,drop_last")
def test_lightning_runs_its_hooks_once_per_batch(options, caplog):
    options = {"module": Averaging, **options}

    def outcome(trainer):
        module = trainer.lightning_module
        return module.state_dict(), module.total, trainer.callbacks[0].rows

    def worker(world):
        strategy = test_lightning.ShoalStrategy(**split(world, options["accumulate_grad_batches"]))
        return test_lightning.fit(strategy, **options)

    expected = outcome(test_lightning.fit(batch_size=8, **options))
    for trainer in survivors(4, worker, SCRIPT):
        assert_close(outcome(trainer), expected)
    assert list_warnings(caplog) == []


def test_a_constant_batch_warns_about_a_lightning_hook(caplog):
    strategy = test_lightning.ShoalStrategy(batch_policy="constant:8")
    test_lightning.fit(strategy, module=Averaging, accumulate_grad_batches=1, max_epochs=1)
    (warning,) = list_warnings(caplog)
    assert f"runs Averaging.on_train_batch_end at {__file__}:" in warning
    assert "split:8" in warning


def test_a_constant_batch_warns_about_a_trainer_callback(caplog):
    class Counting(test_transformers.TrainerCallback):
        def on_substep_end(self, *_, **__):
            pass

    trainer = test_transformers.build({"batch_policy": "constant:16"}, num_train_epochs=1)
    trainer.add_callback(Counting())
    trainer.train()
    (warning,) = list_warnings(caplog)
    assert f"Counting.on_substep_end at {__file__}:" in warning


def test_a_constant_batch_does_not_warn_about_llama_factorys_check_for_an_abort(caplog):
    class LogCallback(test_transformers.TrainerCallback):
        __module__ = "llamafactory.train.callbacks"

        def on_substep_end(self, *_, **__):
            pass

    trainer = test_transformers.build({"batch_policy": "constant:16"}, num_train_epochs=1)
    trainer.add_callback(LogCallback())
    trainer.train()
    assert list_warnings(caplog) == []


def test_a_constant_batch_warns_about_accelerates_registered_objects(caplog):
    accelerator, model, optimizer, loader, *_ = test_accelerate.prepare(
        {"batch_policy": "constant:8"}
    )
    accelerator.register_for_checkpointing(nn.Linear(1, 1))
    for _ in accelerator.epochs(1):
        for x, y in loader:
            accelerator.backward(nn.functional.mse_loss(model(x), y))
            optimizer.step()
    accelerator.end_training()
    (warning,) = list_warnings(caplog)
    assert f"runs the loop's body at {__file__}:" in warning
