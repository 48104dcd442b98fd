"""Train with shoal's Accelerator: ``accelerate_job.py DIRECTORY``. Each worker saves its results there."""

import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

from shoal.integrations.accelerate import Accelerator
from tests.gpu import job

LOCAL_BATCH = job.GLOBAL_BATCH // 2


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = job.make_model()
        self.devices = set()

    def forward(self, x, labels):
        self.devices |= {str(x.device), str(self.layers[0].weight.device)}
        return {"loss": nn.functional.cross_entropy(self.layers(x), labels)}

    def configure_optimizers(self):
        return job.make_optimizer(self)


def train_with_accelerate(model, data):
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
    train_with_accelerate(model := Classifier(), data)
    weights = {name: value.cpu() for name, value in model.layers.state_dict().items()}
    results = sorted(model.devices), weights
    torch.save(results, directory / f"{os.environ['LOCAL_RANK']}.pt")
