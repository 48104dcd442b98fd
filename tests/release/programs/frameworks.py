"""Train a small model in ./run with the default process group or through an adapter.

The script sets a seed, shuffles and uses dropout, so a resume must also continue the run's own seed.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import shoal

KINDS = ["default_group", "lightning", "transformers", "accelerate"]
# Multiples of 1/16 have the same bits on every CPU, as the dataset fingerprint requires.
DATA = torch.randint(-32, 32, (64, 4), generator=torch.Generator().manual_seed(0)) / 16
STOP_STEP = 11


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


def build_optimizer(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)


def after_step(step):
    if "--interrupt" in sys.argv:
        if step == STOP_STEP and os.environ["SHOAL_WORKER"] == "w0":
            os.kill(os.getppid(), signal.SIGTERM)
        time.sleep(0.15)  # Recording only: lets the stop arrive within the epoch.


def default_group():
    shoal.init_process_group()
    model = nn.parallel.DistributedDataParallel(Regression())
    optimizer, scheduler = build_optimizer(model)
    sampler = DistributedSampler(DATA)
    loader = DataLoader(DATA, 4, sampler=sampler)
    fleet = shoal.init(model, optimizer)
    for epoch in fleet.epochs(3):
        sampler.set_epoch(epoch)
        for batch in fleet.batches(loader):
            scale = batch.abs().mean()
            torch.distributed.all_reduce(scale)
            fleet.backward(model(batch)["loss"] / scale)
            fleet.step()
            scheduler.step()
            after_step(fleet.step_count)
    return model.module, {"steps": fleet.step_count, "lr": scheduler.get_last_lr()}


def lightning():
    import lightning.pytorch as L

    from shoal.integrations.lightning import ShoalStrategy

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Regression()

        def training_step(self, batch):
            return self.model(batch)

        def configure_optimizers(self):
            optimizer, scheduler = build_optimizer(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    class Epochs(L.Callback):
        count = 0

        def on_train_batch_end(self, trainer, *_):
            after_step(trainer.global_step)

        def on_train_epoch_end(self, *_):
            self.count += 1

        def state_dict(self):
            return {"count": self.count}

        def load_state_dict(self, state):
            self.count = state["count"]

    module, epochs = Module(), Epochs()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = L.Trainer(max_epochs=3, strategy=ShoalStrategy(), callbacks=[epochs], **quiet)
    trainer.fit(module, DataLoader(DATA, 4, shuffle=True))
    rates = [group["lr"] for group in trainer.optimizers[0].param_groups]
    return module.model, {"steps": trainer.global_step, "epochs": epochs.count, "lr": rates}


def transformers():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from shoal.integrations.transformers import elastic

    class Interrupt(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state.global_step)

    arguments = TrainingArguments(
        "out",
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
        per_device_train_batch_size=4,
        learning_rate=0.05,
        warmup_steps=3,
        logging_steps=8,
        save_strategy="no",
    )
    data = [{"labels": row.tolist()} for row in DATA]
    trainer = Trainer(Regression(), arguments, train_dataset=data, callbacks=[Interrupt()])
    elastic(trainer).train()
    logged = [row["step"] for row in trainer.state.log_history if "loss" in row]
    return trainer.model, {"steps": trainer.state.global_step, "logged": logged}


def accelerate():
    from shoal.integrations.accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    model = Regression()
    average = torch.optim.swa_utils.AveragedModel(model.layers[2])
    accelerator.register_for_checkpointing(average)
    prepared, optimizer, scheduler, loader = accelerator.prepare(
        model, *build_optimizer(model), DataLoader(DATA, 4, shuffle=True)
    )
    for _ in accelerator.epochs(3):
        for batch in loader:
            accelerator.backward(prepared(batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            average.update_parameters(model.layers[2])
            after_step(int(average.n_averaged))
    return model, {"lr": scheduler.get_last_lr(), "average": average.module.weight.tolist()}


if __name__ == "__main__":
    model, result = globals()[sys.argv[1]]()
    result["model"] = {name: value.tolist() for name, value in model.state_dict().items()}
    Path(f"worker-{os.getpid()}.json").write_text(json.dumps(result))
