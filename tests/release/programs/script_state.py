"""Train in ./run with state outside the model and the optimizer, and write all of it at the end.

Each piece of state depends on every earlier step, so a resume that loses one gives another result.
The runs are stored with this file's names for functions and variables. Do not rename them.
"""

import copy
import json
import os
import random
import signal
import sys
import time
from collections import deque
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader

import shoal

# Multiples of 1/16 have the same bits on every CPU, as the dataset fingerprint requires.
DATA = torch.randint(-32, 32, (96, 4), generator=torch.Generator().manual_seed(0)) / 16
# Two workers take 12 batches per epoch, and stop a batch or two after this one.
STOP_BATCH = 16

global_step = 0


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(7)
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.25), nn.Linear(4, 1))

    def forward(self, labels):
        first = Path(f"first-weights-{os.getpid()}.pt")
        if {"lightning", "transformers"} & set(sys.argv) and not first.exists():
            torch.save(self.state_dict(), first)
        return {"loss": (self.layers(labels)[:, 0] - labels.sum(1)).square().mean()}


class Curriculum:
    """An object of the script's own, without a ``state_dict``."""

    def __init__(self):
        self.level = 1.0

    def advance(self):
        self.level = 0.9 * self.level + 0.05


class Average(nn.Module):
    """A moving average whose decay depends on ``updates``, which ``state_dict`` leaves out."""

    def __init__(self, layer):
        super().__init__()
        self.layer = copy.deepcopy(layer).requires_grad_(False)
        self.updates = 0

    def update(self, layer):
        self.updates += 1
        self.layer.weight.lerp_(layer.weight.detach(), 1 / (1 + self.updates))

    def describe(self):
        return {"updates": self.updates, "weight": self.layer.weight.tolist()}


class Annealing:
    """Its ``state_dict`` holds one of the two numbers that change."""

    def __init__(self):
        self.temperature = 1.0
        self.calls = 0

    def advance(self):
        self.calls += 1
        self.temperature *= 1 - 0.2 / self.calls

    def state_dict(self):
        return {"temperature": self.temperature}

    def load_state_dict(self, state):
        self.temperature = state["temperature"]


def build_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)


def stop_when_recording(batches):
    if "--interrupt" in sys.argv:
        if batches == STOP_BATCH and os.environ["SHOAL_WORKER"] == "w0":
            os.kill(json.loads(Path("run/control.json").read_text())["pid"], signal.SIGTERM)
        time.sleep(0.15)  # Recording only: lets the stop arrive within the epoch.


def carried():
    """Its run was stored with ``carry_variables=True``, like those of the plain loop and of Accelerate."""
    global global_step
    model = Regression()
    optimizer = build_optimizer(model)
    ema = copy.deepcopy(model.layers[2]).requires_grad_(False)
    curriculum = Curriculum()
    generator = torch.Generator().manual_seed(3)
    history = []
    damping = 1.0
    fleet = shoal.init(model, optimizer)
    for _ in fleet.epochs(3):
        in_epoch = 0
        for batch in fleet.batches(DATA, local_batch=4):
            noise = torch.randint(8, 16, (), generator=generator).item() / 16
            weight = noise * damping * curriculum.level * (1 + 1 / (1 + in_epoch))
            fleet.backward(model(batch)["loss"] * weight * min(1, (global_step + 1) / 8))
            fleet.step()
            global_step += 1
            in_epoch += 1  # noqa: SIM113
            damping *= 0.99
            curriculum.advance()
            ema.weight.lerp_(model.layers[2].weight.detach(), 0.05)
            history.append(weight)
            stop_when_recording(fleet.step_count)
    return model, {
        "global_step": global_step,
        "damping": damping,
        "level": curriculum.level,
        "ema": ema.weight.tolist(),
        "history": history,
    }


def registered():
    model = Regression()
    model.scale = 1.0
    optimizer = build_optimizer(model)
    fleet = shoal.init(model, optimizer)
    average = fleet.register("average", Average(model.layers[2]))
    annealing = fleet.register("annealing", Annealing())
    count = fleet.register("count", 0)
    totals = fleet.register("totals", {"bias": torch.zeros(1), "epochs": []})
    recent = fleet.register("recent", deque(maxlen=30))
    visits = fleet.register("visits", np.zeros(4))
    generator = fleet.register("generator", random.Random(3))
    for epoch in fleet.epochs(3):
        for batch in fleet.batches(DATA, local_batch=4):
            draw = generator.randrange(4)
            fleet.backward(model(batch)["loss"] * annealing.temperature * model.scale)
            fleet.step()
            model.scale *= 0.99
            average.update(model.layers[2])
            annealing.advance()
            count.value += 1
            totals["bias"] += model.layers[2].bias.detach()
            recent.append(draw)
            visits[draw] += 1
            stop_when_recording(fleet.step_count)
        totals["epochs"].append(epoch)
    return model, {
        "scale": model.scale,
        "average": average.describe(),
        "annealing": vars(annealing),
        "count": count.value,
        "totals": [totals["bias"].item(), totals["epochs"]],
        "recent": list(recent),
        "visits": visits.tolist(),
    }


def plain_loop():
    model = Regression()
    optimizer = build_optimizer(model)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.8)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=3)
    loader = DataLoader(DATA, 4, shuffle=True)
    fleet = shoal.init(model, optimizer)
    for _ in fleet.epochs(3):
        for i, batch in enumerate(fleet.batches(loader)):
            scaler.scale(model(batch)["loss"] / (2 + i)).backward()
            if i % 4 == 3:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 2.0)
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                scheduler.step()
            stop_when_recording(fleet.step_count)
    return model, {"lr": scheduler.get_last_lr(), "scaler": scaler.state_dict()}


def carried_plain_loop():
    """The loop counts its accumulation itself."""
    model = Regression()
    optimizer = build_optimizer(model)
    loader = DataLoader(DATA, 4, shuffle=True)
    updates = 0
    fleet = shoal.init(model, optimizer)
    for _ in fleet.epochs(3):
        pending = 0
        for batch in fleet.batches(loader):
            (model(batch)["loss"] / (3 + updates)).backward()
            pending += 1
            if pending == 3:
                optimizer.step()
                optimizer.zero_grad()
                pending = 0
                updates += 1
            stop_when_recording(fleet.step_count)
    return model, {"updates": updates}


def lightning():
    import lightning.pytorch as L

    from shoal.integrations.lightning import ShoalStrategy

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Regression()
            self.scale = 1.0
            self.rates = []

        def training_step(self, batch):
            return self.model(batch)["loss"] * self.scale

        def on_train_batch_end(self, *_):
            self.scale *= 0.99
            self.rates.append(self.lr_schedulers().get_last_lr()[0])

        def on_save_checkpoint(self, checkpoint):
            checkpoint["rates"] = list(self.rates)

        def on_load_checkpoint(self, checkpoint):
            self.rates = list(checkpoint["rates"])

        def configure_optimizers(self):
            optimizer = build_optimizer(self)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    class Averaging(L.Callback):
        def __init__(self):
            self.state = {"weight": torch.zeros(1, 4), "batches": 0, "epochs": []}

        def on_train_batch_end(self, trainer, module, *_):
            self.state["weight"].lerp_(module.model.layers[2].weight.detach(), 0.05)
            self.state["batches"] += 1
            stop_when_recording(trainer.global_step)

        def on_train_epoch_end(self, trainer, _):
            self.state["epochs"].append(trainer.current_epoch)

        def state_dict(self):
            return copy.deepcopy(self.state)

        def load_state_dict(self, state):
            self.state = copy.deepcopy(state)

    module, averaging = Module(), Averaging()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = L.Trainer(max_epochs=3, strategy=ShoalStrategy(), callbacks=[averaging], **quiet)
    trainer.fit(module, DataLoader(DATA, 4, shuffle=True))
    callback = averaging.state | {"weight": averaging.state["weight"].tolist()}
    return module.model, {"callback": callback, "scale": module.scale, "rates": module.rates}


def transformers():
    from transformers import Trainer, TrainerCallback, TrainingArguments
    from transformers.trainer_callback import ExportableState

    from shoal.integrations.transformers import elastic

    first_totals = []

    class Biases(TrainerCallback, ExportableState):
        def __init__(self):
            self.total = 0.0

        def on_step_end(self, args, state, control, model, **_):
            first_totals.append(self.total)
            self.total += model.layers[2].bias.item()
            stop_when_recording(state.global_step)

        def state(self):
            return {"args": {}, "attributes": {"total": self.total}}

    arguments = TrainingArguments(
        "out",
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=0.05,
        warmup_steps=3,
        logging_steps=7,
        save_strategy="no",
    )
    data = [{"labels": row.tolist()} for row in DATA]
    trainer = Trainer(Regression(), arguments, train_dataset=data, callbacks=[Biases()])
    elastic(trainer).train()
    logged = [[row["step"], row["loss"]] for row in trainer.state.log_history if "loss" in row]
    return trainer.model, {"logged": logged, "first_total": first_totals[0]}


def accelerate():
    from shoal.integrations.accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = Regression()
    optimizer = build_optimizer(model)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
    average, annealing = Average(model.layers[2]), Annealing()
    accelerator.register_for_checkpointing(average, annealing)
    prepared, optimizer, scheduler, loader = accelerator.prepare(
        model, optimizer, scheduler, DataLoader(DATA, 2, shuffle=True)
    )
    completed_steps = 0
    for _ in accelerator.epochs(3):
        for batch in loader:
            with accelerator.accumulate(prepared):
                accelerator.backward(prepared(batch)["loss"] * annealing.temperature)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                completed_steps += 1
                average.update(model.layers[2])
                annealing.advance()
                stop_when_recording(completed_steps)
    return model, {
        "lr": scheduler.get_last_lr(),
        "average": average.describe(),
        "annealing": vars(annealing),
        "completed_steps": completed_steps,
    }


if __name__ == "__main__":
    trained, result = globals()[sys.argv[1]]()
    result["model"] = {name: value.tolist() for name, value in trained.state_dict().items()}
    Path(f"worker-{os.getpid()}.json").write_text(json.dumps(result))
