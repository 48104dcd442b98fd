"""Detect the state that a model keeps outside its parameters and buffers, such as a counter."""

from __future__ import annotations

import pickle
import re

import numpy as np
import torch
from torch import Tensor, nn

from shoal._support.trees import map_tensors
from shoal.study.workloads.batches import GeneratorStates
from shoal.study.workloads.fingerprint import describe_code
from shoal.study.workloads.workload import Workload


def have_same_state(first: nn.Module, second: nn.Module) -> bool:
    """Compare the tensors, attributes and random generators of all submodules."""
    return _describe_state(first) == _describe_state(second)


def _describe_state(model: nn.Module) -> tuple[str, bytes]:
    modules = list(model.modules())
    text = re.sub(r"(?m)^\d+ ", "", "\n".join(map(describe_code, modules)))  # without hooks' ids
    arrays = [v.tobytes() for m in modules for v in vars(m).values() if isinstance(v, np.ndarray)]
    generators = map_tensors(Tensor.tolist, GeneratorStates(modules).get_current())
    return text, pickle.dumps((arrays, generators))


@torch.no_grad()
def changes_in_forward(workload: Workload, batch: int) -> bool:
    """Return whether a forward pass changes a model, other than by updating a buffer in place."""
    used, new = workload.build(0).train(), workload.build(0).train()
    buffers = list(used.buffers())
    inputs = workload.split("train")[0]
    used(inputs[torch.arange(batch) % len(inputs)])
    for own, updated in zip(new.buffers(), buffers, strict=True):
        own.copy_(updated)
    return not have_same_state(used, new)
