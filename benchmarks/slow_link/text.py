"""A two-layer byte Transformer of 65 k weights, on the Jargon File (Debian's ``jargon-text``)."""

from __future__ import annotations

import gzip
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

CORPUS = Path("/usr/share/doc/jargon-text/jargon.txt.gz")
WIDTH, CONTEXT, SYMBOLS, HEADS = 48, 16, 96, 3
WORKERS, LOCAL_BATCH = 4, 4
LOSS = 2.42  # One worker needs about 1,300 steps.
STEP_SECONDS = 0.04
BITS_PER_SECOND = 200_000
WARM_UP_STEPS = 30
ADAMW = {"betas": (0.9, 0.99), "weight_decay": 0.01, "fused": True}
# One worker is judged by a running mean of its weights, since the other methods also output a mean.
SMOOTHING = 1 / 24
_VALIDATION_WINDOWS = 256
_LAYER = [(WIDTH, 3 * WIDTH), (WIDTH, WIDTH), (WIDTH, 4 * WIDTH), (4 * WIDTH, WIDTH)]
SHAPES = [(SYMBOLS, WIDTH), (CONTEXT, WIDTH), *_LAYER, *_LAYER, (WIDTH, SYMBOLS)]

Samples = tuple[Tensor, Tensor]


def read_corpus() -> str:
    """Return the text in ASCII, with single spaces."""
    if not CORPUS.exists():
        raise SystemExit(f"{CORPUS} is missing. Install Debian's package jargon-text.")
    return " ".join(gzip.decompress(CORPUS.read_bytes()).decode("ascii", "ignore").split())


def load_text() -> tuple[Samples, Samples]:
    """Return disjoint training and validation windows, each as inputs and targets."""
    symbols = torch.frombuffer(bytearray(read_corpus().encode()), dtype=torch.uint8).long()
    symbols = (symbols - ord(" ")).clamp(0, SYMBOLS - 1)
    windows = symbols.unfold(0, CONTEXT + 1, CONTEXT + 1)
    windows = windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))]
    parts = windows[_VALIDATION_WINDOWS:], windows[:_VALIDATION_WINDOWS]
    train, validation = ((part[:, :-1].clone(), part[:, 1:].clone()) for part in parts)
    return train, validation


def predict(matrices: Sequence[Tensor], x: Tensor) -> Tensor:
    """Return ``[replicas * batch, SYMBOLS, CONTEXT]`` logits for ``[replicas, batch, CONTEXT]`` inputs.

    Each matrix has a leading dimension of replicas, so that tuning trains all workers in one pass.
    """
    replicas, batch, _ = x.shape
    table, positions, *layers, head = matrices
    offsets = SYMBOLS * torch.arange(replicas)[:, None, None]
    hidden = functional.embedding(x + offsets, table.flatten(0, 1)) + positions[:, None]
    hidden = hidden.view(replicas, -1, WIDTH)
    for start in range(0, len(layers), len(_LAYER)):
        qkv, out, up, down = layers[start : start + len(_LAYER)]
        parts = (_normalize(hidden) @ qkv).view(replicas * batch, CONTEXT, 3, HEADS, -1)
        mixed = functional.scaled_dot_product_attention(
            *parts.permute(2, 0, 3, 1, 4), is_causal=True
        )
        hidden = hidden + mixed.transpose(1, 2).reshape(hidden.shape) @ out
        hidden = hidden + (_normalize(hidden) @ up).relu() @ down
    return (_normalize(hidden) @ head).view(-1, CONTEXT, SYMBOLS).transpose(1, 2)


def _normalize(hidden: Tensor) -> Tensor:
    return functional.layer_norm(hidden, (WIDTH,))


def split_rows(rows: Tensor) -> list[Tensor]:
    """View ``[replicas, d]`` weights as the matrices of :func:`predict`."""
    parts = rows.split([a * b for a, b in SHAPES], dim=1)
    return [part.reshape(len(rows), *shape) for part, shape in zip(parts, SHAPES, strict=True)]


@torch.no_grad()
def validate(row: Tensor, validation: Samples) -> float:
    """Return the loss of ``[1, d]`` weights."""
    x, y = validation
    return functional.cross_entropy(predict(split_rows(row), x[None]), y).item()


def find_crossing(curve: Sequence[Sequence[float]]) -> list[float] | None:
    """Interpolate rows that end in a loss to where it first reaches ``LOSS``."""
    for before, after in pairwise(curve):
        if after[-1] <= LOSS:
            share = (before[-1] - LOSS) / (before[-1] - after[-1])
            return [a + share * (b - a) for a, b in zip(before, after, strict=True)]
    return None


class ByteTransformer(nn.Module):
    def __init__(self, seed: int) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(seed)
        scales = [0.3, 0.3, *(0.5 / rows**0.5 for rows, _ in SHAPES[2:])]
        self.matrices = nn.ParameterList(
            torch.randn(shape, generator=generator) * scale
            for shape, scale in zip(SHAPES, scales, strict=True)
        )

    def forward(self, x: Tensor) -> Tensor:
        return predict([matrix[None] for matrix in self.matrices], x[None])
