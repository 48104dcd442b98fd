"""Time a step of each framework under shoal against its own DDP, on two workers.

The group ``collective`` times a raw loop with an all-reduce in its loss against the same under DDP.
The group ``transformers`` times an unedited Trainer script under ``--adapt``.
The groups ``adapted`` and ``adapted-3m`` time an unedited Lightning script under ``--adapt``. It logs its loss,
and keeps a list that grows in every step.

Both jobs stay alive and take turns: a worker waits on a socket before each block of steps.
"""

from __future__ import annotations

import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler, StackDataset

from benchmarks.launch import MALLOC_SETTINGS, environment, shoal_run, stop_process
from benchmarks.models import LAYERS, LOCAL_BATCH, data, mlp
from benchmarks.pairing import paired

GROUPS = (
    "transformers",
    "accelerate",
    "collective",
    "adapted",
    "adapted-3m",
)
SIZE, WORKERS, BLOCK_STEPS, WARMUP_PAIRS = "351k", 2, 20, 2


def run(groups: Sequence[str], *, quick: bool) -> list[dict[str, object]]:
    return [compare(framework, pairs=3 if quick else 30) for framework in groups]


def compare(framework: str, pairs: int) -> dict[str, object]:
    seconds: dict[str, list[float]] = {"shoal": [], "ddp": []}
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        jobs, servers, links = [], {}, {}
        for side in seconds:
            path = Path(directory, side)
            server = servers[side] = stack.enter_context(
                socket.create_server(str(path), family=socket.AF_UNIX)
            )
            server.settimeout(120)
            jobs.append(start_job(framework, path, (pairs + WARMUP_PAIRS) * BLOCK_STEPS + 1))
            stack.callback(stop_process, jobs[-1])
        for side, server in servers.items():
            links[side] = [stack.enter_context(server.accept()[0]) for _ in range(WORKERS)]
        for pair in range(pairs + WARMUP_PAIRS):
            for side in sorted(seconds, reverse=bool(pair % 2)):
                for link in links[side]:
                    link.sendall(b".")
                seconds[side].append(
                    max(struct.unpack("d", link.recv(8))[0] for link in links[side])
                )
        for link in links["shoal"] + links["ddp"]:
            link.close()
        for job in jobs:
            job.wait(60)
    ours, theirs = (values[WARMUP_PAIRS:] for values in seconds.values())
    return paired(
        f"{framework.partition('-')[0]}_{find_size(framework)}",
        "s per step",
        ours,
        theirs,
        peer=f"{framework} DDP",
    ).as_dict()


def find_size(group: str) -> str:
    return group.partition("-")[2] or SIZE


def start_job(framework: str, path: Path, steps: int) -> subprocess.Popen[bytes]:
    script = [__file__, framework, str(path), str(steps)]
    if path.name != "ddp":
        options = ["--no-report", "--hang-seconds", "300"]
        if framework.startswith("adapted"):
            options += ["--adapt", "lightning"]
        elif framework == "transformers":
            options += ["--adapt", "transformers"]
        return shoal_run(*options, *script, directory=path.with_suffix(".run"), workers=WORKERS)
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={WORKERS}"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    variables = environment({"GLOO_SOCKET_IFNAME": "lo", **MALLOC_SETTINGS})
    return subprocess.Popen([*command, *script], env=variables, stdout=subprocess.DEVNULL)


class TimedModel(torch.nn.Module):
    """Reports the time of each block of steps, and waits for its next turn."""

    def __init__(self, path: Path, size: str = SIZE) -> None:
        super().__init__()
        self.net, self.path, self.steps = mlp(LAYERS[size]), path, 0
        self.link = socket.socket(socket.AF_UNIX)

    def forward(self, x, labels):
        if self.steps % BLOCK_STEPS == 0:
            if self.steps:
                self.link.sendall(
                    struct.pack("d", (time.perf_counter() - self.start) / BLOCK_STEPS)
                )
            else:
                self.link.connect(str(self.path))
            self.link.recv(1)
            self.start = time.perf_counter()
        self.steps += 1
        return {"loss": cross_entropy(self.net(x), labels)}


def train_adapted(model, optimizer, dataset, path: Path) -> None:
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            loss = self.model(**batch)["loss"]
            self.log("loss", loss, on_epoch=True, batch_size=LOCAL_BATCH)
            self.losses.append(loss.item())
            return loss

        def configure_optimizers(self):
            return optimizer

    module = Module()
    module.model = model
    module.losses = []
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(accelerator="cpu", devices=WORKERS, max_epochs=1, **quiet)
    trainer.fit(module, DataLoader(dataset, LOCAL_BATCH, shuffle=True))


def train_transformers(model, optimizer, dataset, path: Path) -> None:
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        str(path.with_name("output")),
        per_device_train_batch_size=LOCAL_BATCH,
        num_train_epochs=1,
        use_cpu=True,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    Trainer(model, arguments, train_dataset=dataset, optimizers=(optimizer, None)).train()


def train_accelerate(model, optimizer, dataset, path: Path) -> None:
    import accelerate

    from shoal.integrations.accelerate import Accelerator

    is_shoal = path.name == "shoal"
    accelerator = (Accelerator if is_shoal else accelerate.Accelerator)(cpu=True)
    loader = DataLoader(dataset, LOCAL_BATCH, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for _ in accelerator.epochs(1) if is_shoal else range(1):
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
    # If DDP is the group's last owner, freeing it can deadlock with a Gloo thread that needs the GIL.
    if is_shoal:
        accelerator.end_training()


def train_collective(model, optimizer, dataset, path: Path) -> None:
    """Train a raw DDP loop that divides its loss by a count over all ranks, as DETR does."""
    import torch.distributed as dist

    import shoal

    if is_shoal := path.name == "shoal":
        shoal.init_process_group()
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
    loader = DataLoader(dataset, LOCAL_BATCH, sampler=DistributedSampler(dataset))
    fleet = shoal.init(model, optimizer) if is_shoal else None
    for _ in fleet.epochs(1) if fleet else range(1):
        for batch in fleet.batches(loader) if fleet else loader:
            loss, count = model(**batch)["loss"], torch.ones(1)
            dist.all_reduce(count)
            if fleet:
                fleet.backward(loss / count.item())
                fleet.step()
            else:
                (loss / count.item()).backward()
                optimizer.step()
                optimizer.zero_grad()


def run_worker(framework: str, path: Path, steps: int) -> None:
    size = find_size(framework)
    x, labels = data(LAYERS[size][0], steps * WORKERS * LOCAL_BATCH)
    model = TimedModel(path, size)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    train = {
        "transformers": train_transformers,
        "accelerate": train_accelerate,
        "collective": train_collective,
        "adapted": train_adapted,
    }[framework.partition("-")[0]]
    train(model, optimizer, StackDataset(x=x, labels=labels), path)


if __name__ == "__main__":
    run_worker(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
