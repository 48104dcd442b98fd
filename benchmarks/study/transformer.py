"""A narrow Transformer language model on the bytes of Python's built-in help topics."""

from __future__ import annotations

from functools import partial
from pydoc_data.topics import topics

import torch
from torch import Tensor

from shoal.papers.recipes.models import TransformerLanguageModel
from shoal.study import Workload, cross_entropy

LENGTH = 16


def token_loss(logits: Tensor, targets: Tensor) -> Tensor:
    return cross_entropy(logits.flatten(0, 1), targets.flatten()).view_as(targets).mean(1)


def workload() -> Workload:
    text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
    rows = torch.tensor(list(text)).unfold(0, LENGTH + 1, LENGTH)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    val, train = [(part[:, :-1], part[:, 1:]) for part in (rows[:512], rows[512:])]
    model = partial(TransformerLanguageModel, 128, width=32, layers=2, heads=2)
    return Workload(name="transformer", model=model, loss=token_loss, train=train, val=val)
