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

MODES = {
    "allreduce": {"scaling": shoal.scaling.Dynamic(reference_batch=4)},
    "leader": {"sync": sync.Leader(sync_every=4)},
    "diloco": {"sync": sync.DiLoCo(sync_every=4)},
    "parameter_server": {"sync": sync.EASGD(sync_every=4), "trigger": "background"},
    "background": {"sync": sync.Leader(sync_every=4), "trigger": "background"},
    "groups": {"sync": sync.Leader(sync_every=4)},
}


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4, bias=False), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 2))


def make_data():
    # Multiples of 1/16 have the same bits on every CPU, as the dataset fingerprint requires.
    x = torch.randint(-32, 32, (128, 4), generator=torch.Generator().manual_seed(0)) / 16
    return x, (x.sum(1) > 0).long(), torch.arange(len(x))


def train(mode, interrupt=False):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    average = torch.optim.swa_utils.AveragedModel(model[3])
    options = {"schedule": shoal.schedules.cosine(), "device": "cpu", **MODES[mode]}
    if "trigger" in options and not interrupt:
        # In the background, a schedule follows sample counts whose arrival depends on timing.
        del options["schedule"]
    data, trained = make_data(), []
    with shoal.init(model, optimizer, run_dir="run", resume=not interrupt, **options) as fleet:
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
    train(**vars(parser.parse_args()))
