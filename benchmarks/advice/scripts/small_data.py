"""The data of the judged scripts, which load within milliseconds after the first time."""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch

from shoal.data import image_task

CACHE = Path.home() / ".cache/shoal/advice-images.pt"


def load_images(train_samples, validation_samples):
    """Return the start of Fashion-MNIST's training and validation sets, as images and labels."""
    if not CACHE.exists():
        task = image_task("fashion-mnist")
        CACHE.parent.mkdir(parents=True, exist_ok=True)
        torch.save([[t[:16384].clone() for t in s] for s in (task.train, task.validation)], CACHE)
    train, validation = torch.load(CACHE, mmap=True)
    return [t[:train_samples] for t in train], [t[:validation_samples] for t in validation]


def load_text(characters, train_samples, validation_samples):
    """Return disjoint pieces of Python's language reference, as numbers below 96."""
    text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
    numbers = (torch.frombuffer(bytearray(text), dtype=torch.uint8).long() - 32).clamp(0, 95)
    pieces = numbers.unfold(0, characters, characters)
    order = torch.randperm(len(pieces), generator=torch.Generator().manual_seed(0))
    return pieces[order[-train_samples:]], pieces[order[:validation_samples]]


def read_batch(default):
    """Return ``--batch``, with which reference runs compute a large batch in one pass."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--batch", type=int, default=default)
    return parser.parse_args().batch
