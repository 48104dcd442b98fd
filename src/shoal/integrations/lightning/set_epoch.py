"""Give each rank's sampler the ``set_epoch`` calls that Lightning or the script makes on rank 0's.

Such a call may take the rank's share, or advance a generator, so each rank must make it, and only once.
The method is replaced in the class, which leaves the script's objects as they are.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any

from torch.utils.data import DistributedSampler

from shoal.data.randomness import GlobalRandomState
from shoal.integrations.shared.rank_generators import EpochGenerators, RankGenerators
from shoal.integrations.shared.rank_samplers import SAMPLERS, RankSamplers

_Handler = Callable[..., Any]

# By id, because a sampler may not be hashable. An entry ends with its ranks, which keep the sampler alive.
_handlers: dict[int, tuple[weakref.ref[RankSamplers], _Handler]] = {}


def postpone_calls(sampler: Any, ranks: RankSamplers) -> None:
    """Drop the calls on a sampler that shoal tells the epoch itself when it draws.

    A joiner then makes the same calls in the same order as the others, also if it repeats earlier epochs.
    """
    _intercept(sampler, ranks, lambda *_, **__: None)


def repeat_calls(ranks: RankSamplers, generators: RankGenerators) -> None:
    """Make the script's calls on a batch sampler, which Lightning does not tell, on every rank's."""

    def call_all(ranks: RankSamplers, /, *args: Any, **kwargs: Any) -> Any:
        if generators.is_empty:
            found = EpochGenerators([GlobalRandomState()] * ranks.ranks)
        else:
            found = generators.open(generators.epoch)
        return ranks.run(lambda batches: batches.set_epoch(*args, **kwargs), found)[0]

    _intercept(ranks.samplers[0], ranks, call_all)


def _intercept(sampler: Any, ranks: RankSamplers, handle: _Handler) -> None:
    method: Any = getattr(type(sampler), "set_epoch", None)
    # torch's only assigns the number, which reaches all ranks as any assignment does.
    if method is None or method is DistributedSampler.set_epoch:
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
        return handler(owner, *args, **kwargs)

    vars(set_epoch)["follows_ranks"] = True
    SAMPLERS.set(type(sampler), "set_epoch", set_epoch)
