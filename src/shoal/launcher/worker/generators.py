"""Seed the global generators of ``random``, NumPy and torch.

The libraries are not imported here, because a script may first set variables that they read.
"""

from __future__ import annotations

import random
import sys
from typing import Any

from shoal._support.import_watch import after_import, has_imported
from shoal._support.start_seeds import Seeds, derive_seeds, has_numpy_seed, has_python_seed

_separate_seeds: list[Seeds] = []


def seed_generators(seed: int) -> None:
    """Give every worker the same seeds, before the script can draw from the generators."""
    seeds = derive_seeds(seed)
    random.seed(seeds.python)
    after_import("numpy.random", lambda module: module.seed(seeds.numpy))
    after_import("torch", lambda module: module.manual_seed(seeds.torch))


def separate_generators(seed: int, label: str) -> None:
    """Give the generators that the script has not seeded their own draws, as they have under torchrun.

    Args:
        seed: That of :func:`seed_generators`.
        label: Differs between the ranks. With the same label, a restart draws the same numbers.
    """
    common = derive_seeds(seed)
    own = derive_seeds(f"{seed} {label}")
    _separate_seeds[:] = [own]

    def separate_numpy(module: Any) -> None:
        if has_numpy_seed(module, common.numpy):
            module.seed(own.numpy)

    def separate_torch(module: Any) -> None:
        if module.initial_seed() == common.torch:
            module.manual_seed(own.torch)

    if has_python_seed(common.python):
        random.seed(own.python)
    after_import("numpy.random", separate_numpy)
    after_import("torch", separate_torch)


def list_unseeded() -> set[str]:
    """Name the libraries whose generators have been separated, so that no result depends on their state."""
    names = set()
    for own in _separate_seeds:
        if has_python_seed(own.python):
            names.add("random")
        if has_imported("numpy.random") and has_numpy_seed(sys.modules["numpy.random"], own.numpy):
            names.add("numpy")
        if has_imported("torch") and sys.modules["torch"].initial_seed() == own.torch:
            names.add("torch")
    return names
