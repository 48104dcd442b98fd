"""Make a sample's random augmentation depend only on (seed, epoch, index).

The result is then the same on any worker or loader process, and on a retry. A dataset can use the global
torch (CPU), NumPy and ``random`` generators, which are seeded before each read, or
:func:`sample_generator`.
"""

from __future__ import annotations

import hashlib
import random
import struct
from contextvars import ContextVar, Token
from typing import Any

import numpy as np
import torch

LOADER_STREAM = 2**33
"""The stream of :func:`sample_seed` that seeds loader processes."""

_reading: ContextVar[SampleRandomness | None] = ContextVar("shoal_reading", default=None)


def sample_seed(seed: int, epoch: int, index: int, stream: int = 0) -> int:
    """Hash the arguments into a 64-bit seed with BLAKE2b.

    Stream 0 seeds the global generators, and stream k seeds a read's k-th :func:`sample_generator`.

    Raises:
        ValueError: An argument is outside [0, 2**64).

    Example:
        >>> sample_seed(0, 0, 1) == sample_seed(0, 0, 1)
        True
        >>> sample_seed(0, 0, 1) == sample_seed(0, 1, 1)
        False
    """
    try:
        material = struct.pack("<QQQQ", seed, epoch, index, stream)
    except struct.error as error:
        raise ValueError(
            f"seed, epoch, index and stream must be integers from 0 to 2**64 - 1, got {seed}, "
            f"{epoch}, {index} and {stream}."
        ) from error
    digest = hashlib.blake2b(material, digest_size=8, person=b"shoal sample 1")
    return int.from_bytes(digest.digest(), "little")


def sample_generator() -> torch.Generator:
    """Return a new CPU generator for the current sample. Call it inside ``__getitem__``.

    Calls within one read return independent generators, and the k-th call is always seeded the same way.

    Raises:
        RuntimeError: shoal is not reading a sample in this thread.
    """
    current = _reading.get()
    if current is None:
        raise RuntimeError(
            "Cannot call sample_generator() outside of a read. Call it in the dataset's "
            "__getitem__, in the thread that shoal called, or create a torch.Generator()."
        )
    return current.generator()


class SampleRandomness:
    """A context that seeds the global generators for each sample of an epoch.

    With ``restores``, it restores them on exit, so that loading data does not affect dropout.

    Example:
        >>> with SampleRandomness(0, 3) as randomness:
        ...     randomness.at(17)
        ...     first = torch.rand(())
        >>> with SampleRandomness(0, 3) as randomness:
        ...     randomness.at(17)
        ...     again = torch.rand(())
        >>> bool(first == again)
        True
    """

    __slots__ = ("_before", "_calls", "_epoch", "_index", "_restores", "_seed", "_token")

    def __init__(self, seed: int, epoch: int, *, restores: bool = True) -> None:
        self._seed = seed
        self._epoch = epoch
        self._restores = restores
        self._index = -1
        self._calls = 0
        self._before: GlobalRandomState | None = None
        self._token: Token[SampleRandomness | None] | None = None

    def __enter__(self) -> SampleRandomness:
        self._before = GlobalRandomState() if self._restores else None
        self._token = _reading.set(self)
        return self

    def __exit__(self, *exc: object) -> None:
        assert self._token is not None
        _reading.reset(self._token)
        if self._before is not None:
            self._before.restore()

    def at(self, index: int) -> None:
        """Set the global generators for the sample that is read next."""
        self._index = index
        self._calls = 0
        value = sample_seed(self._seed, self._epoch, index)
        # torch and numpy run the same Mersenne Twister and take 32 bits to seed it: the two halves
        # keep them apart. torch.manual_seed would walk through the accelerators too, at 80 times
        # the cost.
        torch.default_generator.manual_seed(value & 0xFFFFFFFF)
        np.random.seed(value >> 32)
        random.seed(value)

    def was_used(self) -> bool:
        """Return whether anything was drawn since :meth:`at`, and seed the generators again."""
        # Comparing the next draws is several times faster than comparing the generators' states.
        calls, draws = self._calls, list[object]()
        for _ in range(2):
            own = torch.rand((), dtype=torch.float64, device="cpu").item()
            draws.append((own, np.random.random(), random.random()))
            self.at(self._index)
        return calls > 0 or draws[0] != draws[1]

    def generator(self) -> torch.Generator:
        """Return the current sample's next generator."""
        if self._index < 0:
            raise RuntimeError("no sample is being read yet; call at(index) first")
        self._calls += 1
        value = sample_seed(self._seed, self._epoch, self._index, self._calls)
        return torch.Generator().manual_seed(value)


class GlobalRandomState:
    """The state of the three global generators at one moment."""

    def __init__(self) -> None:
        self._torch = torch.default_generator.get_state()
        self._numpy: dict[str, Any] = dict(np.random.get_state(legacy=False))
        if self._numpy["bit_generator"] == "MT19937":
            # NumPy loads the key item by item, which is many times faster from a list.
            self._numpy["state"]["key"] = self._numpy["state"]["key"].tolist()
        self._python = random.getstate()

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, GlobalRandomState):
            return NotImplemented
        # Another bit generator of NumPy's may hold arrays.
        has_equal_numpy = self is other or repr(self._numpy) == repr(other._numpy)
        is_equal = self._python == other._python and torch.equal(self._torch, other._torch)
        return is_equal and has_equal_numpy

    def restore(self) -> None:
        torch.default_generator.set_state(self._torch)
        np.random.set_state(self._numpy)
        random.setstate(self._python)
