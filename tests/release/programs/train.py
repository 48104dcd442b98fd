"""Train a small BatchNorm classifier in ./run under the given sync mode."""

import argparse
import json
import os
import signal
import time
from pathlib import Path

import torch
from torch import nn

import shoal
from shoal import sync

# Functions build the settings that 0.1.0 lacks, so that it can still import this file.
MODES = {
    "allreduce": {"scaling": shoal.scaling.Dynamic(reference_batch=4)},
    "leader": {"sync": sync.Leader(sync_every=4)},
    "diloco": {"sync": sync.DiLoCo(sync_every=4)},
    "parameter_server": {"sync": sync.EASGD(sync_every=4), "trigger": "background"},
    "background": {"sync": sync.Leader(sync_every=4), "trigger": "background"},
    "groups": {"sync": sync.Leader(sync_every=4)},
    "groups_mean": {"sync": sync.LocalSGD(sync_every=4)},
    "local_sgd": {"sync": sync.LocalSGD(sync_every=4), "wire": "bf16"},
    "total_count": {"sync": sync.Leader(sync_every=4), "trigger": "total-count"},
    "fixed_shards": {"sync": sync.LocalSGD(sync_every=4), "shards": "fixed"},
    "nested_leaders": {"sync": sync.Leader(sync_every=4, groups=2, global_sync_every=8)},
    "gated": lambda: {"sync": sync.LeaderGated(sync_every=4)},
    "powersgd": {"sync": sync.PowerSGD(rank=1)},
    "slowmo": {"sync": sync.SlowMo(sync_every=4)},
    "downpour": {"sync": sync.Downpour(sync_every=4), "trigger": "background"},
    "sparse_loco": lambda: {"sync": sync.SparseLoCo(sync_every=4, density=0.25)},
    "sparse_loco_overlap": lambda: {
        "sync": sync.SparseLoCo(sync_every=4, density=0.25, residual="buffer", overlap=True)
    },
    "frozen": {},
    "stream": {},
    "loader": {},
    "advised": lambda: {"scaling": shoal.scaling.Measured("study"), "batch_policy": "advised"},
}


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4, bias=False), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 2))


def make_data():
    # Multiples of 1/16 have the same bits on every CPU, as the dataset fingerprint requires.
    x = torch.randint(-32, 32, (128, 4), generator=torch.Generator().manual_seed(0)) / 16
    return x, (x.sum(1) > 0).long(), torch.arange(len(x))


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        yield from zip(*make_data(), strict=True)


def make_source(mode):
    if mode == "loader":
        data = torch.utils.data.TensorDataset(*make_data())
        sampler = torch.utils.data.RandomSampler(data, generator=torch.Generator().manual_seed(1))
        return torch.utils.data.DataLoader(data, batch_size=4, sampler=sampler)
    return Stream() if mode == "stream" else make_data()


def train(mode, interrupt=False, resume=False):
    model = make_model()
    if mode == "frozen":  # Large enough to be stored in a file of its own.
        table = torch.arange(2**15).remainder(7).float()
        model.register_parameter("table", nn.Parameter(table, requires_grad=False))
        model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    average = torch.optim.swa_utils.AveragedModel(model[3])
    settings = MODES[mode]() if callable(MODES[mode]) else MODES[mode]
    options = {"schedule": shoal.schedules.cosine(), "device": "cpu", **settings}
    if mode == "stream" or ("trigger" in options and not interrupt):
        # A stream has no length. In the background, the sample counts depend on timing.
        del options["schedule"]
    data, trained = make_source(mode), []
    with shoal.init(model, optimizer, run_dir="run", resume=resume, **options) as fleet:
        if mode == "allreduce":
            fleet.register("average", average)
        for epoch in fleet.epochs(3):
            for step, (x, y, index) in enumerate(fleet.batches(data, local_batch=4)):
                fleet.backward(nn.functional.cross_entropy(model(x), y))
                if fleet.step():
                    average.update_parameters(model[3])
                    trained += index.tolist()
                if interrupt:
                    if (epoch, step) == (1, 4) and fleet.is_primary:
                        launcher = json.loads(Path("run/control.json").read_text())["pid"]
                        os.kill(launcher, signal.SIGTERM)
                    time.sleep(0.15)  # Recording only: lets the stop arrive within the epoch.
        fleet.save("final.safetensors")
        result = {"trained": trained, "steps": fleet.step_count, "samples": fleet.samples_seen}
        if mode == "allreduce":
            result["average"] = average.module.weight.tolist()
        Path(f"worker-{os.getpid()}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mode", choices=MODES)
    parser.add_argument("--interrupt", action="store_true", help="stop in the second epoch")
    parser.add_argument("--resume", action="store_true")
    train(**vars(parser.parse_args()))
