"""A ported DDP script that trains one fleet for each case, and saves what each worker has seen."""

import copy
import logging
import math
import sys
import time
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path

import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import shoal
from shoal.sync import RULES, DiLoCo, LocalSGD, PowerSGD
from shoal.sync.defaults import PAPER_SETTINGS

BATCH = 4
PERIOD = 3
EPOCHS = 3


@dataclass(frozen=True)
class Case:
    """A loop style is a function of this module. 76 samples leave one worker idle in each last step."""

    style: str
    sync: object
    samples: int = 76
    accumulation: int = 1
    local_batch: int | None = None
    has_scaler: bool = False
    optimizers: int = 1
    poisoned_step: int | None = None
    decay: str = ""
    evaluates: bool = False
    options: dict = field(default_factory=dict)


def create_rule(name):
    has_period = "sync_every" in RULES[name].__dataclass_fields__
    return RULES[name](
        **PAPER_SETTINGS.get(name, {}) | ({"sync_every": PERIOD} if has_period else {})
    )


RULES_OF_EACH_KIND = ("leader", "diloco", "sparse_loco", "eamsgd", "powersgd")
LEADER, DILOCO = create_rule("leader"), create_rule("diloco")
PAIRS = {
    **{name: {"sync": create_rule(name)} for name in RULES_OF_EACH_KIND},
    "warm_up": {"sync": LocalSGD(sync_every=PERIOD, warmup_steps=4)},
    "two_optimizers": {"sync": DILOCO, "optimizers": 2},
    "not_finite": {"sync": LEADER, "has_scaler": True, "poisoned_step": 2},
    "evaluates": {"sync": DILOCO, "evaluates": True},
    "schedule": {"sync": DILOCO, "options": {"schedule": shoal.schedules.cosine()}},
    "declared_accumulation": {"sync": LEADER, "local_batch": 2 * BATCH, "samples": 80},
}
"""The settings with which a plain loop and ``fleet.backward`` must end with the same weights."""
ACCUMULATING = {"style": "plain", "accumulation": 2, "has_scaler": True}
UNEVEN = {"one_cycle": "background", "cosine": "total-count", "own_cosine": "total-count"}
"""The decays that are planned for workers of equal speed, and the triggers under which those differ."""
CASES = {
    **{
        f"{name}-{style}": Case(style, **settings)
        for name, settings in PAIRS.items()
        for style in ("plain", "explicit")
    },
    "accumulating_leader": Case(sync=LEADER, samples=80, **ACCUMULATING),
    "accumulating_diloco": Case(sync=DILOCO, samples=80, **ACCUMULATING),
    "uneven_diloco": Case(
        sync=DiLoCo(sync_every=4, fragments=2, delay=1, outer_lr=0.7, outer_momentum=0.9),
        **ACCUMULATING,
    ),
    "uneven_eamsgd": Case(sync=create_rule("eamsgd"), **ACCUMULATING),
    "uneven_powersgd": Case(sync=PowerSGD(), **ACCUMULATING),
    **{
        decay: Case(
            sync=LEADER, samples=400, decay=decay, options={"trigger": trigger}, **ACCUMULATING
        )
        for decay, trigger in UNEVEN.items()
    },
    "two_passes": Case("two_passes", DILOCO, samples=80),
    "updates": Case("updates", DILOCO, accumulation=2),
}


def create_data(samples):
    inputs = torch.randn(samples, 5, generator=torch.Generator().manual_seed(1))
    return TensorDataset(inputs, inputs[:, :2].sin(), torch.arange(samples))


def create_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 2))


def create_optimizers(model, count):
    parameters = list(model.parameters())
    return [torch.optim.SGD(parameters[i::count], lr=0.05, momentum=0.5) for i in range(count)]


def create_scheduler(optimizer):
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)


def create_decay(name, optimizer, updates):
    schedulers = torch.optim.lr_scheduler
    if name == "one_cycle":
        return schedulers.OneCycleLR(optimizer, 0.05, updates)
    if name == "cosine":
        return schedulers.CosineAnnealingLR(optimizer, updates)
    return schedulers.LambdaLR(optimizer, lambda n: (1 + math.cos(math.pi * n / updates)) / 2)


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().clone()


class Training:
    def __init__(self, case, directory):
        self.case = case
        self.directory = directory
        self.model = DistributedDataParallel(create_model())
        self.optimizers = create_optimizers(self.model, case.optimizers)
        data = create_data(case.samples)
        self.loader = DataLoader(data, BATCH, sampler=DistributedSampler(data))
        self.scheduler = create_scheduler(self.optimizers[0])
        if case.decay:
            updates = EPOCHS * len(self.loader) // case.accumulation
            self.scheduler = create_decay(case.decay, self.optimizers[0], updates)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, enabled=case.has_scaler)
        self.seen = {"batches": [], "indices": [], "between_epochs": [], "evaluated": []}

    def run(self):
        case = self.case
        options = {"sync": case.sync, "seed": 0, "unregistered_state": "ignore", **case.options}
        with shoal.init(self.model, self.optimizers, **options) as self.fleet:
            getattr(self, f"train_{case.style}")()
            self.seen |= {"rank": self.fleet.rank, "samples": self.fleet.samples_seen}
            return self.seen | {"weights": flatten(self.model)}

    def find_loss(self, inputs, targets, indices):
        self.seen["batches"].append(indices.tolist())
        loss = nn.functional.mse_loss(self.model(inputs), targets)
        is_poisoned = self.fleet.step_count == self.case.poisoned_step and self.fleet.rank == 1
        return loss * torch.nan if is_poisoned else loss

    def train_explicit(self):
        def read_weights(model, _):
            self.seen["evaluated"].append(flatten(model))
            return {"nothing": (0, 1)}

        fleet = self.fleet
        for _ in fleet.epochs(EPOCHS):
            for batch in fleet.batches(self.loader, local_batch=self.case.local_batch):
                fleet.backward(self.find_loss(*batch))
                if fleet.step():
                    self.scheduler.step()
            fleet.evaluate(torch.zeros(2), read_weights, local_batch=1)

    def train_plain(self):
        case, fleet, scaler = self.case, self.fleet, self.scaler
        accumulation = case.local_batch // BATCH if case.local_batch else case.accumulation
        for _ in fleet.epochs(EPOCHS):
            for i, batch in enumerate(fleet.batches(self.loader, local_batch=case.local_batch)):
                self.seen["indices"].append(i)
                is_update = (i + 1) % accumulation == 0
                with nullcontext() if is_update else self.model.no_sync():
                    scaler.scale(self.find_loss(*batch) / accumulation).backward()
                if "trigger" in case.options and fleet.rank == 1:
                    time.sleep(0.04)  # far longer than a batch takes on a busy machine
                if is_update:
                    for optimizer in self.optimizers:
                        scaler.step(optimizer)
                    scaler.update()
                    self.model.zero_grad()
                    self.scheduler.step()
                    self.seen["last_lr"] = self.optimizers[0].param_groups[0]["lr"]
            if case.evaluates:
                fleet.evaluate(torch.zeros(2), lambda *_: {"nothing": (0, 1)}, local_batch=1)
            # As after the validation of a moving average.
            self.model.load_state_dict(copy.deepcopy(self.model.state_dict()))
            self.seen["between_epochs"].append(flatten(self.model))
            if dist.get_rank() == 0:
                safetensors.torch.save_model(self.model.module, self.directory / "own.safetensors")
            dist.barrier()

    def train_two_passes(self):
        (optimizer,) = self.optimizers
        for _ in self.fleet.epochs(EPOCHS):
            for inputs, targets, indices in self.fleet.batches(self.loader):
                optimizer.zero_grad()
                for half in (slice(0, 2), slice(2, 4)):
                    (self.find_loss(inputs[half], targets[half], indices[half]) / 2).backward()
                optimizer.step()
                self.scheduler.step()

    def train_updates(self):
        (optimizer,) = self.optimizers
        torch.manual_seed(dist.get_rank())
        for _ in self.fleet.updates(4 * PERIOD, local_batch=2 * BATCH):
            for context in (self.model.no_sync, nullcontext):
                indices = torch.randint(self.case.samples, (BATCH,))
                with context():
                    (self.find_loss(*self.loader.dataset[indices]) / 2).backward()
            optimizer.step()
            optimizer.zero_grad()
            self.scheduler.step()


class Warnings(logging.Handler):
    def __init__(self):
        super().__init__(logging.WARNING)
        self.messages = []

    def emit(self, record):
        self.messages.append(record.getMessage())


def main(directory, *names):
    shoal.init_process_group()
    dist.init_process_group("gloo")
    warnings = Warnings()
    logging.getLogger("shoal").addHandler(warnings)
    for name in names or CASES:
        warnings.messages = []
        seen = Training(CASES[name], Path(directory)).run()
        torch.save(seen | {"warnings": warnings.messages}, f"{directory}/{name}-{seen['rank']}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
