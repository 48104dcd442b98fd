"""Keep what a run's first launch has fixed, for the workers that start without a peer.

A script derives its schedule, its rate or its batch from the world size of its set-up. So all workers that
start afresh see the run's first size if the steps are still those of that size: the run splits its global
batch, or it begins again at step 0. Otherwise they see the number that the run wants. So does a run under a
constant batch, unless it began by splitting that batch. With ``--world-size``, they always see that.

The ``start_size`` and ``describe`` events store all of it. A run that has trained without a ``start_size``
never gets one, since its first size is unknown. A trainer's takes that of its first step.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from shoal.distributed.control.overrides import RunOverrides
from shoal.launcher.membership.registry import WorkerRegistry

Result = Sequence[str | None]
"""Each rank's part in a collective; see :mod:`.setup_exchange`."""

_HOLDING_POLICIES = ("split", "constant")
# These calls combine the ranks' tensors. The payloads of the others are not needed, or are pickles.
_COMBINES_TENSORS = re.compile(rb"(all_gather|all_reduce|gather|reduce)\w*\((u?int|b?float|bool)")
_MAX_STORED_CHARACTERS = 1 << 18


class RunStart:
    """The first world size and the first step of a run.

    Args:
        overrides: Those of this launch, with a resume's stored ones.
        events: The run's earlier ones.
        has_checkpoint: Returns whether workers that start afresh continue from a later step than 0.
    """

    def __init__(
        self,
        registry: WorkerRegistry,
        overrides: RunOverrides | None = None,
        events: Iterable[Mapping[str, Any]] = (),
        has_checkpoint: Callable[[], bool] = lambda: True,
    ) -> None:
        self._registry = registry
        self._overrides = overrides or RunOverrides()
        self._has_checkpoint = has_checkpoint
        # The `start_size` events by their global batch, which those of --adapt lack.
        self._starts: dict[int | None, Mapping[str, Any]] = {}
        self._described: Mapping[str, Any] = {}
        self._unused_results: list[Result] = []
        self._described_workers: int | None = None  # those of the run's first step
        for event in events:
            kind = event.get("kind")
            if kind == "start_size" and None not in self._starts:
                self._starts[event.get("global_batch")] = event
            elif kind == "describe":
                self._take_description(event.get("config", {}))
                self._described_workers = self._described_workers or self._described.get("workers")
            elif kind == "next_fleet":
                registry.state.forget_fleet()
        self._is_first_size_unknown = bool(self._described) and not self._starts

    @property
    def held_batch(self) -> int | None:
        """The global batch, if it is known not to follow the workers."""
        name, samples = self._find_policy()
        return samples if name in _HOLDING_POLICIES else None

    @property
    def _keeps_size(self) -> bool:
        start = self._starts.get(self.held_batch, {}) if self.held_batch else {}
        return self.is_split or start.get("is_split", False)

    @property
    def is_split(self) -> bool:
        return self._find_policy()[0] == "split"

    @property
    def first_size(self) -> int | None:
        """The world size that the run's first set-up has seen, or will see, if that is known."""
        sizes = (start["workers"] for start in self._starts.values())
        return self._overrides.world_size or next(sizes, None)

    @property
    def first_workers(self) -> int:
        """The workers of the current fleet's first step, or 0 before it."""
        return (self._registry.state.first_step or {}).get("workers", 0)

    def _find_policy(self) -> tuple[str, int | None]:
        overrides = self._overrides
        if overrides.batch_policy is not None:
            name, _, samples = overrides.batch_policy.partition(":")
            return name, int(samples) if samples.isdecimal() else None
        if overrides.global_batch is not None:
            return "growing" if overrides.batch_growth else "constant", overrides.global_batch
        policy = self._described.get("batch_policy", {})
        return policy.get("name", ""), policy.get("samples")

    def choose_size(self, worker: str, wanted: int, previous: int) -> int:
        """Return the world size for workers that start afresh.

        Args:
            worker: The first of them.
            previous: The size that the last set-up has seen, or 0 if this is the launch's first.
        """
        self._unused_results = []
        if size := self._overrides.world_size:
            self._unused_results = list(next(iter(self._starts.values()), {}).get("results", ()))
            return size
        start = self._starts.get(self.held_batch) if self._keeps_size else None
        if start is None and self._starts and not self._has_checkpoint():
            start = next(iter(self._starts.values()))
        if start is None:
            return previous if previous and self._keeps_size else wanted
        size = start["workers"]
        # At a size of 1, every worker would run its set-up as rank 0.
        if size % self._registry.replica_size or (size == 1 < wanted and not previous):
            del self._starts[start["global_batch"]]
            if not self._has_checkpoint():
                self._registry.state.first_step = None
            return wanted
        self._unused_results = list(start.get("results", ()))
        return size

    def fix_first_size(self, worker: str, size: int) -> int:
        """Under ``--adapt``, return the first size. A run without one stores ``--world-size`` or ``size``."""
        if None not in self._starts:
            workers = self.first_size or self._described_workers or size
            row = {"kind": "start_size", "workers": workers}
            self._starts[None] = row
            self._registry.events.put(worker, row)
        return self._starts[None]["workers"]

    def note_description(
        self, described: Mapping[str, Any], size: int, results: Iterable[Result]
    ) -> dict[str, Any] | None:
        """Take a ``describe`` event's configuration. Return the fields of a ``start_size`` event if one is due.

        Args:
            size, results: The world size that the workers' set-up has seen, and its collectives.
        """
        self._take_description(described)
        batch = self.held_batch or described.get("global_batch")
        is_new = batch not in self._starts and (self.is_split or not self._starts)
        if not (is_new and size and batch) or self._is_first_size_unknown:
            return None
        start = {
            "workers": size,
            "global_batch": batch,
            "is_split": self.is_split,
            "results": _select_stored(results),
        }
        self._starts[batch] = start
        return start

    def _take_description(self, described: Mapping[str, Any]) -> None:
        self._described = described
        # Without the key, the run has chosen nothing, and has trained with the papers' values.
        if (chosen := described.get("chosen_sync", {})) is not None:
            self._registry.state.chosen_sync = chosen
        # Each group has a first step and a seed of its own.
        if described.get("first_step") and self._registry.groups is None:
            self._registry.state.first_step = described["first_step"] | {"seed": described["seed"]}

    def complete(self, result: Result) -> list[str | None]:
        """Give absent ranks their parts of the first set-up, if the present ones have repeated theirs."""
        present = {
            rank: _read_payload(part) for rank, part in enumerate(result) if part is not None
        }
        for earlier in self._unused_results:
            is_same_call = len(earlier) == len(result) and _combines_tensors(result)
            if is_same_call and all(_read_payload(earlier[r]) == own for r, own in present.items()):
                self._unused_results.remove(earlier)
                return [
                    old if new is None else new for old, new in zip(earlier, result, strict=True)
                ]
        return list(result)


def _read_payload(part: str | None) -> str:
    return (part or "").partition("\n")[2]


def _combines_tensors(result: Result) -> bool:
    return bool(_COMBINES_TENSORS.match(base64.b64decode(_read_payload(result[0])[:64])))


def _select_stored(results: Iterable[Result]) -> list[Result]:
    stored: list[Result] = []
    room = _MAX_STORED_CHARACTERS
    for result in results:
        characters = sum(len(part or "") for part in result)
        if len(result) > 1 and all(result) and characters <= room and _combines_tensors(result):
            stored.append(result)
            room -= characters
    return stored
