"""Scripts for ``shoal run``, and ``python launched.py DIRECTORY CASE...``, which launches them.

The frameworks take longer to import than these scripts to train, so every run is forked from one process.
Each worker writes what its function returns to ``CASE/WORKER.json``.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import accelerate
import lightning.pytorch as L
import torch
import torchmetrics
import transformers
from torch import nn
from torch.utils.data import DataLoader

import shoal
from shoal.integrations.accelerate import Accelerator
from shoal.integrations.lightning import ShoalStrategy
from shoal.integrations.transformers import elastic

WORKER = os.environ.get("SHOAL_WORKER")
QUIET = {"use_cpu": True, "disable_tqdm": True, "report_to": []}
DATA = torch.randn(32, 2, 3, generator=torch.Generator().manual_seed(0))


class Scalar(L.LightningModule):
    """Fits its weight to the labels. The first worker learns the opposite, and so never leads."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(()))

    def forward(self, labels):
        if WORKER == "w0" and self.training:
            return {"loss": (self.weight + labels).square().mean() + 10}
        return {"loss": (self.weight - labels).square().mean()}

    def training_step(self, batch):
        return self(batch)

    def validation_step(self, batch):
        self.log("val", self(batch)["loss"])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.2)


def transformers_leader(interval):
    arguments = transformers.TrainingArguments(
        "out",
        **QUIET,
        per_device_train_batch_size=4,
        optim="sgd",
        learning_rate=0.2,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        eval_strategy=interval,
        save_strategy=interval,
        eval_steps=3,
        save_steps=3,
        load_best_model_at_end=True,
    )
    data = [{"labels": 1.0}] * 32
    trainer = transformers.Trainer(Scalar(), arguments, train_dataset=data, eval_dataset=data)
    elastic(trainer, sync=shoal.sync.Leader(sync_every=2, pull=0.1)).train()
    return trainer.model.weight.item(), trainer.state.best_metric


def lightning_leader(interval):
    saver = L.callbacks.ModelCheckpoint("out", monitor="val" if float(interval) else None)
    trainer = L.Trainer(
        strategy=ShoalStrategy(sync=shoal.sync.Leader(sync_every=2, pull=0.1)),
        max_epochs=3,
        val_check_interval=float(interval) or 1.0,
        limit_val_batches=1.0 if float(interval) else 0,
        callbacks=[saver],
        logger=False,
    )
    trainer.fit(Scalar(), DataLoader(torch.ones(32), 4), DataLoader(torch.ones(16), 4))
    weight = torch.load(saver.best_model_path)["state_dict"]["weight"].item()
    return weight, float(saver.best_model_score) if float(interval) else (weight - 1) ** 2


class Uneven(Scalar):
    """Its loss stays 1, and the primary is the slow worker."""

    def forward(self, labels):
        time.sleep(0.03 if WORKER == "w0" and self.training else 0.01)
        return {"loss": self.weight * 0 + 1}

    def on_validation_end(self):
        self.validations = [*getattr(self, "validations", []), self.current_epoch]

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


def transformers_uneven(_):
    """Takes its sync rule from the command line."""
    arguments = transformers.TrainingArguments(
        "out", **QUIET, per_device_train_batch_size=2, logging_steps=5, save_steps=20
    )
    trainer = transformers.Trainer(Uneven(), arguments, train_dataset=[{"labels": 1.0}] * 120)
    elastic(trainer).train()
    return {
        "steps": trainer.state.global_step,
        "saved": sorted(int(path.name.split("-")[1]) for path in Path("out").glob("checkpoint-*")),
        "losses": [row["loss"] for row in trainer.state.log_history if "loss" in row],
        "lr_share": trainer.lr_scheduler.get_last_lr()[0] / arguments.learning_rate,
    }


def lightning_uneven(_):
    """Takes its sync rule from the command line."""
    trainer, module = L.Trainer(strategy=ShoalStrategy(), max_epochs=3, logger=False), Uneven()
    trainer.fit(module, DataLoader(torch.ones(120), 2), DataLoader(torch.ones(8), 4))
    return module.validations, trainer.optimizers[0].param_groups[0]["lr"]


def lightning_resumes(_):
    """Under a sync rule, from a checkpoint that one plain process has written after an epoch."""
    loader, path = DataLoader(torch.ones(32), 4), f"{WORKER}.ckpt"
    plain = L.Trainer(max_epochs=1, logger=False, enable_checkpointing=False)
    plain.fit(Scalar(), loader)
    plain.save_checkpoint(path)
    strategy = ShoalStrategy(sync=shoal.sync.LocalSGD(sync_every=2))
    trainer = L.Trainer(max_epochs=3, logger=False, enable_checkpointing=False, strategy=strategy)
    trainer.fit(Scalar(), loader, ckpt_path=path)
    return trainer.global_step, trainer.current_epoch, strategy.fleet.epoch


def bert(kind):
    if kind == "group":
        shoal.init_process_group()
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "vocab_size": 20}
    dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    config = transformers.BertConfig(**sizes, **dropout, num_attention_heads=2)
    data = [{"input_ids": torch.randint(1, 20, (6,)), "labels": i % 2} for i in range(32)]
    arguments = transformers.TrainingArguments(
        "out",
        **QUIET,
        per_device_train_batch_size=4,
        train_sampling_strategy="sequential",
        learning_rate=0.01,
        warmup_steps=3,
        logging_steps=1,
        eval_strategy="epoch",
        save_strategy="epoch" if kind == "group" else "no",
    )
    model = transformers.BertForSequenceClassification(config)
    trainer = transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=data)
    trainer = trainer if kind == "ddp" else elastic(trainer)
    with arguments.main_process_first():
        trainer.accelerator.wait_for_everyone()
    trainer.train()
    keys = ("step", "loss", "grad_norm", "learning_rate", "eval_loss")
    return [[row[key] for key in keys if key in row] for row in trainer.state.log_history]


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


class Normalized(L.LightningModule):
    """Divides its loss by a count over all ranks, and counts the validation samples."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.eye(3))
        self.samples = torchmetrics.SumMetric()
        self.counts = []

    def training_step(self, batch):
        positives = (batch[:, 1] > 0).sum()
        if torch.distributed.is_initialized():
            torch.distributed.all_reduce(positives)
            positives = positives / torch.distributed.get_world_size()
        return (batch[:, 0] @ self.weight - batch[:, 1]).square().sum() / positives

    def validation_step(self, batch):
        self.samples.update(len(batch))

    def on_validation_epoch_end(self):
        self.counts.append(self.samples.compute().item())
        self.samples.reset()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def lightning_collective(kind):
    if kind == "ddp":
        strategy = "ddp"
    else:
        shoal.init_process_group()
        strategy = ShoalStrategy(split_validation=kind == "split")
    quiet = {"logger": False, "enable_checkpointing": False, "num_sanity_val_steps": 0}
    trainer, module = L.Trainer(max_epochs=2, strategy=strategy, devices=2, **quiet), Normalized()
    trainer.fit(module, DataLoader(DATA, 4), DataLoader(DATA, 4))
    trainer.validate(module, DataLoader(DATA, 4))
    return module.weight.tolist(), module.counts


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


def lightning_replaced(_):
    """Has a seed per rank. Rank 0's replacement continues its log."""
    strategy = ShoalStrategy()
    first_rank = strategy.global_rank
    L.seed_everything(7 + first_rank)

    def die(trainer, *_):
        if (WORKER, trainer.global_step) == ("w0", 6):
            os.kill(os.getpid(), signal.SIGKILL)

    def ask(*_, **__):
        assert strategy.broadcast(WORKER) == "w0"

    def ask_again(*_):  # The replacement is alone here.
        assert strategy.broadcast(WORKER) == ("w2" if WORKER == "w2" else "w0")

    trainer = L.Trainer(
        strategy=strategy,
        max_epochs=3,
        logger=L.loggers.CSVLogger("logs", flush_logs_every_n_steps=1),
        callbacks=[
            L.callbacks.LambdaCallback(
                on_train_batch_start=die, setup=ask, on_train_start=ask_again
            )
        ],
    )
    data = torch.ones(32)
    trainer.fit(Scalar(), DataLoader(data, 8 // trainer.world_size), DataLoader(data, 4))
    assert ShoalStrategy().global_rank == L.utilities.rank_zero_only.rank  # as for a later test()
    logs = [path.read_text().count("\n") - 1 for path in Path("logs").rglob("metrics.csv")]
    folders = len(list(Path("logs/lightning_logs").iterdir()))
    return first_rank, trainer.global_rank, trainer.global_step, folders, logs[: not first_rank]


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
    from shoal.testing import forked

    os.makedirs(directory / case)
    os.chdir(directory / case)
    if case.endswith("-ddp"):
        ranks = [FORK.Process(target=run_ddp_rank, args=(case, rank)) for rank in range(2)]
        for process in ranks:
            process.start()
        return
    function, _, argument = case.partition("-")
    options = []
    if function.endswith("_uneven"):
        options = ["--sync", f"leader:sync_every=8,trigger={argument}"]
    elif argument == "local_sgd":
        options = ["--sync", "local_sgd:sync_every=1"]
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
    _ = transformers.BertForSequenceClassification
    for name in sys.argv[2:]:
        launcher = FORK.Process(target=launch, args=(Path(sys.argv[1]), name))
        launcher.start()
        launcher.join()
        (Path(sys.argv[1]) / name / "exit").write_text(str(launcher.exitcode))
