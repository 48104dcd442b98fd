"""Trials of Lightning, Trainer and Accelerate scripts that call shoal, against plain PyTorch."""

import json
import runpy
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from shoal._support.worker_env import OVERRIDES_VARIABLE
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.launcher.outputs.summary import check_goal
from shoal.papers.advice.probe import open_branches
from shoal.study.scripts.engine import ScriptTrial
from shoal.study.scripts.pilot import inspect_script, list_goals
from shoal.study.scripts.process import TrialServer
from shoal.study.scripts.whole_runs import WholeRuns
from shoal.study.studied_script import ScriptCommand

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900), pytest.mark.release_check]

X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
COMMON = """
import torch
from torch.utils.data import DataLoader

X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
rows = [{"x": x, "labels": x.sum()} for x in X]

class Line(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(4))

    def forward(self, x, labels):
        return {"loss": (x @ self.weight - labels).square().mean()}
"""
SCRIPTS = {
    "lightning": """
import lightning as L
from lightning.pytorch.callbacks import EarlyStopping
from shoal.integrations.lightning import ShoalStrategy

class Module(Line, L.LightningModule):
    def training_step(self, batch):
        return self(**batch)["loss"]

    def validation_step(self, batch):
        self.log("val_loss", self(**batch)["loss"], batch_size=48)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.05)
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

trainer = L.Trainer(
    strategy=ShoalStrategy(),
    max_epochs=2,
    check_val_every_n_epoch=1,
    logger=False,
    default_root_dir="saved",
    callbacks=[EarlyStopping("val_loss", stopping_threshold=1e9)],
)
trainer.fit(Module(), DataLoader(rows, batch_size=32), DataLoader(rows, batch_size=48))
""",
    "transformers": """
from transformers import EarlyStoppingCallback, TrainingArguments
from shoal.integrations.transformers import ShoalTrainer

arguments = TrainingArguments(
    "saved",
    num_train_epochs=2,
    per_device_train_batch_size=32,
    optim="sgd",
    learning_rate=0.05,
    max_grad_norm=0,
    save_steps=1,
    eval_strategy="epoch",
    metric_for_best_model="loss",
    report_to="none",
    use_cpu=True,
)
stopping = [EarlyStoppingCallback(early_stopping_patience=0)]
ShoalTrainer(Line(), arguments, train_dataset=rows, eval_dataset=rows, callbacks=stopping).train()
""",
    "accelerate": """
from shoal.integrations.accelerate import Accelerator

accelerator = Accelerator()
model = Line()
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(rows, batch_size=32))
for epoch in accelerator.epochs(2):
    for batch in loader:
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
    accelerator.log({"eval_loss": model(X, X.sum(1))["loss"], "name": "text"})
accelerator.end_training()
""",
}


@pytest.fixture(params=SCRIPTS)
def framework(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    imports, _, rest = SCRIPTS[request.param].partition("\n\n")
    # The trials' fork server makes only the leading imports before the first trial.
    Path("train.py").write_text(f"{imports}\n{COMMON}\n{rest}")
    return request.param


def descend(rates, weight=(0.0, 0.0, 0.0, 0.0)):
    """Return the loss after full-batch steps."""
    weight = torch.as_tensor(weight)
    for rate in rates:
        weight = weight - rate * 2 * (X @ weight - X.sum(1)) @ X / len(X)
    return (X @ weight - X.sum(1)).square().mean().item()


def test_trial_has_the_batch_factor_and_length_that_the_study_asks_for(framework):
    with closing(TrialServer()) as server:
        script, facts = inspect_script(server, ScriptCommand("train.py"), None)
        assert (facts["global_batch"], script.max_steps) == (32, 16)
        goal = list_goals("loss<0.1")[0]
        script = replace(script, max_steps=10)
        trial = ScriptTrial(server, script, goal, global_batch=48, lr_factor=2.0, seed=0)
        with closing(trial):
            value = trial.advance(7).metrics["val/loss"].value
        # The trainers stop early after 2 of their own 4 steps. Lightning's rates until then are spread
        # over 4, and Hugging Face's arguments give the whole schedule.
        runs = WholeRuns(server, script, Path("runs.jsonl"), "val/loss")
        replayed = runs.train(runs.train_own(32, 4), 48, 4, 3.0).value
    sixteenths = {
        "accelerate": (16, 16, 16, 16),
        "lightning": (16, 15, 13, 12),
        "transformers": (16, 12, 8, 4),
    }
    own = [0.15 * k / 16 for k in sixteenths[framework]]
    assert replayed == pytest.approx(descend(own), rel=1e-4)
    rates = [0.1 * (1 if framework == "accelerate" else 1 - step / 10) for step in range(7)]
    assert value == pytest.approx(descend(rates), rel=1e-4)
    assert not list(Path().glob("saved/*"))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("framework", ["accelerate"], indirect=True)
def test_advised_run_checks_its_goal_at_its_end_and_can_be_probed(framework, monkeypatch):
    # The run ends in the middle of its second epoch.
    overrides = {"global_batch": 12, "max_steps": 20, "end_step": 6, "goal": "val/loss<1e-9"}
    with monkeypatch.context() as patch:
        patch.setenv(OVERRIDES_VARIABLE, json.dumps(overrides))
        patch.setenv("SHOAL_RUN_DIR", "run")
        runpy.run_path("train.py")
    state = Checkpointer(Path("run/checkpoints"), every_seconds=1).load_newest()
    weight = state["model"]["weight"]
    goal = check_goal(
        Path("run"), [{"kind": "start", "overrides": overrides | {"predicted_steps": 4}}], []
    )
    assert state["progress"]["step"] == 6 and goal is not None
    assert goal["best"] == pytest.approx(descend([], weight), rel=1e-4)
    with open_branches(["train.py"], {}, state, 1, 48) as train:
        loss = train(48, 4, 0.2)
    rates = [0.0] + [0.2 * (4 - step) / 3.5 for step in (1, 2, 3)]
    assert loss == pytest.approx(descend(rates, weight), rel=1e-4)
