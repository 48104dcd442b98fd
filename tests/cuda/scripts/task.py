"""The scripts' data and models. Without dropout or shuffling, every launcher must give the same weights."""

from itertools import pairwise

import torch
from torch import nn

EPOCHS = 20
STEPS_PER_EPOCH = 4
GLOBAL_BATCH = 24
SAMPLES = STEPS_PER_EPOCH * GLOBAL_BATCH
WORDS = 32


def make_points():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(SAMPLES, 8, generator=generator)
    labels = (inputs[:, :3] + torch.randn(SAMPLES, 3, generator=generator) / 2).argmax(1)
    return torch.utils.data.TensorDataset(inputs, labels)


def make_classifier():
    torch.manual_seed(0)
    blocks = [nn.Sequential(nn.Linear(width, 16), nn.Tanh()) for width in (8, 16)]
    return nn.Sequential(*blocks, nn.Linear(16, 3))


class Backbone(nn.Module):
    """Frozen layers, with persistent buffers as a quantized layer has them. It reads few of its codes."""

    def __init__(self, width, features, code_rows):
        super().__init__()
        self.first = nn.Linear(8, width)
        self.second = nn.Linear(width, features)
        self.register_buffer("third", torch.randn(features, 256) / features**0.5)
        self.register_buffer("codes", torch.arange(256).byte().repeat(code_rows, 1))
        self.requires_grad_(False)

    def forward(self, inputs):
        return self.second(self.first(inputs).tanh()) @ self.third + self.codes[-1] / 4096


def make_fine_tuned_classifier():
    torch.manual_seed(0)
    block = nn.Sequential(nn.Linear(256, 16), nn.Tanh())
    return nn.Sequential(Backbone(256, 128, code_rows=512), block, nn.Linear(16, 3))


def make_large_classifier(shards=1):
    """Each shard is above the sizes of ``thresholds.py``."""
    torch.manual_seed(0)
    widths = (256, 4096, 4096 * shards)
    layers = [each for pair in pairwise(widths) for each in (nn.Linear(*pair), nn.Tanh())]
    backbone = Backbone(4096, 2080 * shards, code_rows=560_000 * shards)
    return nn.Sequential(backbone, nn.Sequential(*layers), nn.Linear(widths[-1], 3))


def make_tally(device=None):
    """Return a large tensor for a script to keep beside its model."""
    return torch.zeros(2**19, device=device)


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)


def make_texts():
    generator = torch.Generator().manual_seed(0)
    texts = torch.randint(1, WORDS, (SAMPLES, 8), generator=generator).tolist()
    return [{"input_ids": text, "labels": text} for text in texts]


def make_llama():
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=WORDS,
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    return LlamaForCausalLM(config)


def save_weights(weights):
    assert {value.device.type for value in weights.values()} == {"cuda"}
    torch.save({name: value.cpu() for name, value in weights.items()}, "final.pt")
