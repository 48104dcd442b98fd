"""ShoalStrategy gives the results of Lightning's single-device strategy."""

import csv
from functools import partial

import lightning as L
import pytest
import torch
from lightning.pytorch import callbacks
from lightning.pytorch.utilities import rank_zero_only
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, IterableDataset, TensorDataset
from torchmetrics import MeanMetric

import shoal
from shoal.integrations.lightning import ShoalStrategy
from shoal.testing.threads import ThreadScript
from tests.integrations import support
from tests.integrations.support import SCRIPTS, assert_close, survivors

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:::lightning")]
DATA = TensorDataset(*torch.randn(2, 34, 3, generator=torch.Generator().manual_seed(0)))


@pytest.fixture(autouse=True)
def isolate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PL_GLOBAL_SEED", "0")
    monkeypatch.setattr(rank_zero_only, "rank", 0)


class Stream(IterableDataset):
    def __iter__(self):
        return (DATA[i] for i in range(32))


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
    strategy="auto", *, patience=99, extra=(), data=DATA, drop_last=False, ckpt_path=None, **options
):
    stopping = callbacks.EarlyStopping("val", min_delta=9, patience=patience)
    defaults = {"max_epochs": 3, "accumulate_grad_batches": 2, "gradient_clip_val": 1.0}
    quiet = dict.fromkeys(
        ["logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"], False
    )
    trainer = L.Trainer(
        accelerator="cpu",
        strategy=strategy,
        callbacks=[History(), stopping, *extra],
        **defaults | quiet | options,
    )
    loaders = DataLoader(data, 4, drop_last=drop_last), DataLoader(DATA, 20)
    trainer.fit(Regression(), *loaders, ckpt_path=ckpt_path)
    return trainer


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
    ],
    ids=lambda options: ",".join(options),
)
def test_alone(options):
    assert_close(outcome(fit(ShoalStrategy(), **options)), outcome(fit(**options)))


def test_one_worker_under_leader():
    assert_close(outcome(fit(ShoalStrategy(sync=shoal.sync.Leader()))), outcome(fit()))


@pytest.mark.parametrize("script", SCRIPTS)
def test_all_workers_match_through_early_stopping(script):
    train = partial(fit, max_epochs=5, val_check_interval=4, patience=6)
    strategy = partial(ShoalStrategy, batch_policy="constant:8")
    expected = outcome(train())
    for trainer in survivors(3, lambda world: train(strategy(world=world)), SCRIPTS[script]):
        assert_close(outcome(trainer), expected)


@pytest.mark.parametrize("drop_last", [False, True])
def test_schedulers_follow_the_data_as_the_fleet_grows(drop_last):
    train = partial(fit, accumulate_grad_batches=1, drop_last=drop_last)
    expected, script = outcome(train()), ThreadScript(joins={2: 1})
    for trainer in survivors(3, lambda w: train(ShoalStrategy(world=w)), script):
        assert trainer.global_step == trainer.strategy.fleet.step_count < expected["counts"][0]
        assert len(outcome(trainer)["history"]) == len(expected["history"])
        assert outcome(trainer)["lr"] == pytest.approx(expected["lr"])


@pytest.mark.parametrize(("step", "ckpt_path"), [(5, None), (7, "own.ckpt")])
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
    with pytest.raises(shoal.UsageError, match="ckpt_path"):
        fit(ShoalStrategy(), ckpt_path="own.ckpt")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("devices", 2),
        ("sync_batchnorm", True),
        ("overfit_batches", 2),
        ("limit_train_batches", 0.5),
        ("reload_dataloaders_every_n_epochs", 1),
        ("val_check_interval", "00:00:01:00"),
    ],
)
def test_unsupported_options_are_named(name, value):
    with pytest.raises(shoal.UsageError, match=name):
        fit(ShoalStrategy(), **{name: value})


@pytest.mark.processes
@pytest.mark.timeout(400)
def test_example_survives_losing_its_primary(tmp_path, monkeypatch):
    def loader(dataset, batch_size, shuffle=False):
        return DataLoader(
            dataset, batch_size, sampler=support.FleetOrder(dataset, 0) if shuffle else None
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


def test_all_gather_in_training_is_refused_and_the_advice_works():
    def worker(world):
        sizes = []

        def gather(trainer, module):
            with pytest.raises(shoal.UsageError, match=r"fleet\.gather"):
                module.all_gather(torch.ones(1))
            sizes.append(len(trainer.strategy.fleet.gather(torch.ones(1))))

        fit(ShoalStrategy(world=world), extra=[callbacks.LambdaCallback(on_train_epoch_end=gather)])
        return sizes

    assert survivors(2, worker, ThreadScript()) == [[2, 2, 2]] * 2
