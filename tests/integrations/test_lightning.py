"""ShoalStrategy gives the results of Lightning's single-device strategy."""

import copy
import csv
import gc
import os
import weakref
from collections import deque
from functools import partial

import lightning as L
import pytest
import torch
from lightning.pytorch import callbacks
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.utilities import rank_zero_only
from torch import nn
from torch.optim import lr_scheduler
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, Subset, TensorDataset
from torchmetrics import MaxMetric, MeanMetric

import shoal
from shoal.fleet.recovery import rollback
from shoal.integrations.lightning import ShoalStrategy
from shoal.testing.threads import ThreadScript
from tests.integrations import support
from tests.integrations.support import SCRIPTS, assert_close, survivors
from tests.printed import list_warnings

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:::lightning", "ignore:You're resuming from a checkpoint"),
]
DATA = TensorDataset(*torch.randn(2, 34, 3, generator=torch.Generator().manual_seed(0)))


@pytest.fixture(autouse=True)
def isolate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(rank_zero_only, "rank", 0)


class Stream(IterableDataset):
    def __iter__(self):
        return (DATA[i] for i in range(32))


class SizedStream(Stream):
    def __len__(self):
        return 32


class Regression(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.mean = nn.Parameter(torch.eye(3)), MeanMetric()

    def training_step(self, batch):
        loss = nn.functional.mse_loss(batch[0] @ self.weight, batch[1])
        self.mean.update(loss)
        self.log_dict({"loss": loss, "mean": self.mean}, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch):
        self.log("val", nn.functional.mse_loss(batch[0] @ self.weight, batch[1]))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)
        plateau = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.7, patience=0, threshold=0.9)
        return [optimizer], [
            {"scheduler": lr_scheduler.ExponentialLR(optimizer, 0.95), "interval": "step"},
            {"scheduler": lr_scheduler.MultiStepLR(optimizer, [2], 0.5)},
            {"scheduler": plateau, "monitor": "loss"},
        ]


class Scheduled(Regression):
    def configure_optimizers(self):
        self.total = total = self.trainer.estimated_stepping_batches
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)
        scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / (total + 1))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Skipping(Regression):
    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch)
        return loss if batch_idx % 3 else None


class OwnBackward(Regression):
    def backward(self, loss):
        (loss / 2).backward()
        if not self.trainer.fit_loop._should_accumulate():
            self.weight.grad.tril_()

    def optimizer_zero_grad(self, epoch, batch_idx, optimizer):
        optimizer.zero_grad(set_to_none=False)


class TwoLoaders(Regression):
    def train_dataloader(self):
        return [DataLoader(DATA.tensors[0], 4), DataLoader(DATA.tensors[1], 4)]


class EndingEarly(Regression):
    def on_train_batch_start(self, batch, batch_idx):
        return -1 if batch_idx == 2 * self.current_epoch + 2 else None


class Iterating(Regression):
    def training_step(self, dataloader_iter):
        loss = nn.functional.mse_loss(
            (batch := next(dataloader_iter)[0])[0] @ self.weight, batch[1]
        )
        self.log("loss", loss, on_step=False, on_epoch=True, batch_size=len(batch[0]))
        return loss


class MissingBatches(Regression):
    def train_dataloader(self):
        def collate(indices):
            return None if indices[0] in (4, 20) else DATA[indices]

        return DataLoader(range(34), 4, collate_fn=collate)


class History(L.Callback):
    def __init__(self):
        self.rows = []

    def on_train_epoch_start(self, trainer, module):
        self.rows.append([trainer.current_epoch, trainer.global_step])

    on_train_epoch_end = on_train_epoch_start

    def on_validation_end(self, trainer, module):
        if not trainer.sanity_checking:
            self.rows.append([trainer.global_step, trainer.callback_metrics["val"].item()])

    def state_dict(self):
        return {"rows": self.rows}

    def load_state_dict(self, state):
        self.rows = state["rows"]


def fit(
    strategy="auto",
    *,
    patience=99,
    extra=(),
    data=DATA,
    drop_last=False,
    ckpt_path=None,
    module=Regression,
    batch_size=4,
    val_batch=20,
    datamodule=None,
    **options,
):
    stopping = [callbacks.EarlyStopping("val", min_delta=9, patience=patience)] if patience else []
    defaults = {"max_epochs": 3, "accumulate_grad_batches": 2, "gradient_clip_val": 1.0}
    quiet = dict.fromkeys(
        ["logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"], False
    )
    trainer = L.Trainer(
        accelerator="cpu",
        strategy=strategy,
        callbacks=[History(), *stopping, *extra],
        **defaults | quiet | options,
    )
    loaders = (
        data and DataLoader(data, batch_size, drop_last=drop_last),
        DataLoader(DATA, val_batch),
    )
    trainer.fit(module(), *[datamodule] if datamodule else loaders, ckpt_path=ckpt_path)
    return trainer


# With several starting workers, a loader is otherwise shuffled as under DDP.
fit_in_order = partial(fit, use_distributed_sampler=False)


def outcome(trainer):
    return {
        "weight": trainer.lightning_module.weight,
        "counts": [trainer.global_step, trainer.current_epoch],
        "history": trainer.callbacks[0].rows,
        "lr": trainer.optimizers[0].param_groups[0]["lr"],
        "metrics": trainer.callback_metrics,
    }


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"accumulate_grad_batches": 1, "val_check_interval": 0.5},
        {"max_epochs": -1, "max_steps": 7},
        {"patience": 1},
        {"patience": 2, "val_check_interval": 4},
        {"limit_train_batches": 4},
        {"precision": "bf16-mixed"},
        {"data": Stream()},
        {"data": SizedStream(), "patience": 2},
        {"limit_train_batches": 0.4},
        {"limit_train_batches": 3, "val_check_interval": 1.0},
        {"overfit_batches": 2},
        {"reload_dataloaders_every_n_epochs": 1},
        {"module": Skipping},
        {"module": OwnBackward, "gradient_clip_val": None},
        {"module": TwoLoaders, "data": None},
        {"module": EndingEarly, "patience": 0},
        {"module": Iterating, "accumulate_grad_batches": 1},
        {"module": MissingBatches, "data": None},
        {"module": MissingBatches, "data": None, "accumulate_grad_batches": 1, "max_steps": 10},
    ],
    ids=lambda options: ",".join(options),
)
def test_alone(options):
    assert_close(outcome(fit(ShoalStrategy(), **options)), outcome(fit(**options)))


def test_one_worker_under_leader():
    assert_close(
        outcome(fit(ShoalStrategy(sync=shoal.sync.Leader(sync_every=64, pull=0.1)))), outcome(fit())
    )


@pytest.mark.parametrize("script", ["idle", "one-sided failures"])
@pytest.mark.release_check
def test_all_workers_match_through_early_stopping(script):
    train = partial(fit, max_epochs=5, val_check_interval=4, patience=6)
    strategy = partial(ShoalStrategy, batch_policy="constant:8")
    expected = outcome(train())
    for trainer in survivors(3, lambda world: train(strategy(world=world)), SCRIPTS[script]):
        assert_close(outcome(trainer), expected)


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.release_check
def test_schedulers_follow_the_data_as_the_fleet_grows(drop_last):
    train = partial(fit, accumulate_grad_batches=1, drop_last=drop_last)
    expected, script = outcome(train()), ThreadScript(joins={2: 1})
    for trainer in survivors(3, lambda w: train(ShoalStrategy(world=w)), script):
        assert trainer.global_step == trainer.strategy.fleet.step_count < expected["counts"][0]
        assert len(outcome(trainer)["history"]) == len(expected["history"])
        assert outcome(trainer)["lr"] == pytest.approx(expected["lr"])


def test_a_callback_that_changes_the_accumulation_is_refused():
    def change(trainer, *_):
        trainer.accumulate_grad_batches = 3

    with pytest.raises(shoal.UsageError, match="a change of accumulate_grad_batches"):
        fit(ShoalStrategy(), extra=[callbacks.LambdaCallback(on_train_batch_start=change)])


def test_a_stop_that_waits_for_min_epochs_survives_a_resume():
    def ask_to_stop(trainer, *_):
        trainer.should_stop |= trainer.global_step == 2

    def crash(trainer, *_):
        if trainer.global_step == 4:
            trainer.strategy.fleet.checkpoint()
            raise InterruptedError

    train = partial(fit, patience=0, min_epochs=2, max_epochs=4)
    asking = callbacks.LambdaCallback(on_train_batch_end=ask_to_stop)
    crashing = callbacks.LambdaCallback(on_train_batch_start=crash)
    with pytest.raises(InterruptedError):
        train(ShoalStrategy(run_dir="run"), extra=[asking, crashing])
    resumed = train(ShoalStrategy(run_dir="run", resume=True), extra=[asking])
    assert resumed.global_step == train(extra=[asking]).global_step == 10


@pytest.mark.parametrize(("step", "ckpt_path"), [(5, None), (7, "own.ckpt")])
@pytest.mark.release_check
def test_resume(step, ckpt_path):
    def crash(trainer, *_):
        if trainer.global_step == step:
            trainer.strategy.fleet.checkpoint()
            trainer.save_checkpoint("own.ckpt")
            raise InterruptedError

    with pytest.raises(InterruptedError):
        fit(
            ShoalStrategy(run_dir="run"),
            extra=[callbacks.LambdaCallback(on_train_batch_start=crash)],
        )
    resumed = fit(ShoalStrategy(run_dir="run", resume=True), ckpt_path=ckpt_path)
    assert_close(outcome(resumed), outcome(fit()))
    (scores,) = resumed.validate(resumed.lightning_module, DataLoader(DATA, 20), verbose=False)
    assert_close(scores["val"], outcome(fit())["metrics"]["val"].item())


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("when", [{"every_n_epochs": 1}, {"every_n_train_steps": 7}])
@pytest.mark.ci_cases("when0-1", "when1-1")
def test_a_checkpoint_written_without_shoal_resumes(when, workers):
    saver = callbacks.ModelCheckpoint("plain", "{step}", save_top_k=-1, **when)
    train = partial(fit, module=Scheduled)
    expected = outcome(train(extra=[saver], enable_checkpointing=True))
    path = f"plain/step={when.get('every_n_train_steps', 5)}.ckpt"

    def worker(world):
        return train(ShoalStrategy(world=world, batch_policy="constant:8"), ckpt_path=path)

    for trainer in survivors(workers, worker, ThreadScript()):
        for key in ("weight", "counts", "lr"):
            assert_close(outcome(trainer)[key], expected[key])


class Remembering(Scheduled):
    """Its loss depends on what only ``on_save_checkpoint`` saves."""

    def __init__(self):
        super().__init__()
        self.norms, self.calls = deque([1.0], maxlen=2), []

    def training_step(self, batch):
        return super().training_step(batch) / sum(self.norms)

    def on_train_batch_end(self, *_):
        if not self.trainer.fit_loop._should_accumulate():
            self.norms.append(self.weight.norm().item())

    def on_save_checkpoint(self, checkpoint):
        if self.trainer.is_global_zero:
            checkpoint["norms"] = self.norms

    def on_load_checkpoint(self, checkpoint):
        self.calls.append(["module", *sorted(checkpoint)])
        self.norms = checkpoint.pop("norms")


class Average(L.Callback):
    """Creates its state in ``on_fit_start``, and has tensors in it that belong to a graph."""

    loaded = None

    def on_fit_start(self, trainer, module):
        module.calls.append("on_fit_start")
        if isinstance(trainer.strategy, ShoalStrategy):
            trainer.strategy.fleet.ignore_state("model.calls", "extra[0].loaded")
        self.average = module.weight.clone() if self.loaded is None else self.loaded

    def on_train_epoch_end(self, trainer, module):
        self.average = (self.average + module.weight) / 2

    def on_load_checkpoint(self, trainer, module, checkpoint):
        self.calls = module.calls
        self.calls.append("on_load_checkpoint")

    def state_dict(self):
        return {"average": self.average}

    def load_state_dict(self, state):
        self.calls.append("load_state_dict")
        self.average = self.loaded = state["average"]


class LateCounter(L.Callback):
    """Lightning itself cannot resume it, since it loads before ``on_fit_start``."""

    def on_fit_start(self, trainer, module):
        self.count = torch.zeros(())

    def on_train_epoch_start(self, trainer, module):
        self.count += 1

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count.copy_(state["count"])


def stop_at(step):
    def stop(trainer, *_):
        if trainer.global_step == step:
            trainer.strategy.fleet.stop()

    return callbacks.LambdaCallback(on_train_batch_end=stop)


def resume_and_join(train, step=7):
    """Return the trainers of a resumed run, and of a run that has lost rank 0 and gained a worker."""
    train(ShoalStrategy(run_dir="run"), stop_at(step))
    resumed = train(ShoalStrategy(run_dir="run", resume=True))
    strategy = partial(ShoalStrategy, batch_policy="constant:8")
    script = ThreadScript(kills={0: 3}, joins={2: step + 4})
    return [resumed, *survivors(3, lambda world: train(strategy(world=world)), script)]


def test_a_training_metric_that_lacks_a_lost_workers_samples_is_noted(caveats):
    class Computing(Scheduled):
        def training_step(self, batch):
            loss = nn.functional.mse_loss(batch[0] @ self.weight, batch[1])
            self.mean.update(loss.detach())
            return loss

        def on_train_epoch_end(self):
            self.mean.compute()
            self.mean.reset()

    def train(strategy, *extra):
        return fit(strategy, module=Computing, extra=extra, patience=0)

    train(ShoalStrategy(run_dir="run"), stop_at(7))
    assert "the metric 'mean'" not in caveats.getvalue()
    train(ShoalStrategy(run_dir="run", resume=True))
    assert "the metric 'mean'" in caveats.getvalue()


def test_what_the_save_hooks_omit_is_reported(caplog):
    class Forgetting(Remembering):
        def __init__(self):
            super().__init__()
            self.center = torch.zeros(2)

        def on_train_epoch_end(self):
            self.center += 0.25

    fit(ShoalStrategy(run_dir="run"), module=Forgetting, patience=0)
    (message,) = [text for text in list_warnings(caplog) if "Training changes" in text]
    assert message.startswith("Training changes model.center, which")


@pytest.mark.release_check
def test_what_survives_lightnings_resume_survives_a_resume_and_a_join(caveats, caplog):
    def train(strategy, *extra, **options):
        own = [Average(), callbacks.WeightAveraging(), *extra]
        return fit(strategy, module=Remembering, extra=own, patience=0, **options)

    def state(trainer):
        return trainer.lightning_module.weight, trainer.callbacks[1].average

    saver = callbacks.ModelCheckpoint("plain", "{epoch}", save_top_k=-1)
    train("auto", saver, enable_checkpointing=True)
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "1")
        expected = train("auto", ckpt_path="plain/epoch=0.ckpt")
    resumed, survivor, joiner = resume_and_join(train)
    for trainer in (resumed, survivor, joiner):
        assert_close(state(trainer), state(expected))
    for trainer in (resumed, joiner):
        assert trainer.lightning_module.calls[:4] == expected.lightning_module.calls
    assert not list_warnings(caplog)
    assert (
        "self.log(on_epoch=True)" in caveats.getvalue()
        and "site-packages" not in caveats.getvalue()
    )


@pytest.mark.release_check
def test_a_callback_may_load_into_what_its_start_hook_creates():
    def train(strategy, *extra):
        return fit(strategy, extra=[LateCounter(), *extra], patience=0)

    assert [trainer.callbacks[1].count for trainer in resume_and_join(train)] == [3] * 3


@pytest.mark.release_check
@pytest.mark.parametrize("hook", ["on_fit_start", "on_train_start", "on_train_epoch_start"])
def test_a_start_hook_changes_the_weights_once(hook):
    def halve(trainer, module):
        module.weight.data /= 2
        for state in trainer.optimizers[0].state.values():
            state["momentum_buffer"] /= 2

    class Halving(Regression):
        def __init__(self):
            super().__init__()
            self.register_buffer("scale", torch.ones(()), persistent=False)

        def on_fit_start(self):
            self.scale.fill_(2)  # No checkpoint has it.

        def training_step(self, batch):
            return super().training_step([batch[0] * self.scale, batch[1]])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)

    def train(strategy, *extra):
        halving = callbacks.LambdaCallback(**{hook: halve})
        return fit(strategy, module=Halving, extra=[halving, *extra], patience=0)

    expected = train("auto").lightning_module.weight
    for trainer in resume_and_join(train):
        assert_close(trainer.lightning_module.weight, expected)


@pytest.mark.release_check
def test_a_start_hook_that_raises_leaves_no_copy_of_the_model(monkeypatch):
    trainers, copies, stage = [], [], rollback.stage

    def watch(*args, **kwargs):
        state = stage(*args, **kwargs)
        copies.extend(weakref.ref(leaf) for leaf in tree_leaves(state) if torch.is_tensor(leaf))
        return state

    def fail(trainer, module):
        trainers.append(trainer)  # The script may go on to use it.
        raise KeyError("in the hook")

    fit(ShoalStrategy(run_dir="run"), extra=[stop_at(3)], patience=0)
    monkeypatch.setattr(rollback, "stage", watch)
    failing = callbacks.LambdaCallback(on_train_start=fail)
    with pytest.raises(KeyError, match="in the hook"):
        fit(ShoalStrategy(run_dir="run", resume=True), extra=[failing], patience=0)
    gc.collect()
    assert copies and not any(reference() is not None for reference in copies)


@pytest.mark.release_check
@pytest.mark.parametrize("hook", ["on_fit_start", "on_train_start"])
def test_a_layer_that_a_start_hook_freezes_stays_frozen(hook):
    class Shifted(Regression):
        def __init__(self):
            super().__init__()
            self.shift = nn.Parameter(torch.zeros(()))

        def training_step(self, batch):
            return super().training_step([batch[0] + self.shift, batch[1]])

    def train(strategy, *extra):
        freeze = {hook: lambda trainer, module: module.shift.requires_grad_(False)}
        extra = [callbacks.LambdaCallback(**freeze), *extra]
        return fit(strategy, module=Shifted, extra=extra, patience=0)

    expected = train("auto").lightning_module.weight
    for trainer in resume_and_join(train):
        assert trainer.lightning_module.shift == 0
        assert_close(trainer.lightning_module.weight, expected)


@pytest.mark.release_check
@pytest.mark.parametrize("hook", ["on_fit_start", "on_train_start"])
def test_a_start_hook_may_compile_a_part_of_the_module(hook):
    class Layered(Regression):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(3, 3)
            nn.init.eye_(self.layer.weight)
            nn.init.zeros_(self.layer.bias)

        def training_step(self, batch):
            return super().training_step([self.layer(batch[0]), batch[1]])

    def compile_layer(trainer, module):
        module.layer = torch.compile(module.layer, backend="eager")

    def train(strategy, *extra):
        extra = [callbacks.LambdaCallback(**{hook: compile_layer}), *extra]
        return fit(strategy, module=Layered, extra=extra, patience=0)

    expected = train("auto").lightning_module.state_dict()
    for trainer in resume_and_join(train):
        assert_close(trainer.lightning_module.state_dict(), expected)


@pytest.mark.release_check
def test_fine_tuning_continues():
    class Unfreezing(callbacks.BaseFinetuning):
        def freeze_before_training(self, module):
            self.freeze(module.head)

        def finetune_function(self, module, epoch, optimizer):
            if epoch == 1:
                self.unfreeze_and_add_param_group(module.head, optimizer, lr=0.05)

    class Headed(Regression):
        def __init__(self):
            super().__init__()
            self.head = nn.Linear(3, 3, bias=False)
            nn.init.eye_(self.head.weight)

        def training_step(self, batch):
            return super().training_step([self.head(batch[0]), batch[1]])

        def configure_optimizers(self):
            optimizer = torch.optim.SGD([self.weight], lr=0.1, momentum=0.5)
            scheduler = lr_scheduler.ExponentialLR(optimizer, 0.9)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def train(strategy, *extra):
        return fit(strategy, module=Headed, extra=[Unfreezing(), *extra], patience=0)

    expected = train("auto").lightning_module.state_dict()
    for trainer in resume_and_join(train):
        assert_close(trainer.lightning_module.state_dict(), expected)


@pytest.mark.parametrize("every", [0, 2])
@pytest.mark.ci_cases("2")
def test_the_loaders_are_those_that_the_run_has_made(every):
    class Data(L.LightningDataModule):
        def __init__(self, offset):
            super().__init__()
            self.offset = offset

        def train_dataloader(self):
            self.offset += every
            size = 32 - 4 * self.trainer.current_epoch
            return DataLoader(TensorDataset(DATA[:size][0] + self.offset / 9, DATA[:size][1]), 4)

        def val_dataloader(self):
            return DataLoader(TensorDataset(*DATA[self.trainer.current_epoch :]), 40)

        def state_dict(self):
            return {"offset": self.offset}

        def load_state_dict(self, state):
            self.offset = state["offset"]

    def train(strategy, *extra):
        is_new = not getattr(strategy, "_options", {}).get("resume")
        options = {"max_epochs": 5, "reload_dataloaders_every_n_epochs": every, "patience": 0}
        return fit(strategy, extra=extra, datamodule=Data(1 if is_new else 5), **options)

    expected = outcome(train("auto"))
    for trainer in resume_and_join(train, step=13):
        for key in ("weight", "counts", "history"):
            assert_close(outcome(trainer)[key], expected[key])


def test_a_module_in_the_style_of_the_hydra_template(monkeypatch, caplog):
    """It divides its batch by the workers, and keeps its loss and its best score in metrics."""

    class Template(Scheduled):
        def __init__(self):
            super().__init__()
            self.val_loss, self.worst = MeanMetric(), MaxMetric()

        def train_dataloader(self):
            data, size = TensorDataset(*DATA[:32]), self.trainer.world_size
            return DataLoader(data, 8 // size, sampler=DistributedSampler(data, size, 0, False))

        def on_train_start(self):
            self.worst.reset()

        def training_step(self, batch):
            loss = nn.functional.mse_loss(batch[0] @ self.weight, batch[1])
            self.mean(loss)
            self.log("loss", self.mean, on_step=False, on_epoch=True)
            return loss if self.global_step != 1 else None

        def validation_step(self, batch):
            self.val_loss(nn.functional.mse_loss(batch[0] @ self.weight, batch[1]))
            self.log("val", self.val_loss)

        def on_validation_epoch_end(self):
            self.worst(self.val_loss.compute())
            self.log("worst", self.worst.compute(), sync_dist=True)

    def train(strategy, *extra):
        return fit(strategy, module=Template, data=None, extra=extra, patience=0)

    def worker(world, *extra, **options):
        return train(ShoalStrategy(world=world, run_dir="run", **options), *extra)

    expected = outcome(train("auto"))
    support.plan_for(2, monkeypatch)
    survivors(2, lambda world: worker(world, stop_at(4)), ThreadScript())
    for trainer in survivors(2, partial(worker, resume=True), ThreadScript()):
        assert trainer.world_size == 2
        assert_close(outcome(trainer), expected)
    assert not list_warnings(caplog)


def test_checkpoints_add_no_attribute_to_a_data_module(tmp_path):
    """It would be reported as a variable that training changes."""

    class Data(L.LightningDataModule):
        def train_dataloader(self):
            return DataLoader(DATA, 4)

        val_dataloader = train_dataloader

    data, seen = Data(), []
    note = callbacks.LambdaCallback(on_train_batch_end=lambda *_: seen.append({*vars(data)}))
    saving = {"enable_checkpointing": True, "default_root_dir": tmp_path}
    strategy = ShoalStrategy(run_dir=tmp_path / "run")  # Only a run that can resume watches.
    fit(strategy, module=Scheduled, datamodule=data, patience=0, extra=[note], **saving)
    assert seen[0] == seen[-1]


def test_loaders_that_the_script_shards_cover_all_of_the_data(monkeypatch, caplog):
    class Sharding(L.LightningDataModule):
        def train_dataloader(self):
            size = self.trainer.world_size
            return DataLoader(Subset(DATA, range(self.trainer.global_rank, 32, size)), 8 // size)

        val_dataloader = train_dataloader

    def train(strategy):
        trainer = fit_in_order(strategy, module=Scheduled, datamodule=Sharding(), patience=0)
        return outcome(trainer), trainer.validate(trainer.model, Sharding(), verbose=False)

    expected = train("auto")
    support.plan_for(2, monkeypatch)
    for result in survivors(2, lambda world: train(ShoalStrategy(world=world)), ThreadScript()):
        assert_close(result, expected)
    assert not list_warnings(caplog)


def test_the_scripts_broadcast_returns_the_value_of_its_source():
    class Deciding(Scheduled):
        def on_validation_epoch_end(self):
            self.trainer.strategy.barrier()
            self.source = self.trainer.strategy.broadcast(self.global_rank, src=1)

    def worker(world):
        options = {"max_epochs": 1, "num_sanity_val_steps": 0}
        return fit(ShoalStrategy(world=world), module=Deciding, **options).model.source

    assert survivors(2, worker, ThreadScript()) == [1, 1]


def test_lightnings_own_collectives_stay_local_through_a_subclass():
    class Overriding(ShoalStrategy):
        def barrier(self, name=None):
            super().barrier(name)

        def broadcast(self, obj, src=0):
            return super().broadcast(obj, src)

    class Asking(Scheduled):
        def on_train_epoch_end(self):
            if self.global_rank == 0:
                assert self.trainer.log_dir  # Lightning broadcasts it.
            self.source = self.trainer.strategy.broadcast(self.global_rank, src=1)

    def worker(world):
        return fit(Overriding(world=world), module=Asking, max_epochs=1).model.source

    assert survivors(2, worker, ThreadScript()) == [1, 1]


def test_a_shard_that_setup_may_have_taken_warns(monkeypatch, caplog):
    class Sharding(Scheduled):
        def setup(self, stage):
            self.indices = range(self.global_rank, 32, self.trainer.world_size)

    support.plan_for(2, monkeypatch)
    fit(ShoalStrategy(), module=Sharding, max_epochs=1)
    assert "setup() reads trainer.global_rank" in caplog.text


@pytest.mark.release_check
def test_optimizer_zero_grad_may_keep_zeros():
    class Keeping(Scheduled):
        def __init__(self):
            super().__init__()
            self.rare = nn.Parameter(torch.zeros(()))

        def training_step(self, batch):
            return super().training_step(batch) - (self.rare if self.global_step % 5 == 1 else 0)

        def optimizer_zero_grad(self, epoch, batch_idx, optimizer):
            optimizer.zero_grad(set_to_none=False)

    def train(strategy, *extra):
        return fit(strategy, module=Keeping, extra=extra, patience=0)

    expected = train("auto").lightning_module.rare
    for trainer in resume_and_join(train):
        assert_close(trainer.lightning_module.rare, expected)


def test_a_validation_that_an_exception_ended_is_repeated(caplog):
    def crash(trainer, *_):
        if trainer.global_step == 2:
            trainer.save_checkpoint("own.ckpt")
            raise InterruptedError

    train = partial(fit, val_check_interval=4, patience=0)
    with pytest.raises(InterruptedError):
        train(extra=[callbacks.LambdaCallback(on_validation_batch_start=crash)])
    resumed = train(ShoalStrategy(), ckpt_path="own.ckpt")
    assert "skips the 4 batches" in caplog.text
    assert_close(outcome(resumed)["history"], outcome(train())["history"])


def test_a_stateful_loader_continues_after_max_steps():
    class Module(Scheduled):
        def train_dataloader(self):
            return Loader()

    class Loader:
        def state_dict(self):
            return {"is_saved": True}

        def load_state_dict(self, state):
            pass

        def __iter__(self):
            return iter(DataLoader(DATA, 4))

        def __len__(self):
            return 9

    train = partial(fit, module=Module, data=None, patience=0, accumulate_grad_batches=1)
    train(max_steps=2).save_checkpoint("own.ckpt")
    seen = []
    record = callbacks.LambdaCallback(on_train_batch_start=lambda *args: seen.append(args[2][0]))
    train(ShoalStrategy(), max_steps=4, ckpt_path="own.ckpt", extra=[record])
    assert_close(torch.cat(seen), DATA[8:16][0])
    Module.train_dataloader = lambda _: [Loader(), DataLoader(DATA, 4)]
    with pytest.raises(shoal.UsageError, match="only some have a state"):
        train(ShoalStrategy(), max_steps=4, ckpt_path="own.ckpt")


class Positioned(Regression):
    """Its validation score shows the batch that it follows."""

    position = 0.0

    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.position = float(batch_idx)

    def validation_step(self, batch):
        self.log("val", self.position)


@pytest.mark.parametrize(
    "options",
    [
        {"val_check_interval": 3, "module": Positioned},
        {"val_check_interval": 1, "accumulate_grad_batches": 4},
        {"val_check_interval": 0.4},
        {"val_check_interval": 5, "check_val_every_n_epoch": None},
        {"val_check_interval": 3, "check_val_every_n_epoch": 2},
        {"val_check_interval": 3, "patience": 2, "accumulate_grad_batches": 4},
        {"val_check_interval": 1, "accumulate_grad_batches": 3, "data": Stream()},
        {"val_check_interval": 2, "accumulate_grad_batches": 3, "limit_train_batches": 5},
    ],
    ids=lambda options: ",".join(options),
)
def test_a_validation_inside_an_accumulation_precedes_the_update(options):
    assert_close(outcome(fit(ShoalStrategy(), **options)), outcome(fit(**options)))


def test_a_validation_inside_an_accumulation_under_leader():
    train = partial(fit, val_check_interval=3, patience=3)
    assert_close(
        outcome(train(ShoalStrategy(sync=shoal.sync.Leader(sync_every=64, pull=0.1)))),
        outcome(train()),
    )


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.ci_cases("kill and join")
def test_all_workers_validate_and_stop_inside_an_accumulation(script):
    train = partial(fit, max_epochs=5, val_check_interval=3, patience=9)
    strategy = partial(ShoalStrategy, batch_policy="constant:8")
    expected = outcome(train())
    for trainer in survivors(3, lambda world: train(strategy(world=world)), SCRIPTS[script]):
        for key in ("weight", "counts", "lr", "history"):
            assert_close(outcome(trainer)[key], expected[key])


def test_two_workers_validate_inside_an_accumulation_as_under_ddp(monkeypatch):
    train = partial(
        fit_in_order, module=Scheduled, data=TensorDataset(*DATA[:32]), val_check_interval=3
    )
    expected = outcome(train(batch_size=8))
    support.plan_for(2, monkeypatch)
    for trainer in survivors(2, lambda w: train(ShoalStrategy(world=w)), ThreadScript()):
        assert_close(outcome(trainer), expected)


@pytest.mark.parametrize(("samples", "fraction"), [(28, 0.5), (28, 1.0), (32, 0.4)])
@pytest.mark.release_check
def test_a_fraction_of_an_epoch_is_rounded_as_under_ddp(samples, fraction, monkeypatch):
    data = TensorDataset(*DATA[:samples])
    train = partial(fit_in_order, data=data, val_check_interval=fraction, accumulate_grad_batches=1)
    expected = outcome(train(batch_size=8))["history"]
    support.plan_for(2, monkeypatch)
    for trainer in survivors(2, lambda w: train(ShoalStrategy(world=w)), ThreadScript()):
        assert_close(outcome(trainer)["history"], expected)


@pytest.mark.release_check
def test_a_checkpoint_from_inside_an_accumulation_resumes():
    saver = callbacks.ModelCheckpoint("own", "{step}", save_top_k=-1)
    train = partial(fit, module=Scheduled, val_check_interval=3)
    train(ShoalStrategy(), extra=[saver], enable_checkpointing=True)
    resumed, expected = (
        outcome(train(ShoalStrategy(), ckpt_path="own/step=6.ckpt")),
        outcome(train()),
    )
    for key in ("weight", "counts", "lr"):
        assert_close(resumed[key], expected[key])


class Ordered(Scheduled):
    def __init__(self, sampler=None):
        super().__init__()
        self.sampler = sampler

    def train_dataloader(self):
        return DataLoader(DATA, 4, shuffle=self.sampler is None, sampler=self.sampler)


def test_one_process_shuffles_with_ddps_seed(monkeypatch):
    monkeypatch.setenv("PL_GLOBAL_SEED", "7")
    expected = fit(module=partial(Ordered, DistributedSampler(DATA, 1, 0, seed=7)), data=None)
    assert_close(outcome(fit(ShoalStrategy(), module=Ordered, data=None)), outcome(expected))


def test_a_checkpoint_of_0_6_continues_in_shoals_order():
    saver = callbacks.ModelCheckpoint("own", "{step}", save_top_k=-1, every_n_train_steps=2)
    torch.manual_seed(0)
    module = partial(Ordered, support.FleetOrder(DATA, 0))
    expected = fit(module=module, data=None, extra=[saver], enable_checkpointing=True)
    torch.save(torch.load("own/step=2.ckpt") | {"shoal": {"workers": 1, "batches": 4}}, "old.ckpt")
    resumed = fit(ShoalStrategy(), module=Ordered, data=None, ckpt_path="old.ckpt")
    assert_close(outcome(resumed)["weight"], outcome(expected)["weight"])


@pytest.mark.filterwarnings("ignore:.*LeafSpec")  # torch warns when it copies the loaders' layout.
def test_callbacks_can_be_copied_during_a_fit():
    class Copier(L.Callback):
        def on_train_epoch_end(self, trainer, module):
            self.trainer = trainer
            self.twin = copy.deepcopy(self)

    fit(ShoalStrategy(), extra=[copier := Copier()], max_epochs=1)
    assert copier.twin.trainer.global_step == 5


@pytest.mark.release_check
def test_schedules_are_planned_as_under_ddp(monkeypatch):
    train = partial(fit_in_order, module=Scheduled, data=TensorDataset(*DATA[:32]))
    expected = outcome(train(accumulate_grad_batches=4))
    support.plan_for(2, monkeypatch)
    for trainer in survivors(2, lambda w: train(ShoalStrategy(world=w)), ThreadScript()):
        assert trainer.global_step == trainer.lightning_module.total
        assert_close(outcome(trainer), expected)


def test_a_run_keeps_its_plan_when_it_resumes_on_more_workers(monkeypatch):
    def crash(trainer, _):
        if trainer.current_epoch == 1:
            trainer.strategy.fleet.checkpoint()
            raise InterruptedError

    train = partial(fit, module=Scheduled)
    with pytest.raises(InterruptedError):
        train(
            ShoalStrategy(run_dir="run"),
            extra=[callbacks.LambdaCallback(on_train_epoch_start=crash)],
        )
    support.plan_for(2, monkeypatch)
    strategy = partial(ShoalStrategy, run_dir="run", resume=True)
    for trainer in survivors(2, lambda w: train(strategy(world=w)), ThreadScript()):
        assert outcome(trainer)["lr"] == pytest.approx(0.1 / 16)


def test_a_second_fit_continues():
    trainers = fit(ShoalStrategy(), max_epochs=1), fit(max_epochs=1)
    for trainer in trainers:
        trainer.fit_loop.max_epochs = 3
        trainer.fit(trainer.lightning_module, DataLoader(DATA, 4), DataLoader(DATA, 20))
    assert_close(*map(outcome, trainers))


class Counting(Regression):
    def __init__(self):
        super().__init__()
        self.validated, self.val_mean, self.own_mean = [], MeanMetric(), MeanMetric()

    def validation_step(self, batch, index, dataloader_idx=0):
        super().validation_step(batch)
        if not self.trainer.sanity_checking:
            self.validated.append(index)
        self.val_mean.update(batch[0] @ self.weight)
        self.log("val_mean", self.val_mean)
        self.log("most", batch[0].max(), reduce_fx="max", sync_dist=True)


@pytest.mark.parametrize("interval", [1.0, 0.5])
@pytest.mark.release_check
def test_the_workers_divide_the_validation(interval):
    train = partial(fit, module=Counting, val_batch=4, val_check_interval=interval, max_epochs=1)
    strategy = partial(ShoalStrategy, batch_policy="constant:8")
    expected = train()
    trainers = survivors(2, lambda w: train(strategy(world=w)), ThreadScript())
    first, second = (trainer.lightning_module.validated for trainer in trainers)
    assert second and sorted(first + second) == sorted(expected.lightning_module.validated)
    for trainer in trainers:
        assert_close(outcome(trainer), outcome(expected))


@pytest.mark.parametrize("split", [None, True])
@pytest.mark.ci_cases("True")
def test_a_module_that_keeps_its_outputs_sees_the_whole_set(split):
    class Keeping(Counting):
        def on_validation_epoch_end(self):
            self.log("batches", float(len(self.validated)), sync_dist=True, reduce_fx="sum")
            self.log("sum", self.all_gather(torch.tensor(self.validated).float()).sum())
            self.validated.clear()

    def worker(world):
        strategy = ShoalStrategy(world=world, split_validation=split)
        metrics = fit(strategy, module=Keeping, val_batch=4).callback_metrics
        return metrics["batches"], metrics["sum"]

    assert survivors(2, worker, ThreadScript()) == [(9, 36)] * 2


def test_reductions_in_training_are_global():
    class Reducing(Counting):
        seen = 0.0

        def training_step(self, batch):
            self.seen += len(batch[0])
            self.own_mean.update(batch[0])
            self.log("batch", float(len(batch[0])), sync_dist=True, reduce_fx="sum")
            return super().training_step(batch)

        def on_train_epoch_end(self):
            self.log("seen", self.seen, sync_dist=True, reduce_fx="sum")
            self.log("own", self.own_mean.compute())

    def worker(world):
        options = {"module": Reducing, "data": TensorDataset(*DATA[:32]), "max_epochs": 1}
        metrics = fit(ShoalStrategy(world=world), **options).callback_metrics
        return [metrics[name].item() for name in ("batch", "seen", "own")]

    assert_close(
        survivors(2, worker, ThreadScript()), [[8.0, 32.0, DATA[:32][0].mean().item()]] * 2
    )


def test_all_gather_carries_gradients():
    class Contrastive(Regression):
        def training_step(self, batch):
            rows = self.all_gather(batch[0] @ self.weight, sync_grads=True).view(-1, 3)
            self.log("loss", 0.0)
            return (rows @ rows.T).logsumexp(1).mean()

    train = partial(
        fit_in_order, module=Contrastive, data=TensorDataset(*DATA[:32]), accumulate_grad_batches=1
    )
    expected = train(batch_size=8)
    with pytest.MonkeyPatch.context() as monkeypatch:
        support.plan_for(2, monkeypatch)
        for trainer in survivors(2, lambda w: train(ShoalStrategy(world=w)), ThreadScript()):
            assert_close(outcome(trainer), outcome(expected))


@pytest.mark.parametrize("hook", ["on_validation_batch_start", "save"])
@pytest.mark.parametrize("step", [2, 5])
@pytest.mark.release_check
def test_the_best_checkpoint_survives_a_kill(hook, step):
    def run(world):
        class Dying(Regression):
            def die(self, *_):
                if world and world.number == 0 and self.global_step == step:
                    support.die(world, self.trainer.strategy.fleet)

            def validation_step(self, batch):
                super().validation_step(batch)
                self.log("distance", float(abs(self.global_step - step)))

        setattr(Dying, "on_save_checkpoint" if hook == "save" else hook, Dying.die)
        saver = callbacks.ModelCheckpoint(
            "shoal" if world else "plain", "best", "distance", save_on_train_epoch_end=False
        )
        strategy = ShoalStrategy(world=world, batch_policy="constant:8") if world else "auto"
        options = {"val_check_interval": 4 if step == 2 else 1.0, "enable_checkpointing": True}
        fit(strategy, module=Dying, extra=[saver], val_batch=4, **options)
        saved = torch.load(saver.best_model_path)
        return saved["state_dict"], saved["global_step"], len(os.listdir(saver.dirpath))

    expected = run(None)
    assert expected[1:] == (step, 1)
    for result in survivors(3, run, ThreadScript(kills={0: 999})):
        assert_close(result, expected)


def test_fp16_uses_the_fleets_loss_scale():
    def train(strategy):
        scaler = torch.amp.GradScaler("cpu")
        return fit(strategy, plugins=[MixedPrecision("16-mixed", "cpu", scaler)])

    trainer = train(ShoalStrategy())
    assert trainer.strategy.fleet.loss_scale > 1
    torch.testing.assert_close(
        outcome(trainer)["weight"], outcome(train("auto"))["weight"], atol=1e-2, rtol=0
    )


def test_fp16_saves_and_resumes_the_loss_scale_as_lightning_does(tmp_path):
    def train(strategy, name, ckpt_path=None, **settings):
        plugin = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", **settings))
        saving = callbacks.ModelCheckpoint(tmp_path / name, "{epoch}", save_top_k=-1)
        options = {"plugins": [plugin], "extra": [saving], "enable_checkpointing": True}
        trainer = fit(strategy, ckpt_path=ckpt_path, **options)
        trainer.save_checkpoint(tmp_path / name / "after.ckpt")
        paths = (tmp_path / name / f"{file}.ckpt" for file in ("epoch=2", "after"))
        return [torch.load(path, weights_only=False)["MixedPrecision"] for path in paths]

    settings = {"init_scale": 8.0, "growth_factor": 4.0, "growth_interval": 4}
    expected = train("auto", "plain", **settings)
    assert 8 < expected[0]["scale"] < 2**16
    assert train(ShoalStrategy(), "shoal", **settings) == expected
    assert train(ShoalStrategy(), "resumed", tmp_path / "plain/epoch=0.ckpt") == expected


def test_a_hook_loads_a_loss_scale():
    class Lowering(L.Callback):
        def on_train_epoch_start(self, trainer, module):
            plugin = trainer.precision_plugin
            plugin.load_state_dict(plugin.state_dict() | {"scale": 2.0})

    plugin = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))
    trainer = fit(ShoalStrategy(), plugins=[plugin], extra=[Lowering()], max_epochs=1)
    assert trainer.strategy.fleet.loss_scale == 2


def test_a_disabled_scaler_scales_nothing():
    plugin = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", enabled=False))
    assert fit(ShoalStrategy(), plugins=[plugin], max_epochs=1).strategy.fleet.loss_scale == 1


class Manual(Regression):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch))
        self.optimizers().step()
        self.lr_schedulers().step()

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        return [optimizer], [lr_scheduler.ExponentialLR(optimizer, 0.9)]


def test_manual_optimization():
    train = partial(fit, module=Manual, accumulate_grad_batches=1, gradient_clip_val=None)
    assert_close(outcome(train(ShoalStrategy())), outcome(train()))


class Adversarial(Manual):
    """Has two optimizers. The second accumulates over two batches."""

    def __init__(self):
        super().__init__()
        self.critic = nn.Parameter(torch.ones(3))

    def training_step(self, batch):
        first, second = self.optimizers()
        self.toggle_optimizer(first)
        first.zero_grad()
        self.manual_backward(((batch[0] @ self.weight - batch[1]) @ self.critic).square().mean())
        first.step()
        self.untoggle_optimizer(first)
        with second.toggle_model():
            self.manual_backward((batch[0] @ self.weight @ self.critic - 1).square().mean())
        if self.global_step % 3 == 2:
            second.step()
            second.zero_grad()
        self.lr_schedulers().step()

    def configure_optimizers(self):
        first = torch.optim.SGD([self.weight], lr=0.02, momentum=0.5)
        second = torch.optim.Adam([self.critic], lr=0.05)
        return [first, second], [lr_scheduler.ExponentialLR(first, 0.9)]


class Searching(Regression):
    def training_step(self, batch):
        return nn.functional.mse_loss(batch[0] @ self.weight, batch[1])

    def configure_optimizers(self):
        return torch.optim.LBFGS(self.parameters(), max_iter=2, line_search_fn="strong_wolfe")


fit_manually = partial(
    fit, data=TensorDataset(*DATA[:24]), accumulate_grad_batches=1, gradient_clip_val=None
)


@pytest.mark.parametrize(
    ("module", "max_steps"), [(Adversarial, -1), (Adversarial, 7), (Searching, 4)]
)
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.ci_cases("1-Adversarial--1", "1-Adversarial-7", "1-Searching-4")
def test_the_modules_own_updates_use_the_global_gradient(module, max_steps, workers):
    train = partial(fit_manually, module=module, max_steps=max_steps, patience=0)
    expected = outcome(train(batch_size=4 * workers))
    for trainer in survivors(workers, lambda w: train(ShoalStrategy(world=w)), ThreadScript()):
        assert_close(outcome(trainer), expected)


@pytest.mark.parametrize("script", ["idle", "one-sided failures"])
@pytest.mark.release_check
def test_several_optimizers_survive_failures(script):
    train = partial(fit_manually, module=Adversarial)
    strategy = partial(ShoalStrategy, batch_policy="constant:4")
    expected = outcome(train())
    for trainer in survivors(3, lambda world: train(strategy(world=world)), SCRIPTS[script]):
        assert_close(outcome(trainer), expected)


def test_updates_are_undone_when_a_worker_is_lost_between_them():
    def worker(world):
        class Dying(Adversarial):
            def on_before_optimizer_step(self, optimizer):
                if world.number == 1:
                    support.die(world, self.trainer.strategy.fleet)

        return outcome(fit_manually(ShoalStrategy(world=world), module=Dying))

    (result,) = survivors(2, worker, ThreadScript(kills={1: 999}))
    assert_close(result, outcome(fit_manually(module=Adversarial)))


@pytest.mark.parametrize("module", [EndingEarly, Iterating])
@pytest.mark.release_check
def test_unusual_batches_on_several_workers(module):
    strategy = partial(ShoalStrategy, batch_policy="constant:4")
    train = partial(fit, module=module, accumulate_grad_batches=1, patience=0)
    for trainer in survivors(2, lambda w: train(strategy(world=w)), ThreadScript()):
        assert_close(trainer.lightning_module.weight, train().lightning_module.weight)


def test_a_worker_without_a_batch_applies_the_update_of_the_others():
    train = partial(fit, module=MissingBatches, data=None, accumulate_grad_batches=1)
    first, second = survivors(2, lambda w: train(ShoalStrategy(world=w)), ThreadScript())
    assert first.global_step == second.global_step == 15
    assert torch.equal(first.lightning_module.weight, second.lightning_module.weight)


def test_several_optimizers_under_a_sync_rule_are_named():
    with pytest.raises(shoal.UsageError, match="a sync rule with several optimizers"):
        fit_manually(
            ShoalStrategy(sync=shoal.sync.Leader(sync_every=64, pull=0.1)), module=Adversarial
        )


def test_gradients_that_are_kept_between_steps_are_refused():
    module = type("Keeping", (Regression,), {"optimizer_zero_grad": lambda *_: None})
    with pytest.raises(shoal.UsageError, match="optimizer_zero_grad"):
        fit(ShoalStrategy(), module=module)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("devices", 2),
        ("sync_batchnorm", True),
        ("val_check_interval", "00:00:01:00"),
    ],
)
def test_unsupported_options_are_named(name, value):
    with pytest.raises(shoal.UsageError, match=name):
        fit(ShoalStrategy(), **{name: value})


@pytest.mark.processes
@pytest.mark.timeout(400)
@pytest.mark.release_check
def test_example_survives_losing_its_primary(tmp_path, monkeypatch):
    def loader(dataset, batch_size, shuffle=False):
        return DataLoader(
            dataset, batch_size, sampler=DistributedSampler(dataset, 1, 0) if shuffle else None
        )

    def read(side):
        (best,) = tmp_path.glob(f"{side}/**/*.ckpt")
        checkpoint = torch.load(best)
        rows = csv.DictReader((best.parents[1] / "metrics.csv").read_text().splitlines())
        losses = {row["step"]: float(row["val_loss"]) for row in rows if row["val_loss"]}
        return [checkpoint[key] for key in ("state_dict", "global_step", "epoch")], losses

    example = ("lightning_digits.py", tmp_path, "--epochs", "3")
    support.run_example_with_failure(*example, kill_step=15)
    support.run_example_plainly(
        *example, monkeypatch=monkeypatch, ShoalStrategy=lambda **_: "auto", DataLoader=loader
    )
    assert_close(read("shoal"), read("plain"))
