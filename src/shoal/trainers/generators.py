"""The states of the global random generators, as plain values that compare quickly."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch


def read_global_generators(device: torch.device) -> dict[str, Any]:
    name, words, *rest = np.random.get_state()
    states = {
        "python": random.getstate(),
        "numpy": (name, np.asarray(words).tobytes(), *rest),
        "torch": torch.get_rng_state().numpy().tobytes(),
    }
    if device.type != "cpu":
        states[device.type] = (
            torch.get_device_module(device).get_rng_state(device).numpy().tobytes()
        )
    return states


def write_global_generators(states: Mapping[str, Any], device: torch.device) -> None:
    random.setstate(states["python"])
    name, words, *rest = states["numpy"]
    np.random.set_state((name, np.frombuffer(words, np.uint32), *rest))
    torch.set_rng_state(_to_tensor(states["torch"]))
    if device.type != "cpu" and device.type in states:
        torch.get_device_module(device).set_rng_state(_to_tensor(states[device.type]), device)


def _to_tensor(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
