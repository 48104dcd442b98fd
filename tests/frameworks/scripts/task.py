"""The scripts' data and models. An epoch has four steps of 16 samples."""

import torch
from torch import nn

EPOCHS = 6
SAMPLES = 64
WORDS = 32


def make_points(count=SAMPLES, seed=0):
    """The labels are noisy, so that the best epoch is not the last."""
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, 8, generator=generator)
    labels = (inputs[:, :3] + torch.randn(count, 3, generator=generator)).argmax(1)
    return torch.utils.data.TensorDataset(inputs, labels)


def make_classifier():
    torch.manual_seed(0)
    blocks = [nn.Sequential(nn.Linear(width, 16), nn.Tanh()) for width in (8, 16)]
    return nn.Sequential(*blocks, nn.Linear(16, 3))


def make_texts(count=SAMPLES, seed=0):
    tokens = torch.randint(1, WORDS, (count, 8), generator=torch.Generator().manual_seed(seed))
    return tokens.tolist()


def make_llama():
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=WORDS,
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=2,
        num_attention_heads=2,
        initializer_range=0.2,
    )
    return LlamaForCausalLM(config)
