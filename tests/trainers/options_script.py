"""``options_script.py FRAMEWORK OPTION...`` trains a line, and notes what each update has had.

The rate falls linearly, to 0 after the last of 18 steps on two workers. The files ``.updates`` and
``.evaluations`` have a row for each rank, and ``out/logged.json`` has the rates of the framework's own log.
"""

import csv
import json
import os
import sys
from pathlib import Path

import torch
from events import reach
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

SAMPLES, EPOCHS, BATCH, ACCUMULATION, RATE = 48, 3, 2, 2, 0.05
X = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True).sin()
options = set(sys.argv[2:])
numbers = []


def make_layer():
    torch.manual_seed(0)
    return nn.Linear(4, 1, bias=False)


def compute_loss(layer, number):
    return (layer(X[number]) - Y[number]).square().mean()


def make_optimizer(layer):
    return torch.optim.SGD(layer.parameters(), RATE, momentum=0.5)


def note(name, step, **row):
    place = {name: int(os.environ[name]) for name in ("RANK", "TORCHELASTIC_RESTART_COUNT")}
    row |= {"step": step, "weight": layer.weight[0].tolist(), **place}
    with open(name, "a") as file:
        file.write(json.dumps(row) + "\n")


def note_update(optimizer, *_):
    note(".updates", count_steps(), rate=optimizer.param_groups[0]["lr"], numbers=list(numbers))
    numbers.clear()


def run_pass(number, is_training):
    if is_training:
        numbers.extend(number.tolist())
    else:
        note(".evaluations", count_steps())
    reach("pass" if is_training else "evaluation", count_steps())
    return compute_loss(layer, number)


def train_transformers():
    from transformers import Trainer, TrainingArguments

    class Model(nn.Module):
        def forward(self, labels):
            return {"loss": run_pass(labels, self.training)}

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(rows)

    class Tool(Trainer):
        def create_optimizer(self, *_):
            self.optimizer = make_optimizer(layer)
            return self.optimizer

    model = Model()
    model.layer = layer
    args = TrainingArguments(
        "out",
        use_cpu=True,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        num_train_epochs=EPOCHS,
        max_steps=18 if options & {"steps", "stream"} else -1,
        max_grad_norm=0,
        logging_steps=1,
        eval_strategy="steps" if "often" in options else "epoch",
        eval_steps=2,
        save_strategy="no",
        prediction_loss_only=True,
        report_to=[],
        disable_tqdm=True,
    )
    rows = [{"labels": torch.tensor(number)} for number in range(SAMPLES)]
    data = Stream() if "stream" in options else rows
    trainer = Tool(model, args, train_dataset=data, eval_dataset=rows[:4])
    globals()["count_steps"] = lambda: trainer.state.global_step
    trainer.train()
    return [row["learning_rate"] for row in trainer.state.log_history if "learning_rate" in row]


def train_lightning():
    from lightning import pytorch as pl
    from torch.utils.data import DataLoader

    class Model(pl.LightningModule):
        def training_step(self, number):
            return run_pass(number, True)

        def validation_step(self, number):
            run_pass(number, False)

        def configure_optimizers(self):
            optimizer, steps = make_optimizer(layer), self.trainer.estimated_stepping_batches
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: 1 - n / steps)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    model = Model()
    model.layer = layer
    trainer = pl.Trainer(
        accelerator="cpu",
        max_epochs=-1 if "steps" in options else EPOCHS,
        max_steps=18 if "steps" in options else -1,
        accumulate_grad_batches=ACCUMULATION,
        num_sanity_val_steps=0,
        val_check_interval=4 if "often" in options else 1.0,
        log_every_n_steps=1,
        logger=pl.loggers.CSVLogger("out"),
        callbacks=[pl.callbacks.LearningRateMonitor("step")],
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    globals()["count_steps"] = lambda: trainer.global_step
    trainer.fit(model, DataLoader(range(SAMPLES), BATCH, shuffle=True), DataLoader(range(4), 4))
    if trainer.is_global_zero:
        with open(f"{trainer.logger.log_dir}/metrics.csv") as file:
            return list(
                {row["step"]: float(row["lr-SGD"]) for row in csv.DictReader(file)}.values()
            )


def count_steps():
    """Each framework replaces this."""


if __name__ == "__main__":
    layer = make_layer()
    register_optimizer_step_post_hook(note_update)
    logged = globals()[f"train_{sys.argv[1]}"]()
    note(".ends", count_steps())
    if os.environ["RANK"] == "0":
        Path("out/logged.json").write_text(json.dumps(logged))
