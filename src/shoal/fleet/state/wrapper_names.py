"""Load a state into a model that has other ``DistributedDataParallel`` or ``torch.compile`` wrappers.

Many scripts wrap their model only above one worker. A wrapper adds a part to the names of its tensors, so
the same script has other names after a resume at another size. A state keeps the names that it was saved with.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

_WRAPPER_PARTS = ("module", "_orig_mod")


class WrapperNames:
    """Translates the names of a saved state into a module's ``own``. It is false if none differs.

    Example:
        >>> names = WrapperNames(["module.0.weight", "module.0.bias"], ["0.weight", "0.bias"])
        >>> names.rename("module.0.bias"), names.rename_module("module.0")
        ('0.bias', '0')
    """

    def __init__(self, saved: Iterable[str], own: Iterable[str]) -> None:
        targets = _index_without_wrappers(own)
        pairs = _index_without_wrappers(saved).items()
        self._tensors = {name: targets[plain] for plain, name in pairs if plain in targets}
        # Other names, such as those of pruning masks and submodules, follow the tensors beside them.
        changed = (pair for pair in self._tensors.items() if pair[0] != pair[1])
        self._prefixes = dict(_remove_common_end(*pair) for pair in changed)

    def __bool__(self) -> bool:
        return bool(self._prefixes)

    def rename(self, name: str) -> str:
        """Translate the name of a tensor."""
        if name in self._tensors:
            return self._tensors[name]
        old = max(filter(name.startswith, self._prefixes), key=len, default=None)
        return name if old is None else self._prefixes[old] + name.removeprefix(old)

    def rename_module(self, name: str) -> str:
        """Translate the name of a submodule, which is empty for the root."""
        return self.rename(f"{name}." if name else "").removesuffix(".")

    def rename_keys(self, values: Mapping[str, Any]) -> dict[str, Any]:
        return {self.rename(name): value for name, value in values.items()}


def match_wrappers(saved: Any, own: Any) -> Any:
    """Return a module's saved state with the names of its ``own``. Either may have any form."""
    for state in (saved, own):
        if not (isinstance(state, Mapping) and all(isinstance(key, str) for key in state)):
            return saved
    names = WrapperNames(saved, own)
    return names.rename_keys(saved) if names else saved


def _index_without_wrappers(names: Iterable[str]) -> dict[str, str]:
    """Map each name without its wrappers to the name itself, and leave out those that are ambiguous."""
    plain = {}
    for name in names:
        *path, last = name.split(".")
        plain[name] = ".".join([*(part for part in path if part not in _WRAPPER_PARTS), last])
    counts = Counter(plain.values())
    return {short: name for name, short in plain.items() if counts[short] == 1}


def _remove_common_end(first: str, second: str) -> tuple[str, str]:
    """Return the differing starts of two names, each with its last dot."""
    left, right = first.split("."), second.split(".")
    while left and right and left[-1] == right[-1]:
        left.pop()
        right.pop()
    return "".join(f"{part}." for part in left), "".join(f"{part}." for part in right)
