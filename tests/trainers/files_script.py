"""A Trainer with a dated directory and logs of each kind: ``files_script.py [KILL...]``.

A ``KILL`` is ``RANK:PLACE:STEP``, and happens once. The place is a hook, or ``rotation`` within a save.
"""

import logging
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from transformers import Trainer, TrainerCallback, TrainingArguments

RANK = int(os.environ["RANK"])


def pass_place(place, step):
    done = Path(".kills", kill := f"{RANK}:{place}:{step}")
    if kill in sys.argv and not done.exists():
        done.mkdir(parents=True)
        os.kill(os.getpid(), signal.SIGKILL)


class Ramp(torch.nn.Module):
    """Each step adds 1 to the weight, and the validation loss is its distance from the label."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        return {"loss": (self.weight - labels).abs().mean()}


class WriteLogs(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        self.table = open(f"{args.output_dir}/rank{RANK}.csv", "w")  # noqa: SIM115
        print("step", file=self.table)
        if RANK == 0:
            Path(args.output_dir, "losses.csv").write_text("step,loss\n")
        pass_place("on_train_begin", 0)

    def on_epoch_begin(self, args, state, control, **_):
        logging.getLogger("script").warning("An epoch begins.")

    def on_step_end(self, args, state, control, **_):
        print(state.global_step, file=self.table)
        pass_place("on_step_end", state.global_step)

    def on_log(self, args, state, control, logs, **_):
        if RANK == 0 and "loss" in logs:
            with open(f"{args.output_dir}/losses.csv", "a") as file:
                print(state.global_step, logs["loss"], sep=",", file=file)

    def on_save(self, args, state, control, **_):
        if RANK == 0:
            with open("saves.txt", "a") as file:
                print(state.global_step, file=file)
        pass_place("on_save", state.global_step)


def pass_rotation(event, arguments):
    if event == "os.rmdir" and "checkpoint-" in str(arguments[0]) and trainer.is_in_train:
        pass_place("rotation", trainer.state.global_step)


arguments = TrainingArguments(
    max_steps=12,
    per_device_train_batch_size=4,
    optim="sgd",
    learning_rate=1.0,
    lr_scheduler_type="constant",
    max_grad_norm=0.0,
    logging_steps=1,
    eval_strategy="steps",
    eval_steps=2,
    save_steps=2,
    save_total_limit=2,
    load_best_model_at_end=True,
    use_cpu=True,
    disable_tqdm=True,
    report_to="tensorboard",
)
names = [time.strftime("out/%Y%m%d-%H%M%S")]
dist.broadcast_object_list(names)
arguments.output_dir = names[0]
os.makedirs(arguments.output_dir, exist_ok=True)
if RANK == 0:
    logging.getLogger("script").addHandler(logging.FileHandler("train.log"))
    logging.getLogger("script").warning("The set-up has ended.")
data = {"train_dataset": [{"labels": 1e4}] * 40, "eval_dataset": [{"labels": 4.0}] * 8}
trainer = Trainer(Ramp(), arguments, callbacks=[WriteLogs()], **data)
sys.addaudithook(pass_rotation)
trainer.train()
assert trainer.model.weight.item() == 4
trainer.save_model(names[0])
