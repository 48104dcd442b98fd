"""Fine-tune a pretrained ResNet-50's first three convolutions on Fashion-MNIST, with frozen statistics."""

import torch
from huggingface_hub import hf_hub_download, try_to_load_from_cache
from safetensors import safe_open
from small_data import load_images, read_batch
from torch import nn
from torch.nn import functional

import shoal

WEIGHTS = ("timm/resnet50.a1_in1k", "model.safetensors")


class FrozenStatistics(nn.BatchNorm2d):
    def forward(self, x):
        return functional.batch_norm(x, self.running_mean, self.running_var, self.weight, self.bias)


def load(name, layer):
    with safe_open(try_to_load_from_cache(*WEIGHTS) or hf_hub_download(*WEIGHTS), "pt") as file:
        layer.load_state_dict({key: file.get_tensor(f"{name}.{key}") for key in layer.state_dict()})
    return layer


def compute_loss(x, y):
    return functional.cross_entropy(model(functional.avg_pool2d(x, 2).expand(-1, 3, -1, -1)), y)


def score(_model, batch):
    x, y = batch
    return {"loss": (compute_loss(x, y) * len(y), len(y))}


train, validation = load_images(16384, 1500)
backbone = nn.Sequential(
    load("conv1", nn.Conv2d(3, 64, 7, 2, 3, bias=False)),
    load("bn1", FrozenStatistics(64)),
    nn.ReLU(),
    nn.MaxPool2d(3, 2),
    load("layer1.0.conv1", nn.Conv2d(64, 64, 1, bias=False)),
    load("layer1.0.bn1", FrozenStatistics(64)),
    nn.ReLU(),
    load("layer1.0.conv2", nn.Conv2d(64, 64, 3, padding=1, bias=False)),
    load("layer1.0.bn2", FrozenStatistics(64)),
    nn.ReLU(),
)
head = nn.Sequential(nn.Flatten(), nn.LayerNorm(576), nn.Linear(576, 10))
model = nn.Sequential(backbone, head)
groups = [{"params": backbone.parameters(), "lr": 2e-3}, {"params": head.parameters()}]
optimizer = torch.optim.Adam(groups, lr=4e-3, fused=True)
fleet = shoal.init(model, optimizer, schedule=shoal.schedules.cosine(warmup_samples=400))
for _ in fleet.epochs(1, max_steps=320):
    for x, y in fleet.batches(train, local_batch=read_batch(16)):
        fleet.backward(compute_loss(x, y))
        fleet.step()
    print(fleet.evaluate(validation, score, local_batch=250))
