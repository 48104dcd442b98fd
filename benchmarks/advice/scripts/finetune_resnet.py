"""Fine-tune the stem and first block of a pretrained ResNet-18 on Fashion-MNIST, with ``schedule=``."""

import torch
from huggingface_hub import hf_hub_download, try_to_load_from_cache
from safetensors import safe_open
from small_data import load_images
from torch import nn
from torch.nn import functional

import shoal

WEIGHTS = ("timm/resnet18.a1_in1k", "model.safetensors")


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv1, self.conv2 = (nn.Conv2d(64, 64, 3, padding=1, bias=False) for _ in range(2))
        self.bn1, self.bn2 = (nn.BatchNorm2d(64) for _ in range(2))

    def forward(self, x):
        return (x + self.bn2(self.conv2(self.bn1(self.conv1(x)).relu()))).relu()


class Backbone(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv1 = nn.Conv2d(3, 64, 7, 2, 3, bias=False)
        self.bn1 = nn.BatchNorm2d(64)
        self.layer1 = nn.Sequential(Block())

    def forward(self, x):
        x = self.bn1(self.conv1(x.expand(-1, 3, -1, -1))).relu()
        return self.layer1(functional.max_pool2d(x, 3, 2, 1))


def score(model, batch):
    x, y = batch
    return {"loss": (functional.cross_entropy(model(x), y, reduction="sum"), len(y))}


train, validation = load_images(16384, 1000)
backbone = Backbone()
with safe_open(try_to_load_from_cache(*WEIGHTS) or hf_hub_download(*WEIGHTS), "pt") as file:
    backbone.load_state_dict({name: file.get_tensor(name) for name in backbone.state_dict()})
head = nn.Sequential(nn.AdaptiveAvgPool2d(3), nn.Flatten(), nn.Linear(576, 10))
model = nn.Sequential(backbone, head)
groups = [{"params": backbone.parameters(), "lr": 1e-3}, {"params": head.parameters()}]
optimizer = torch.optim.AdamW(groups, lr=3e-3, fused=True)
fleet = shoal.init(model, optimizer, schedule=shoal.schedules.cosine(warmup_samples=256))
for _ in fleet.epochs(1, max_steps=320):
    for x, y in fleet.batches(train, local_batch=8):
        fleet.backward(functional.cross_entropy(model(x), y))
        fleet.step()
    print(fleet.evaluate(validation, score))
