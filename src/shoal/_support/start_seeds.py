"""The seeds that the launcher gives to every worker's global generators, and whether they still hold."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, NamedTuple

# A Mersenne Twister replaces its whole key after this many draws of 32 bits.
_KEY_WORDS = 624
_MAX_KEYS = 256


class Seeds(NamedTuple):
    numpy: int
    torch: int
    python: int


def derive_seeds(seed: int | str) -> Seeds:
    """All three use one algorithm, so equal seeds would correlate their draws."""
    source = random.Random(seed)
    return Seeds(source.getrandbits(32), source.getrandbits(32), source.getrandbits(64))


def has_numpy_seed(module: Any, seed: int) -> bool:
    """Return whether ``seed`` is the last seed of the module ``numpy.random``."""
    replay = module.RandomState(seed)
    return _reaches(
        list(module.get_state()[1]),
        lambda: list(replay.get_state()[1]),
        lambda: replay.bytes(4 * _KEY_WORDS),
    )


def has_python_seed(seed: int) -> bool:
    """Return whether ``seed`` is the last seed of the module ``random``."""
    replay = random.Random(seed)
    return _reaches(
        random.getstate()[1][:-1],
        lambda: replay.getstate()[1][:-1],
        lambda: replay.getrandbits(32 * _KEY_WORDS),
    )


def _reaches(key: object, read_key: Callable[[], object], advance: Callable[[], object]) -> bool:
    """Return whether a generator arrives at ``key`` by drawing alone. These two do not keep their seed."""
    for _ in range(_MAX_KEYS):
        if read_key() == key:
            return True
        advance()
    return False
