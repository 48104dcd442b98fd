"""An unedited Trainer script that gathers and pickles in every event, and after training.

With ``ends``, it does so only at the end of an epoch, an evaluation and the training.
"""

import pickle
import sys
from itertools import chain
from pathlib import Path

import observations
import torch
import torch.distributed as dist
from accelerate import PartialState
from accelerate.utils import gather_object
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_pt_utils import nested_gather

EVENTS = [name for name in vars(TrainerCallback) if name.startswith("on_")]
EVENTS.remove("on_init_end")
ENDS = ["on_epoch_end", "on_evaluate", "on_train_end"]
ROWS = [{"x": torch.ones(1), "labels": torch.ones(1)}] * 32
trainers = []


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}


class OwnTrainer(Trainer):
    def log(self, logs, *args):
        if "loss" in logs:  # as sentence-transformers gathers the parts of its loss
            rank = torch.tensor([self.args.process_index])
            logs["ranks"] = len(nested_gather(rank, self.args.parallel_mode))
        super().log(logs, *args)


def gather_with_torch(own):
    parts = [None] * dist.get_world_size()
    dist.all_gather_object(parts, own)
    return [*chain(*parts)]


def observe(place):
    (trainer,) = trainers
    accelerator, args, state = trainer.accelerator, trainer.args, PartialState()
    for kind, rank, size, gather in (
        ("accelerator", accelerator.process_index, accelerator.num_processes, gather_object),
        ("args", args.process_index, args.world_size, gather_object),
        ("state", state.process_index, state.num_processes, gather_object),
        ("dist", dist.get_rank(), dist.get_world_size(), gather_with_torch),
    ):
        observations.observe_shares(place, kind, rank, size, gather)
    objects = {"model": trainer.model, "args": args, "state": trainer.state}
    if (
        trainer.lr_scheduler is None
    ):  # Under DDP, nothing that reaches a scheduled optimizer pickles.
        objects |= {"trainer": trainer, "accelerator": accelerator}
    observations.observe_copies(place, **objects)


class Observer(TrainerCallback):
    seen = set()  # noqa: RUF012


def add_event(name):
    def event(self, *args, **kwargs):
        if name not in self.seen:
            self.seen.add(name)
            observe(name)

    setattr(Observer, name, event)


def main():
    observations.plan_stop()
    for name in ENDS if "ends" in sys.argv else EVENTS:
        add_event(name)
    args = TrainingArguments(
        "out",
        use_cpu=True,
        num_train_epochs=2,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        eval_strategy="epoch",
        logging_steps=1,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = OwnTrainer(
        Model(1, 1), args, train_dataset=ROWS, eval_dataset=ROWS[:19], callbacks=[Observer()]
    )
    trainers.append(trainer)
    if "ends" not in sys.argv:
        observe("before train")
    if trainer.is_world_process_zero():
        loaded = pickle.loads(pickle.dumps(trainer))
        Path("classes").write_text(" ".join(kind.__name__ for kind in type(loaded).__mro__))
    trainer.train()
    observe("after train")
    trainer.predict(ROWS)
    observe("after predict")
    observations.write()


if __name__ == "__main__":
    main()
