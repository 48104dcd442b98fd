"""Train with each adapter in turn: ``adapter_job.py DIRECTORY``. Each worker saves its results there."""

import os
import sys
from pathlib import Path

import lightning.pytorch as L
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader

from tests.gpu import job

LOCAL_BATCH = job.GLOBAL_BATCH // 2


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = job.make_model()
        self.devices = set()

    def forward(self, x, labels):
        self.devices |= {str(x.device), str(self.layers[0].weight.device)}
        return {"loss": nn.functional.cross_entropy(self.layers(x), labels)}

    def on_before_batch_transfer(self, batch, dataloader_idx):
        assert batch["x"].is_cpu
        return batch

    def training_step(self, batch):
        return self(**batch)

    def configure_optimizers(self):
        return job.make_optimizer(self)


def train_with_transformers(model, data, directory):
    arguments = transformers.TrainingArguments(
        str(directory / "out"),
        per_device_train_batch_size=LOCAL_BATCH,
        num_train_epochs=1,
        lr_scheduler_type="constant",
        train_sampling_strategy="sequential",
        max_grad_norm=0.0,
        report_to="none",
    )
    optimizers = (model.configure_optimizers(), None)
    trainer = transformers.Trainer(model, arguments, train_dataset=data, optimizers=optimizers)
    model.devices.add(str(model.layers[0].weight.device))
    # Only now, because a script may import it this late.
    from shoal.integrations.transformers import elastic

    elastic(trainer).train()


def train_with_lightning(model, data, directory):
    from shoal.integrations.lightning import ShoalStrategy

    options = {"logger": False, "enable_checkpointing": False, "enable_model_summary": False}
    trainer = L.Trainer(
        strategy=ShoalStrategy(), max_epochs=1, use_distributed_sampler=False, **options
    )
    trainer.fit(model, DataLoader(data, LOCAL_BATCH))


def train_with_accelerate(model, data, directory):
    from shoal.integrations.accelerate import Accelerator

    accelerator = Accelerator()
    parts = (model, model.configure_optimizers(), DataLoader(data, LOCAL_BATCH))
    model, optimizer, loader = accelerator.prepare(*parts, device_placement=[True, True, False])
    for _ in accelerator.epochs(1):
        for batch in loader:
            assert batch["x"].is_cpu
            inputs = {name: value.to(accelerator.device) for name, value in batch.items()}
            accelerator.backward(model(**inputs)["loss"])
            optimizer.step()
            optimizer.zero_grad()
    accelerator.end_training()


if __name__ == "__main__":
    directory = Path(sys.argv[1])
    data = [{"x": x, "labels": y} for x, y in zip(*job.make_data(), strict=True)]
    results = {}
    for train in (train_with_transformers, train_with_lightning, train_with_accelerate):
        train(model := Classifier(), data, directory)
        weights = {name: value.cpu() for name, value in model.layers.state_dict().items()}
        results[train.__name__] = (sorted(model.devices), weights)
    torch.save(results, directory / f"{os.environ['LOCAL_RANK']}.pt")
