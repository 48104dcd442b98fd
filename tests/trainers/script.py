"""``script.py OPTION...`` is an unedited ``Trainer`` script, whose files depend on all that it keeps."""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from events import reach
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
from transformers import (
    EarlyStoppingCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    default_data_collator,
)

options = set(sys.argv[1:])
is_random = "steady" not in options
norms = []


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Linear(4, 2**13 if "frozen" in options else 8)
        self.norm = nn.BatchNorm1d(self.base.out_features) if "norm" in options else nn.Identity()
        self.dropout = nn.Dropout(0.2 * is_random)
        self.head = nn.Linear(8, 1)
        self.score_name = None
        if "frozen" in options:
            self.base.requires_grad_(False).weight.add_(Path(".other base").exists())

    def forward(self, x, labels, number=None, input_ids=None):
        hidden = self.dropout(self.norm(self.base(x))[:, :8])
        if "gather" in options and self.training:
            parts = [torch.empty_like(hidden) for _ in range(dist.get_world_size())]
            dist.all_gather(parts, hidden.detach())
            parts[dist.get_rank()] = hidden
            hidden = hidden - torch.cat(parts).mean(0)
        logits = self.head(hidden)
        if self.training:
            return {"loss": (logits - labels).square().mean()}
        if self.score_name is None:
            self.score, self.score_name = nn.functional.l1_loss, "absolute"
        return {"loss": self.score(logits, labels), "logits": logits}


class CountingModel(Model):
    """Like a language model, it leaves out some labels, and divides by the number of the others."""

    def forward(self, x, labels, number=None, input_ids=None, **counts):
        errors = (self.head(self.base(x)) - labels)[labels != -100]
        if "ignored" in options:  # as a classifier does, whose loss Trainer multiplies all the same
            return {"loss": errors.square().mean()}
        return {"loss": errors.square().sum() / counts["num_items_in_batch"]}


class Notes(TrainerCallback):
    """Keeps values that differ between the ranks, and a log."""

    def __init__(self):
        self.draws, self.events = [], []
        self.total = torch.zeros(())

    def note(self, hook, args, state):
        self.events.append(f"{hook} {state.global_step}")
        if state.is_world_process_zero and hook != "on_prediction_step":
            with open("events.csv", "a") as file:
                print(hook, state.global_step, sep=",", file=file)
        if hook == "on_optimizer_step":
            norms.append(model.head.weight.grad.norm().item())
        if hook == "on_step_end":
            self.draws.append(args.process_index + torch.rand(1).item())
            self.total += self.draws[-1]


class Changes(TrainerCallback):
    """Changes the model once, in each of the ways that a restart has to follow."""

    has_hook = False

    def note(self, hook, args, state):
        if hook != "on_step_begin" or state.global_step < 2:
            return
        if "layer" in options and state.global_step == 2:
            model.dropout.p = 0.5
        if "hook" in options and not self.has_hook:
            model.head.register_forward_hook(lambda module, inputs, output: 2 * output)
            self.has_hook = True
        if "native" in options and state.global_step == 2:
            os.environ["SCALE"] = "2"


class Average(TrainerCallback):
    def on_train_begin(self, *_, **__):
        self.weights = torch.zeros(2**15, 8)

    def on_step_end(self, *_, **__):
        self.weights.lerp_(model.head.weight.detach(), 0.1)


class Disturb(TrainerCallback):
    def note(self, hook, args, state):
        reach(hook, state.global_step + steps_before)


def forward_to_note(hook):
    return lambda self, args, state, control, **_: self.note(hook, args, state)


for kind in (Notes, Changes, Disturb):
    for name in vars(TrainerCallback):
        if name.startswith("on_") and name != "on_init_end":
            setattr(kind, name, forward_to_note(name))


class OwnLoader(DataLoader):
    def set_epoch(self, epoch):
        self.sampler.set_epoch(epoch)


class Tool(Trainer):
    def get_train_dataloader(self):
        if "sampler" not in options:
            return super().get_train_dataloader()
        if "barrier" in options:
            self.accelerator.wait_for_everyone()
        share = DistributedSampler(
            self.train_dataset, self.args.world_size, self.args.process_index
        )
        return OwnLoader(self.train_dataset, 2, sampler=share, collate_fn=self.data_collator)

    def training_step(self, model, inputs, *args):
        row = self.state.global_step + steps_before, self._get_learning_rate(), inputs["number"]
        with open(".samples", "a") as file:
            file.write(json.dumps(row, default=torch.Tensor.tolist) + "\n")
        return super().training_step(model, inputs, *args)

    def compute_loss(self, model, inputs, return_outputs=False, **more):
        loss, outputs = super().compute_loss(model, inputs, True, **more)
        self.accelerator.gather_for_metrics(loss.detach()).mean().item()  # as for a log
        loss = loss * float(os.environ.get("SCALE", 1))
        if "overflow" in options and model.training and self.state.global_step in (0, 3):
            loss = loss * torch.inf
        return (loss, outputs) if return_outputs else loss

    def _clip_grad_norm(self, model):
        if "overflow" not in options:
            nn.utils.clip_grad_value_(model.parameters(), 0.5)
        return super()._clip_grad_norm(model)

    def _save_optimizer_and_scheduler(self, directory):
        if directory.startswith("out"):
            reach("save", self.state.global_step + steps_before)
        super()._save_optimizer_and_scheduler(directory)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(rows[:24])


def add_noise(features):
    batch = default_data_collator(features)
    return batch | {"x": batch["x"] + torch.randn_like(batch["x"])}


def make_trainer(name, epochs):
    world_size = 2 if "counted" in options else int(os.environ["WORLD_SIZE"])
    args = TrainingArguments(
        f"out/{name}",
        use_cpu=True,
        per_device_train_batch_size=2,
        per_device_eval_batch_size=3 if "counted" in options else 8,
        gradient_accumulation_steps=1 if "single" in options else 2,
        num_train_epochs=epochs,
        max_steps=4 * epochs if options & {"stream", "ignored"} else -1,
        learning_rate=0.005 * world_size,  # Tools derive their settings from the world size.
        warmup_steps=world_size,
        logging_steps=2,
        eval_strategy="steps",
        eval_steps=4,
        eval_on_start=True,
        save_steps=4,
        save_total_limit=2,
        load_best_model_at_end=True,
        dataloader_drop_last="ignored" in options,
        dataloader_num_workers=int("processes" in options),
        train_sampling_strategy="group_by_length" if "grouped" in options else "random",
        ddp_broadcast_buffers=True,
        report_to=[],
        disable_tqdm=True,
    )
    callbacks = [notes, Changes(), Disturb(), EarlyStoppingCallback(5)]
    callbacks += [average] if "average" in options else []
    collator = add_noise if "noise" in options else None
    data = Stream() if "stream" in options else rows[:27]
    trainer = Tool(model, args, collator, data, rows[27:], callbacks=callbacks)
    if "overflow" in options:
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu")
        trainer.accelerator.native_amp = True
    return trainer


if __name__ == "__main__":
    torch.manual_seed(0)
    rows = [
        {"x": x, "labels": x.sum()[None], "number": n} for n, x in enumerate(torch.randn(35, 4))
    ]
    if "grouped" in options:
        rows = [row | {"input_ids": [row["number"]] * 3} for row in rows]
    if "counted" in options:
        for row in rows:
            row["labels"] = row["labels"].repeat(4).masked_fill(row["x"] < row["x"][0], -100)
    model = CountingModel() if "counted" in options else Model()
    notes, average, steps_before = Notes(), Average(), 0
    epochs = int(Path(".epochs").read_text()) if Path(".epochs").exists() else 4
    results = []
    for name in ["first", "second"] if "twice" in options else ["only"]:
        trainer = make_trainer(name, 2 if "twice" in options else epochs)
        results.append(trainer.train().training_loss)
        steps_before += trainer.state.global_step
        trainer.save_model()
        trainer.save_state()
        reach("ending", steps_before)
    kept = {**vars(notes), "results": results, "norms": norms}
    if "average" in options:
        kept["average"] = average.weights[-1]
    text = json.dumps(kept, default=torch.Tensor.tolist)
    Path(f"out/notes-{os.environ['RANK']}.json").write_text(text)
    dist.barrier()
    dist.destroy_process_group()
