"""A Trainer whose best model is an early one: ``trainer_script.py DIRECTORY OUTPUT_DIR``.

It records its steps in ``DIRECTORY``, and trains until the file ``hurry`` appears there.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

BEST_STEP = 4


class Ramp(torch.nn.Module):
    """Each step adds 1 to the weight, and the validation loss is its distance from the label."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        return {"loss": (self.weight - labels).abs().mean()}


def build(output_dir, steps, callbacks=None):
    arguments = TrainingArguments(
        str(output_dir),
        max_steps=steps,
        per_device_train_batch_size=4,
        optim="sgd",
        learning_rate=1.0,
        lr_scheduler_type="constant",
        max_grad_norm=0.0,
        eval_strategy="steps",
        eval_steps=2,
        save_steps=2,
        save_total_limit=2,
        load_best_model_at_end=True,
        use_cpu=True,
        disable_tqdm=True,
        report_to="none",
    )
    data = {"train_dataset": [{"labels": 1e4}] * 240, "eval_dataset": [{"labels": 4.0}] * 8}
    return Trainer(Ramp(), arguments, callbacks=callbacks, **data)


class Record(TrainerCallback):
    def __init__(self, directory):
        self.directory = directory
        self.steps = []

    def on_step_end(self, args, state, control, **_):
        self.steps.append(state.global_step)
        (self.directory / f"trained-{os.getpid()}.json").write_text(json.dumps(self.steps))
        with (self.directory / "steps").open("a") as steps:
            steps.write(f"{os.getppid()} {os.getpid()}\n")
        stops = torch.tensor(int((self.directory / "hurry").exists()))
        torch.distributed.all_reduce(stops)
        if stops:
            control.should_training_stop = control.should_save = True
        time.sleep(0.3)


if __name__ == "__main__":
    from shoal.integrations.transformers import elastic

    trainer = build(os.path.expandvars(sys.argv[2]), 5000, [Record(Path(sys.argv[1]))])
    elastic(trainer).train()
    trainer.save_model()
