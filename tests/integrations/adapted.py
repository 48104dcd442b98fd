"""An unedited Lightning script, and ``python adapted.py DIRECTORY RUNS``, which starts it in several ways.

``RUNS`` is a JSON list of ``[folder, launcher's options, script's arguments]``. Options of ``"ddp N"`` start
real DDP instead of ``shoal run``. All runs are forked from one process, which has imported Lightning.

The script's arguments are cases. Each is one ``fit()``, whose rank 0 writes ``CASE.json``. ``kill=STEP:RANK``
applies once, to the cases after them.
"""

import csv
import importlib
import json
import os
import shlex
import signal
import sys
import time
import uuid
import warnings
from pathlib import Path

import torch
import torch.distributed as dist
import torchmetrics
from torch import nn
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    Subset,
    TensorDataset,
    WeightedRandomSampler,
)

L = importlib.import_module(os.environ.get("LIGHTNING_PACKAGE", "lightning.pytorch"))
SAMPLES = torch.randn(2, 48, 3, generator=torch.Generator().manual_seed(0))
FAULTS = {}


def take(count):
    return TensorDataset(*SAMPLES[:, :count])


class Stream(IterableDataset):
    def __iter__(self):
        return (take(24)[i] for i in range(dist.get_rank(), 24, dist.get_world_size()))


class Buckets:
    """A batch sampler that divides the samples itself, and that only the script tells the epoch."""

    def __init__(self, rank, size):
        self.batches = [list(range(i, i + 2 + i % 3)) for i in range(0, 24, 4)][rank::size]
        self.shift = 0

    def __len__(self):
        return len(self.batches)

    def __iter__(self):
        return ([index + self.shift for index in batch] for batch in self.batches)


class Model(L.LightningModule):
    """Its weights depend on each rank's batches, their numbers, and how often a batch's hook runs."""

    def __init__(self, load=None):
        super().__init__()
        self.load = load or (lambda _: DataLoader(take(37), 4, shuffle=True))
        self.layers = nn.Sequential(nn.Linear(3, 3, bias=False), nn.BatchNorm1d(3))
        self.register_buffer("average", torch.zeros(3, 3))
        self.samples = torchmetrics.SumMetric()

    def setup(self, stage):
        if stage == "fit":  # DDP has just reset the seed.
            nn.init.normal_(self.layers[0].weight)
            self.sizes = [self.trainer.world_size, self.trainer.num_devices, dist.get_world_size()]

    def prepare_data(self):
        Path("prepared").touch()

    def train_dataloader(self):
        return self.load(self)

    def val_dataloader(self):
        return DataLoader(take(12), 2)

    test_dataloader = val_dataloader

    def on_train_epoch_start(self):
        if isinstance(batches := getattr(self, "buckets", None), Buckets):
            batches.shift = self.current_epoch

    def inject_faults(self):
        step, rank = self.global_step, self.global_rank
        if f"{step}:{rank}" in FAULTS.get("kill", ()) and not Path(f"killed{step}").exists():
            Path(f"killed{step}").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def compute_loss(self, batch):
        x, y = batch if isinstance(batch, list) else (batch["a"][0] + batch["b"][0], batch["a"][1])
        return (self.layers(x) - y).square().mean()

    def training_step(self, batch, batch_idx):
        self.inject_faults()
        self.log("size", float(self.trainer.world_size))
        return self.compute_loss(batch) * (1 + batch_idx / 9)

    def on_train_batch_end(self, *_):
        self.average = (self.average + self.layers[0].weight.detach()) / 2

    def validation_step(self, batch):
        self.log("val", self.compute_loss(batch), sync_dist=True)

    def test_step(self, batch):
        self.samples.update(len(batch[0]))
        self.log("test", self.compute_loss(batch), sync_dist=True)

    def on_test_epoch_end(self):
        count = self.samples.sum_value.clone()
        dist.all_reduce(count)
        gathered = self.all_gather(self.samples.sum_value).sum(0)
        self.log_dict({"metric": self.samples.compute(), "sum": count, "gathered": gathered})

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.5)
        total = self.trainer.estimated_stepping_batches
        self.sizes += [total, self.trainer.num_training_batches]
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: 1 - n / (total + 1))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Manual(Model):
    def __init__(self, load=None):
        super().__init__(load)
        self.automatic_optimization = False

    def training_step(self, batch):
        self.inject_faults()
        for optimizer in self.optimizers():
            optimizer.zero_grad()
            self.manual_backward(self.compute_loss(batch))
            optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.SGD(layer.parameters(), lr=0.05) for layer in self.layers]


def load_weighted(_):
    generator = torch.Generator().manual_seed(1)
    return DataLoader(take(30), 3, sampler=WeightedRandomSampler(range(1, 31), 22, True, generator))


def load_shard(module):
    trainer = module.trainer
    return DataLoader(Subset(take(36), range(trainer.global_rank, 36, trainer.world_size)), 4)


def load_buckets(module):
    module.buckets = Buckets(dist.get_rank(), dist.get_world_size())
    return DataLoader(take(30), batch_sampler=module.buckets)


def load_unsized(_):
    class Batches:
        def __iter__(self):
            return ([index, index + 1] for index in range(dist.get_rank(), 16, 2))

    return DataLoader(take(30), batch_sampler=Batches())


def load_stateful(_):
    from torchdata.stateful_dataloader import StatefulDataLoader

    warnings.filterwarnings("ignore", "'set_vital' is deprecated")
    return StatefulDataLoader(take(37), 4)


def load_own_sampler(_):
    return DataLoader(take(37), 4, sampler=DistributedSampler(take(37), seed=5, drop_last=True))


OWN = {"use_distributed_sampler": False}
CASES = {
    "padded": {"accumulate_grad_batches": 2, "val_check_interval": 0.5},
    "steps": {"max_steps": 12, "val_check_interval": 2, "log_every_n_steps": 3},
    "sequential": {"load": lambda _: DataLoader(take(37), 4, drop_last=True)},
    "limited": {"limit_train_batches": 3, "accumulate_grad_batches": 2},
    "fraction": {"limit_train_batches": 0.7},
    "overfit": {"load": lambda _: DataLoader(take(37), 4), "overfit_batches": 2},
    "weighted": {"load": load_weighted},
    "own_sampler": {"load": load_own_sampler, "reload_dataloaders_every_n_epochs": 1},
    "undivided": {"load": lambda _: DataLoader(take(10), 4), **OWN},
    "shard": {"load": load_shard, **OWN},
    "buckets": {"load": load_buckets, **OWN},
    "unsized": {"load": load_unsized, "max_steps": 8, **OWN},
    "stateful": {"load": load_stateful},
    "stream": {"load": lambda _: DataLoader(Stream(), 4), "max_steps": 8},
    "two_loaders": {
        "load": lambda _: {"a": DataLoader(take(24), 4), "b": DataLoader(take(16), 4)},
        "accumulate_grad_batches": 2,
    },
    "manual": {"module": Manual},
}


def choose_strategy(case):
    if case == "padded":
        return L.strategies.DDPStrategy(find_unused_parameters=True, process_group_backend="gloo")
    return "ddp"


def train(case):
    options = dict(CASES.get(case, {}))
    L.seed_everything(3, verbose=False)
    module = options.pop("module", Model)(options.pop("load", None))
    # As with Hydra, each process chooses another directory.
    directory = Path("out", case, time.strftime("%H-%M-%S") + uuid.uuid4().hex)
    saver = L.callbacks.ModelCheckpoint(filename="{epoch}-{step}-{val:.2f}", save_top_k=-1)
    settings = {
        "strategy": choose_strategy(case),
        "devices": 4 if "SHOAL_ADAPT" in os.environ else int(os.environ["WORLD_SIZE"]),
        "max_epochs": 3,
        "log_every_n_steps": 2,
        "default_root_dir": directory,
        "logger": L.loggers.CSVLogger(directory / "csv", flush_logs_every_n_steps=1),
        "callbacks": [saver],
    }
    quiet = {"enable_progress_bar": False, "enable_model_summary": False}
    trainer = L.Trainer(accelerator="cpu", **quiet, **settings | options)
    if os.environ.get("SHOAL_WORKER") in ("w0", "w1"):
        ranks = trainer.global_rank, L.utilities.rank_zero_only.rank, trainer.world_size
        assert ranks == (int(os.environ["RANK"]),) * 2 + (2,), ranks
    trainer.fit(module)
    state = {name: value.tolist() for name, value in module.state_dict().items()}
    (scores,) = trainer.test(module, verbose=False)
    if not trainer.is_global_zero:
        return
    root = Path(trainer.default_root_dir)
    rows = csv.DictReader(Path(trainer.logger.log_dir, "metrics.csv").read_text().splitlines())
    result = {
        "state": state,
        "sizes": [*module.sizes, trainer.global_step, trainer.current_epoch],
        "scores": scores,
        "log": [{key: float(value) for key, value in row.items() if value} for row in rows],
        "files": sorted(
            os.path.relpath(path, root) for path in Path("out", case).rglob("*") if path.is_file()
        ),
    }
    Path(f"{case}.json").write_text(json.dumps(result))


def run_script(arguments):
    warnings.filterwarnings("ignore", ".*(many workers|LeafSpec|During .trainer.test|to overfit)")
    warnings.filterwarnings("ignore", "torch.distributed.nn.functional.all_gather is deprecated")
    for argument in arguments:
        if "=" in argument:
            name, _, value = argument.partition("=")
            FAULTS[name] = value.split(",")
        else:
            train(argument)


def run_ddp_rank(rank, size, port, arguments):
    variables = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": size}
    variables |= {"LOCAL_WORLD_SIZE": size, "GROUP_RANK": 0, "TORCHELASTIC_RUN_ID": "ddp"}
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "GLOO_SOCKET_IFNAME": "lo"}
    os.environ.update({key: str(value) for key, value in variables.items()})
    run_script(arguments)


def launch(directory, options, arguments):
    os.makedirs(directory, exist_ok=True)
    os.chdir(directory)
    output = os.open("output", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for stream in (1, 2):
        os.dup2(output, stream)
    if not options.startswith("ddp"):
        fixed = ["run", "--no-report", "--patience", "40", "--run-dir", "run"]
        forked.main([*fixed, *shlex.split(options), __file__, *arguments.split()])
    size, port = int(options.split()[1]), reserve_port("127.0.0.1")
    work = [(rank, size, port, arguments.split()) for rank in range(size)]
    ranks = [FORK.Process(target=run_ddp_rank, args=each) for each in work]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
    sys.exit(any(process.exitcode for process in ranks))


if __name__ == "__main__" and "SHOAL_WORKER" in os.environ:
    run_script(sys.argv[1:])
elif __name__ == "__main__":
    from shoal.launcher.worker.ports import reserve_port
    from tests.support import forked

    for name in (*forked.PRELOAD, *forked.worker_main.TRAINING_MODULES, "shoal.cli"):
        importlib.import_module(name)
    FORK = torch.multiprocessing.get_context("fork")
    codes = []
    for folder, *run in json.loads(sys.argv[2]):
        launcher = FORK.Process(target=launch, args=(Path(sys.argv[1], folder), *run))
        launcher.start()
        launcher.join()
        codes.append(launcher.exitcode)
    print(json.dumps(codes))
