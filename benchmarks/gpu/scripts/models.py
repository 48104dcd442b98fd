"""The models that the scripts train, with random weights and inputs. Each also has a tiny size."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

# Width, layers, heads and the MLP's width. The larger two have 1.0 B and 6.7 B parameters.
LLAMAS = {
    "llama-small": (32, 1, 2, 64),
    "llama-1b": (2048, 18, 32, 5120),
    "llama-7b": (4096, 32, 32, 11008),
}
TOKENS = 256


@dataclass(frozen=True)
class Task:
    """A model on the current GPU. Its inputs are there too, so that no loader limits the step.

    Attributes:
        compute_loss: Takes the wrapped model, and the indices of a batch.
    """

    model: nn.Module
    compute_loss: Callable[[nn.Module, Tensor], Tensor]
    create_optimizer: Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer]


def build_task(name: str, *, is_tiny: bool) -> Task:
    torch.manual_seed(0)
    with torch.device("cuda"):
        if name == "small":
            return _build_small(32 if is_tiny else 512)
        if name == "resnet50":
            return _build_resnet(32 if is_tiny else 224)
        model = _build_gpt2(is_tiny) if name == "gpt2" else build_llama(name, is_tiny=is_tiny)
        tokens = torch.randint(TOKENS, (256, count_positions(name, is_tiny=is_tiny)))

    def compute_loss(wrapped: nn.Module, indices: Tensor) -> Tensor:
        batch = tokens[indices % len(tokens)]
        with torch.autocast("cuda", torch.bfloat16):
            return wrapped(input_ids=batch, labels=batch).loss

    return Task(model, compute_loss, partial(torch.optim.AdamW, lr=1e-4, fused=True))


def _build_small(width: int) -> Task:
    """It has no kink, so another order of sums changes its training only by rounding."""
    layers = [nn.Linear(16, width), nn.GELU(), nn.Linear(width, width), nn.GELU()]
    model = nn.Sequential(*layers, nn.Linear(width, 4))
    inputs = torch.randn(8192, 16)
    labels = inputs[:, :4].argmax(1)

    def compute_loss(wrapped: nn.Module, indices: Tensor) -> Tensor:
        rows = indices % len(inputs)
        return cross_entropy(wrapped(inputs[rows]), labels[rows])

    return Task(model, compute_loss, partial(torch.optim.SGD, lr=0.02, momentum=0.9))


def _build_resnet(pixels: int) -> Task:
    from torchvision.models import resnet50

    model = resnet50().to(memory_format=torch.channels_last)
    images = torch.randn(256, 3, pixels, pixels).contiguous(memory_format=torch.channels_last)

    def compute_loss(wrapped: nn.Module, indices: Tensor) -> Tensor:
        rows = indices % len(images)
        with torch.autocast("cuda", torch.bfloat16):
            return cross_entropy(wrapped(images[rows]), rows)

    return Task(model, compute_loss, partial(torch.optim.SGD, lr=1e-4, momentum=0.9))


def _build_gpt2(is_tiny: bool) -> nn.Module:
    from transformers import GPT2Config, GPT2LMHeadModel

    sizes = {"vocab_size": 50304}
    if is_tiny:
        sizes = {"vocab_size": TOKENS, "n_embd": 32, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(**sizes, use_cache=False))


def build_llama(name: str, *, is_tiny: bool, dtype: torch.dtype = torch.float32) -> nn.Module:
    from transformers import AutoModelForCausalLM, LlamaConfig

    is_small = is_tiny or name == "llama-small"
    width, layers, heads, inner = LLAMAS["llama-small" if is_small else name]
    config = LlamaConfig(
        vocab_size=TOKENS if is_small else 32000,
        hidden_size=width,
        num_hidden_layers=layers,
        num_attention_heads=heads,
        intermediate_size=inner,
        use_cache=False,
    )
    return AutoModelForCausalLM.from_config(config, dtype=dtype)


def count_positions(name: str, *, is_tiny: bool) -> int:
    return 8 if is_tiny or name == "llama-small" else 1024
