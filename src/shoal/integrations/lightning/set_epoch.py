"""Give each rank's sampler the ``set_epoch`` calls that Lightning or the script makes on rank 0's.

Such a call may take the rank's share, or advance a generator, so each rank must make it, and only once.
The method is replaced in the class, which leaves the script's objects as they are.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable
from typing import Any

from torch.utils.data import DistributedSampler

from shoal.data.randomness import GlobalRandomState
from shoal.integrations.lightning.package import _set_sampler_epoch
from shoal.integrations.shared.rank_generators import EpochGenerators, RankGenerators
from shoal.integrations.shared.rank_samplers import SAMPLERS, RankSamplers, list_layers

_Handler = Callable[[RankSamplers, tuple[Any, ...], dict[str, Any], bool], Any]
"""Takes the ranks, a call's arguments and keywords, and whether Lightning has made it."""

# By id, because a sampler may not be hashable. An entry ends with its ranks, which keep the sampler alive.
_handlers: dict[int, tuple[weakref.ref[RankSamplers], _Handler]] = {}


class EpochCalls:
    """The calls on the sampler that Lightning tells the epoch, which wait until shoal draws that epoch.

    A joiner then makes the same calls in the same order as the others, also if it repeats earlier epochs.

    Args:
        depth: the place of that sampler among those that wrap it.
    """

    def __init__(self, depth: int) -> None:
        self._depth = depth
        self._epoch: int | None = None
        self._script_calls: list[tuple[int, tuple[Any, ...], dict[str, Any]]] = []

    def postpone(self, ranks: RankSamplers, inward: int = 0) -> None:
        """Record the calls on that sampler, or on one that it wraps, instead of making them."""
        depth = self._depth + inward

        def record(ranks: RankSamplers, args: Any, kwargs: Any, is_lightnings: bool) -> None:
            if is_lightnings:
                self._epoch, self._script_calls = args[0], []
            else:
                self._script_calls.append((depth, args, kwargs))
            sampler = list_layers(ranks.samplers[0])[depth]
            if args and _only_assigns(sampler):  # A hook may read it.
                sampler.epoch = args[0]

        for sampler in list_layers(ranks.samplers[0])[depth : depth + 1]:
            _intercept(sampler, ranks, record)

    def make(self, outermost: Any, epoch: int) -> None:
        """Make Lightning's call on one rank's sampler, and then those of the script's hooks."""
        layers = list_layers(outermost)
        for sampler in layers[self._depth : self._depth + 1]:
            if callable(set_epoch := getattr(sampler, "set_epoch", None)):
                set_epoch(epoch)
        for depth, args, kwargs in self._script_calls if epoch == self._epoch else ():
            layers[depth].set_epoch(*args, **kwargs)


def repeat_calls(ranks: RankSamplers, generators: RankGenerators) -> None:
    """Make the script's calls on a batch sampler, which Lightning does not tell, on every rank's."""

    def call_all(ranks: RankSamplers, args: Any, kwargs: Any, is_lightnings: bool) -> Any:
        if generators.is_empty:
            found = EpochGenerators([GlobalRandomState()] * ranks.ranks)
        else:
            found = generators.open(generators.epoch)
        return ranks.run(lambda batches: batches.set_epoch(*args, **kwargs), found)[0]

    if not _only_assigns(ranks.samplers[0]):  # An assignment reaches all ranks by itself.
        _intercept(ranks.samplers[0], ranks, call_all)


def _only_assigns(sampler: Any) -> bool:
    """Whether its ``set_epoch`` is that of torch, or of the sampler that stands for Lightning's."""
    method = getattr(type(sampler), "set_epoch", None)
    return isinstance(sampler, DistributedSampler) and getattr(method, "__module__", "").startswith(
        ("torch.", "shoal.")
    )


def _intercept(sampler: Any, ranks: RankSamplers, handle: _Handler) -> None:
    method: Any = getattr(type(sampler), "set_epoch", None)
    if method is None:
        return
    key = id(sampler)

    def forget(reference: weakref.ref[RankSamplers]) -> None:
        if key in _handlers and _handlers[key][0] is reference:
            del _handlers[key]

    _handlers[key] = weakref.ref(ranks, forget), handle
    if hasattr(method, "follows_ranks"):
        return

    @functools.wraps(method)
    def set_epoch(self: Any, *args: Any, **kwargs: Any) -> Any:
        reference, handler = _handlers.get(id(self), (None, handle))
        owner = None if reference is None else reference()
        if owner is None or owner.is_running:
            return method(self, *args, **kwargs)
        return handler(owner, args, kwargs, sys._getframe(1).f_code is _set_sampler_epoch.__code__)

    vars(set_epoch)["follows_ranks"] = True
    SAMPLERS.set(type(sampler), "set_epoch", set_epoch)
