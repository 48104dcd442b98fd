"""Seed the global generators of ``random``, NumPy and torch.

The libraries are not imported here, because a script may first set variables that they read.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, NamedTuple

from shoal.launcher.worker.import_watch import after_import

# A Mersenne Twister replaces its whole key after this many draws of 32 bits.
_KEY_WORDS = 624
_MAX_KEYS = 256


class _Seeds(NamedTuple):
    numpy: int
    torch: int
    python: int


def _derive_seeds(seed: int | str) -> _Seeds:
    """All three use one algorithm, so equal seeds would correlate their draws."""
    source = random.Random(seed)
    return _Seeds(source.getrandbits(32), source.getrandbits(32), source.getrandbits(64))


def seed_generators(seed: int) -> None:
    """Give every worker the same seeds, before the script can draw from the generators."""
    seeds = _derive_seeds(seed)
    random.seed(seeds.python)
    after_import("numpy.random", lambda module: module.seed(seeds.numpy))
    after_import("torch", lambda module: module.manual_seed(seeds.torch))


def separate_generators(seed: int, label: str) -> None:
    """Give the generators that the script has not seeded their own draws, as they have under torchrun.

    Args:
        seed: That of :func:`seed_generators`.
        label: Differs between the ranks, and between restarts.
    """
    common = _derive_seeds(seed)
    own = _derive_seeds(f"{seed} {label}")

    def separate_numpy(module: Any) -> None:
        replay = module.RandomState(common.numpy)
        if _reaches(
            list(module.get_state()[1]),
            lambda: list(replay.get_state()[1]),
            lambda: replay.bytes(4 * _KEY_WORDS),
        ):
            module.seed(own.numpy)

    def separate_torch(module: Any) -> None:
        if module.initial_seed() == common.torch:
            module.manual_seed(own.torch)

    replay = random.Random(common.python)
    if _reaches(
        random.getstate()[1][:-1],
        lambda: replay.getstate()[1][:-1],
        lambda: replay.getrandbits(32 * _KEY_WORDS),
    ):
        random.seed(own.python)
    after_import("numpy.random", separate_numpy)
    after_import("torch", separate_torch)


def _reaches(key: object, read_key: Callable[[], object], advance: Callable[[], object]) -> bool:
    """Return whether a generator arrives at ``key`` by drawing alone. These two do not keep their seed."""
    for _ in range(_MAX_KEYS):
        if read_key() == key:
            return True
        advance()
    return False
