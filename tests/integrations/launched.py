"""Scripts for ``shoal run``, and ``python launched.py DIRECTORY CASE...``, which launches them.

The libraries take longer to import than these scripts to train, so every run is forked from one process.
Each worker writes what its function returns to ``CASE/WORKER.json``.
"""

import json
import os
import signal
import sys
from pathlib import Path

import accelerate
import torch
from torch import nn
from torch.utils.data import DataLoader

import shoal
from shoal.integrations.accelerate import Accelerator

WORKER = os.environ.get("SHOAL_WORKER")
DATA = torch.randn(32, 2, 3, generator=torch.Generator().manual_seed(0))


def accelerate_loop(kind):
    options = {"cpu": True, "gradient_accumulation_steps": 2}
    accelerator = (accelerate.Accelerator if kind == "ddp" else Accelerator)(**options)
    model = nn.Linear(3, 3, bias=False)
    nn.init.eye_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, 12)
    loaders = DataLoader(DATA[:24], 4), DataLoader(DATA[:18], 4)
    model, optimizer, scheduler, loader, validation = accelerator.prepare(
        model, optimizer, scheduler, *loaders
    )
    for epoch in range(3) if kind == "ddp" else accelerator.epochs(3):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(nn.functional.mse_loss(model(batch[:, 0]), batch[:, 1]))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        outputs = []
        for batch in validation:
            if (kind, WORKER, epoch) == ("kill", "w0", 0):
                os.kill(os.getpid(), signal.SIGKILL)
            with torch.no_grad():
                outputs += accelerator.gather_for_metrics(model(batch[:, 0])).tolist()
    return outputs, scheduler.get_last_lr(), len(loader), accelerator.num_processes


def accelerate_gan(kind):
    options = {"cpu": True, "gradient_accumulation_steps": 2}
    accelerator = (accelerate.Accelerator if kind == "ddp" else Accelerator)(**options)
    torch.manual_seed(0)
    models = nn.Linear(3, 3), nn.Linear(3, 1)
    optimizers = [torch.optim.Adam(model.parameters(), lr=0.05) for model in models]
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.9)
    generator, critic, first, second, scheduler, loader = accelerator.prepare(
        *models, *optimizers, scheduler, DataLoader(DATA[:24], 4)
    )
    for epoch in range(3) if kind == "ddp" else accelerator.epochs(3):
        for batch in loader:
            with accelerator.accumulate(generator, critic):
                fake = generator(batch[:, 0])
                accelerator.backward((fake - batch[:, 1]).square().mean())
                first.step()
                scheduler.step()
                first.zero_grad()
                if (kind, WORKER, epoch, accelerator.sync_gradients) == ("kill", "w0", 1, True):
                    os.kill(os.getpid(), signal.SIGKILL)
                accelerator.backward((critic(fake.detach()) - 1).square().mean())
                second.step()
                second.zero_grad()
    return [model.weight.tolist() for model in models]


def plain_accelerator(_):
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(*accelerate.Accelerator(cpu=True).prepare(model, optimizer)) as fleet:
        for x in fleet.steps(torch.ones(8, 4), local_batch=4, max_steps=1):
            fleet.backward(model(x).square().mean())
            fleet.step()
    return fleet.step_count


def accelerate_setup(_):
    """Uses collectives before and after training. Rank 0 is replaced in between."""
    from accelerate.utils import broadcast_object_list, gather_object

    (folder,) = broadcast_object_list([WORKER])
    accelerator, model = Accelerator(cpu=True), nn.Linear(4, 1)
    first_rank = accelerator.process_index
    with accelerator.split_between_processes(list("abc")) as letters:
        letters = gather_object([first_rank, *letters])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(DATA[:, 0, :1], 4))
    seen = sum(len(accelerator.gather_for_metrics(batch)) for batch in loader)
    for epoch in accelerator.epochs(2):
        for batch in loader:
            if (WORKER, epoch) == ("w0", 1):
                os.kill(os.getpid(), signal.SIGKILL)
            accelerator.backward(model(batch.expand(-1, 4)).mean())
            optimizer.step()
    accelerator.end_training()
    return folder, letters, seen, gather_object([[first_rank, accelerator.process_index]])


def accelerate_outside(kind):
    """Uses collectives in a worker's turn, and after it has taken a batch from a prepared loader."""
    accelerator = (accelerate.Accelerator if kind == "ddp" else Accelerator)(cpu=True)
    rank, loader = accelerator.process_index, accelerator.prepare(DataLoader(DATA, 4))
    with accelerator.main_process_first():
        accelerator.wait_for_everyone()
    if (
        accelerator.is_main_process and kind != "ddp"
    ):  # There, starting a loader may be a collective.
        next(iter(loader))
    ranks = accelerator.gather(torch.tensor([rank])).tolist()
    batches = iter(loader)
    next(batches)
    accelerator.wait_for_everyone()
    received = accelerate.utils.broadcast_object_list([rank])
    with accelerator.split_between_processes(list("abc")) as letters:
        letters = accelerate.utils.gather_object(letters)
    if kind != "ddp":  # The launcher expects training.
        model = nn.Linear(3, 1)
        model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        for _ in accelerator.epochs(1):
            for batch in loader:
                accelerator.backward(model(batch).mean())
                optimizer.step()
        accelerator.end_training()
    return ranks, received, letters


def run_case(case, name):
    function, _, argument = case.partition("-")
    Path(f"{name}.json").write_text(json.dumps(globals()[function](argument)))


def run_ddp_rank(case, rank):
    variables = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": 2, "MASTER_ADDR": "127.0.0.1"}
    os.environ.update({key: str(value) for key, value in variables.items()})
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.distributed.init_process_group(
        "gloo", f"file://{Path.cwd()}/store", rank=rank, world_size=2
    )
    run_case(case, f"w{rank}")


def launch(directory, case):
    from tests.support import forked

    os.makedirs(directory / case)
    os.chdir(directory / case)
    if case.endswith("-ddp"):
        ranks = [FORK.Process(target=run_ddp_rank, args=(case, rank)) for rank in range(2)]
        for process in ranks:
            process.start()
        return
    options = ["--sync", "local_sgd:sync_every=1"] if case.endswith("-local_sgd") else []
    forked.main(
        [
            "run",
            *options,
            "--workers",
            "2:2",
            "--no-report",
            "--patience",
            "40",
            "--run-dir",
            "run",
            __file__,
            case,
        ]
    )


if __name__ == "__main__" and WORKER:
    run_case(sys.argv[1], WORKER)
elif __name__ == "__main__":
    FORK = torch.multiprocessing.get_context("fork")
    for name in sys.argv[2:]:
        launcher = FORK.Process(target=launch, args=(Path(sys.argv[1]), name))
        launcher.start()
        launcher.join()
        (Path(sys.argv[1]) / name / "exit").write_text(str(launcher.exitcode))
