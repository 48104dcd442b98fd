"""An unedited ``Trainer`` tool, with the habits that its arguments name."""

import itertools
import json
import subprocess
import sys
from pathlib import Path

import torch
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}


class SaveBest(TrainerCallback):
    def __init__(self):
        self.best = float("inf")

    def on_evaluate(self, args, state, control, metrics, **_):
        if metrics["eval_loss"] < self.best:
            self.best = metrics["eval_loss"]
            if state.is_world_process_zero:
                Path("best.json").write_text(json.dumps({"step": state.global_step}))


class CountSteps(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        next(counter)
        if "fails" in sys.argv and state.global_step == 3:
            raise ValueError("a bad step")


def make_rows(label):
    return [{"x": torch.ones(1), "labels": torch.tensor([label])}] * 16


counter = itertools.count()
model = Model(1, 1)
if "unseeded" not in sys.argv:
    torch.nn.init.zeros_(model.weight)
torch.nn.init.zeros_(model.bias)
args = TrainingArguments(
    "out",
    use_cpu=True,
    num_train_epochs=10,
    per_device_train_batch_size=2,
    learning_rate=0.01,
    logging_steps=2,
    eval_strategy="epoch",
    save_strategy="epoch",
    save_total_limit=2,
    load_best_model_at_end=True,
    report_to=[],
    disable_tqdm=True,
)
# Training moves the output from 0 to 1, so every evaluation is worse than the one before.
trainer = Trainer(
    model,
    args,
    train_dataset=make_rows(1.0),
    eval_dataset=make_rows(0.0),
    callbacks=[EarlyStoppingCallback(4), *([SaveBest()] if "best" in sys.argv else [])],
)
trainer.add_callback(CountSteps())
if "adapter" in sys.argv:
    from shoal.integrations.transformers import elastic

    elastic(trainer, batch_policy="constant:4" if "options" in sys.argv else None)
trainer.train()
trainer.save_model()
trainer.save_state()
if "iterator" in sys.argv and trainer.is_world_process_zero():
    Path("count.json").write_text(json.dumps({"steps": next(counter)}))
if "uploads" in sys.argv:
    if trainer.is_world_process_zero():
        subprocess.run(["touch", "uploaded"], check=True)
    trainer.accelerator.wait_for_everyone()
