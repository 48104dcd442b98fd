"""After a run has gone back, the framework's files are those of an undisturbed run.

The lost steps score better than their repetition, as they may at another size. So they displace the best
checkpoint, which the restored state still names.
"""

from contextlib import chdir
from functools import partial
from pathlib import Path

import lightning as L
import pytest
import torch
import transformers
from accelerate.state import AcceleratorState
from accelerate.utils import ProjectConfiguration
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.utilities import rank_zero_only
from torch.utils.data import DataLoader

from shoal.integrations.accelerate import Accelerator
from shoal.integrations.lightning import ShoalStrategy
from shoal.integrations.transformers import elastic

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:::lightning")]
DATA = [{"labels": torch.full((1,), float(n))} for n in range(4)]
OPTIONS = {"run_dir": "run", "resume": True}


class Crash(Exception):
    pass


class Attempt:
    """Five epochs of two steps. One that ``fails`` does so after the fourth."""

    def __init__(self, checkpoint_step=None, fails=False):
        self.checkpoint_step = checkpoint_step
        self.fails = fails

    def before_step(self, fleet):
        if self.fails and fleet.step_count == 8:
            raise Crash
        # The periodic checkpoint follows the step, and precedes the end of its epoch.
        is_due = fleet.step_count + 1 == self.checkpoint_step
        fleet._session.checkpoints._interval_seconds = 0 if is_due else 1e9

    def score(self, step):
        return float(-step if self.fails and step > 4 else step)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))

    def forward(self, labels):
        return {"loss": (self.weight - labels).square().mean(), "logits": labels}


def run_lightning(attempt, **saving):
    class Module(Model, L.LightningModule):
        def training_step(self, batch):
            attempt.before_step(self.trainer.strategy.fleet)
            self.log("score", attempt.score(self.global_step))
            return self(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    L.Trainer(
        accelerator="cpu",
        strategy=ShoalStrategy(**OPTIONS),
        max_epochs=5,
        callbacks=[ModelCheckpoint(**saving)],
        logger=L.pytorch.loggers.CSVLogger("out"),
        log_every_n_steps=1,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(Module(), DataLoader(DATA, 2))


def run_transformers(attempt):
    class Callback(transformers.TrainerCallback):
        def on_step_begin(self, *_, **__):
            attempt.before_step(trainer.fleet)

    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        disable_tqdm=True,
        num_train_epochs=5,
        per_device_train_batch_size=2,
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=2,
        load_best_model_at_end=True,
        metric_for_best_model="score",
        greater_is_better=False,
    )
    trainer = transformers.Trainer(
        Model(),
        arguments,
        train_dataset=DATA,
        eval_dataset=DATA,
        callbacks=[Callback()],
        compute_metrics=lambda _: {"score": attempt.score(trainer.state.global_step)},
    )
    elastic(trainer, **OPTIONS).train()
    trainer.save_model("out/final")


def run_accelerate(attempt, is_automatic):
    project = ProjectConfiguration("out", automatic_checkpoint_naming=is_automatic, total_limit=3)
    accelerator = Accelerator(cpu=True, project_config=project, shoal=OPTIONS)
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(DATA, 2))
    with accelerator.fleet as fleet:
        for _epoch in accelerator.epochs(5):
            for batch in loader:
                attempt.before_step(fleet)
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
            if is_automatic or attempt.score(fleet.step_count) <= 2:
                accelerator.save_state("out/best")
                accelerator.save_model(model, "out/model")
                accelerator.save(model.state_dict(), "out/own.safetensors", safe_serialization=True)


def read(path):
    if path.suffix == ".ckpt":
        return path.is_symlink(), torch.load(path)["state_dict"]["weight"].item()
    return path.read_bytes() if path.suffix in (".safetensors", ".csv") else None


RUNS = {
    "lightning-best": partial(run_lightning, monitor="score", filename="best", save_last=True),
    "lightning-link": partial(run_lightning, save_last="link"),
    "transformers": run_transformers,
    "accelerate-numbered": partial(run_accelerate, is_automatic=True),
    "accelerate-best": partial(run_accelerate, is_automatic=False),
}


@pytest.mark.parametrize("name", RUNS)
def test_files_are_those_of_an_undisturbed_run(name, tmp_path_factory, monkeypatch):
    def run(*attempts):
        with chdir(tmp_path_factory.mktemp("rewind")):
            for attempt in attempts:
                with pytest.raises(Crash):
                    RUNS[name](attempt)
                steps = [int(path.name[5:]) for path in Path("run/checkpoints").glob("step-*")]
                assert max(steps, default=None) == attempt.checkpoint_step
            RUNS[name](Attempt())
            assert Path("run/other_versions").exists() == bool(attempts)
            assert not list(Path().rglob(".shoal-kept-*"))
            return {str(path): read(path) for path in Path("out").rglob("*")}

    monkeypatch.setattr(rank_zero_only, "rank", 0)
    monkeypatch.setattr("shoal.integrations.lightning.strategy.may_join_a_run", Path("run").exists)
    AcceleratorState._reset_state(reset_partial_state=True)
    expected = run()
    assert any(expected.values())
    assert run(Attempt(None, fails=True)) == expected
    assert run(Attempt(2, fails=True), Attempt(4, fails=True)) == expected
