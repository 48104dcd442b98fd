"""Read, collate, move and hash a workload's batches, whatever their structure."""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import random
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Subset, TensorDataset, default_collate

from shoal._support.tensors import byte_view
from shoal._support.trees import map_tensors
from shoal._support.user_code import wrap_user_errors
from shoal.data.randomness import SampleRandomness


def stack_pairs(pairs: list[Any]) -> tuple[Tensor, Tensor]:
    """Stack (input, target) samples. float64 becomes float32, and signed integer targets int64."""
    columns = [torch.stack([torch.as_tensor(p[c]) for p in pairs]) for c in (0, 1)]
    x, y = (c.float() if c.dtype == torch.float64 else c for c in columns)
    return x, y.long() if y.dtype in (torch.int8, torch.int16, torch.int32) else y


def is_pair(sample: Any) -> bool:
    """Return whether :func:`stack_pairs` accepts samples like this one."""
    try:
        stack_pairs([sample])
    except (TypeError, ValueError, RuntimeError, LookupError):
        return False
    return True


def collate_samples(samples: list[Any]) -> Any:
    """Collate numeric pairs with :func:`stack_pairs`, and other samples as DataLoader does."""
    return stack_pairs(samples) if is_pair(samples[0]) else default_collate(samples)


def holds_fixed_pairs(data: Any) -> bool:
    """Return whether ``data`` is pairs in memory, which no transform can change between reads."""
    if type(data) is Subset:
        return holds_fixed_pairs(data.dataset)
    return type(data) in (list, TensorDataset) and len(data) > 0 and is_pair(data[0])


def read_batch(
    data: Any,
    name: str,
    samples: Iterable[tuple[int, int]],
    seed: int,
    collate: Callable[[list[Any]], Any],
) -> Any:
    """Read and collate (epoch, index) samples. Each has the random state that a fleet gives it."""
    read: list[Any] = []
    with contextlib.ExitStack() as stack:
        current = randomness = None
        for epoch, index in samples:
            if randomness is None or epoch != current:
                scope = SampleRandomness(seed, epoch, restores=randomness is None)
                current, randomness = epoch, stack.enter_context(scope)
            randomness.at(index)
            with wrap_user_errors(f"Sample {index} of {name}"):
                read.append(
                    tuple(c[index] for c in data) if isinstance(data, tuple) else data[index]
                )
        with wrap_user_errors(f"Collating {name} (see workload.collate)"):
            return collate(read)


def move_batch(batch: Any, device: torch.device) -> Any:
    """Move a batch with its own ``to`` method, or else tensor by tensor."""
    return batch.to(device) if hasattr(batch, "to") else map_tensors(lambda t: t.to(device), batch)


def hash_batch(batch: Any) -> str:
    """Hash the tensors of a batch."""
    digests: list[str] = []

    def add(tensor: Tensor) -> Tensor:
        flat = tensor.detach().cpu().to_dense()
        raw = byte_view(flat).numpy()
        digests.append(
            f"{tensor.dtype} {tuple(tensor.shape)} {hashlib.sha256(raw.data).hexdigest()}"
        )
        return tensor

    map_tensors(add, batch)
    return " ".join(sorted(digests))


class GeneratorStates:
    """The states of the global generators and of those that some datasets hold."""

    def __init__(self, datasets: Iterable[object]) -> None:
        held = [generator for data in datasets for generator in _find_generators(data, depth=5)]
        generators: list[Any] = [torch.default_generator, np.random, random, *held]
        self._states = [(generator, _get_state(generator)) for generator in generators]

    def __reduce__(self) -> tuple[Any, ...]:
        # The states belong to this process's generators, so a copy starts afresh.
        return GeneratorStates, ((),)

    def get_current(self) -> list[Any]:
        return [_get_state(generator) for generator, _ in self._states]

    def set_current(self, states: Iterable[Any]) -> None:
        _set_states(zip((generator for generator, _ in self._states), states, strict=True))

    @contextlib.contextmanager
    def replay(self) -> Iterator[None]:
        """Rewind the generators for the duration of the block."""
        current = self.get_current()
        _set_states(self._states)
        try:
            yield
        finally:
            self.set_current(current)


def _find_generators(value: Any, depth: int) -> Iterator[Any]:
    if isinstance(value, np.random.Generator):
        yield value.bit_generator
    elif type(value) in (torch.Generator, np.random.RandomState, random.Random):
        yield value
    elif depth and not (inspect.ismodule(value) or inspect.isclass(value)):
        members = list(getattr(value, "__dict__", {}).values())
        if isinstance(value, list | tuple):
            members += value[:32]
        if inspect.isfunction(code := getattr(type(value), "__getitem__", value)):
            members += map(code.__globals__.get, code.__code__.co_names)
            with contextlib.suppress(ValueError):  # An unassigned variable has an empty cell.
                members += [cell.cell_contents for cell in code.__closure__ or ()]
        for member in members:
            yield from _find_generators(member, depth - 1)


def _get_state(generator: Any) -> Any:
    if isinstance(generator, np.random.BitGenerator):
        return generator.state
    return (getattr(generator, "get_state", None) or generator.getstate)()


def _set_states(states: Iterable[tuple[Any, Any]]) -> None:
    for generator, state in states:
        if isinstance(generator, np.random.BitGenerator):
            generator.state = state
        else:
            (getattr(generator, "set_state", None) or generator.setstate)(state)
