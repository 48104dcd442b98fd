"""Two ways to share a :class:`SampleAllocator` between workers, each with its checkpoint encoding.

Under periodic sync, every worker updates an identical :class:`ReplicatedLeases` at each sync point.
Under asynchronous sync, the supervisor holds one :class:`LeaseTable` and workers send it requests.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

from shoal.data.allocator import (
    END,
    LostPolicy,
    SampleAllocator,
    Span,
    clip_spans,
    merge_spans,
    span_length,
)
from shoal.errors import UsageError

# A LeaseTable learns each epoch's length on first use, so it spaces epochs this far apart.
_EPOCH_STRIDE = 2**64


class ReplicatedLeases:
    """Leases that all begin at one sync point and end at the next.

    Attributes:
        samples: Length of an epoch.
        period: Identifies the sync point that assigned the current leases; empty before the first.
        skipped: Positions that were never leased because their epoch ended early.
    """

    def __init__(self, samples: int) -> None:
        self.skipped = 0
        self.samples = samples
        self.period = ""
        self.allocator = SampleAllocator()

    @property
    def cursor(self) -> int:
        """Number of samples used or discarded."""
        return self.allocator.used + self.allocator.discarded

    @property
    def epoch(self) -> int:
        """The first epoch that still has samples to train."""
        return (self.cursor + self.skipped) // self.samples

    @property
    def epoch_span(self) -> Span:
        """Positions of the current epoch."""
        return self.epoch * self.samples, (self.epoch + 1) * self.samples

    def count_free(self, within: Span | None = None) -> int:
        """Count the free positions in a span; by default, in the current epoch."""
        return span_length(clip_spans(self.allocator.free, within or self.epoch_span))

    def assign(
        self,
        names: Sequence[str],
        counts: Sequence[int],
        *,
        period: str,
        within: Sequence[Span] | None = None,
    ) -> None:
        """Lease ``counts[i]`` positions of this epoch to ``names[i]``, optionally from ``within[i]``."""
        assert not self.allocator.leases, "the previous leases must be committed first"
        assert sum(counts) <= self.count_free(), "not enough free positions"
        self.period = period
        for name, count, span in zip(
            names, counts, within or [self.epoch_span] * len(names), strict=True
        ):
            self.allocator.lease(name, count, span)

    def commit(self, drawn: Mapping[str, int | None], *, lost: LostPolicy = "discard") -> None:
        """End all leases. A worker without a count has failed, and ``lost`` applies to its whole lease."""
        for name, spans in self.allocator.leases.items():
            count = drawn.get(name)
            if count is None:
                self.allocator.record_drawn(name, span_length(spans))
            else:
                self.allocator.commit(name, count)
            self.allocator.release(name, lost=lost)

    def skip_rest(self) -> None:
        """End the epoch without counting its free positions as drawn. No lease may be open."""
        end = self.epoch_span[1]
        self.skipped += self.count_free()
        self.allocator.free = clip_spans(self.allocator.free, (end, END))

    def resume(self, drawn: Mapping[str, int] | None = None, missed: int = 0) -> None:
        """End the leases stored in a checkpoint.

        Args:
            drawn: Samples of each lease that the checkpoint's weights were trained on.
            missed: Samples counted as used that those weights were not trained on.
        """
        self.commit(drawn or {}, lost="again")
        self.discard_used(missed)

    def discard_used(self, samples: int) -> None:
        """Recount used samples as discarded, because their updates have been lost."""
        self.allocator.used -= samples
        self.allocator.discarded += samples

    def state_dict(self) -> dict[str, Any]:
        """Encode as JSON values. The free positions are ``returned`` and everything from ``mark`` on."""
        allocator = self.allocator
        *returned, (mark, _) = allocator.free
        return {
            "samples": self.samples,
            "mark": mark,
            "returned": [list(span) for span in returned],
            "leases": {name: [list(s) for s in spans] for name, spans in allocator.leases.items()},
            "period": self.period,
            **({"skipped": self.skipped} if self.skipped else {}),
            "used": allocator.used,
            "discarded": allocator.discarded,
        }

    @classmethod
    def from_state(cls, values: Mapping[str, Any]) -> ReplicatedLeases:
        """Decode the result of :meth:`state_dict`."""
        allocator = SampleAllocator([*_parse_spans(values["returned"]), (int(values["mark"]), END)])
        allocator.used, allocator.discarded = int(values["used"]), int(values["discarded"])
        for name, spans in values["leases"].items():
            allocator.grant(str(name), _parse_spans(spans))
        leases = cls(int(values["samples"]))
        leases.skipped = int(values.get("skipped", 0))
        leases.period, leases.allocator = str(values["period"]), allocator
        return leases


@dataclass(frozen=True, kw_only=True)
class LeaseGrant:
    """Offsets ``start`` to ``stop`` of an epoch; empty if the epoch has no free positions.

    ``outstanding`` counts the epoch's leased but undrawn positions, which may still become free.
    """

    epoch: int
    start: int
    stop: int
    outstanding: int


@dataclass(frozen=True, kw_only=True)
class SampleCounts:
    """Totals over all epochs. ``returned`` counts freed positions that await a new lease."""

    drawn: int
    used: int
    discarded: int
    pending: int
    returned: int


@dataclass
class _EpochLeases:
    samples: int
    high_water: int = 0


class LeaseTable:
    """Leases that workers request and commit at their own pace."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Forget all leases, so that a restarted fleet can restore its checkpoint."""
        self._allocator = SampleAllocator()
        self._epochs: dict[int, _EpochLeases] = {}
        self._lost: dict[str, LostPolicy] = {}
        self._last_grant: dict[str, tuple[int | None, LeaseGrant]] = {}

    @property
    def is_fresh(self) -> bool:
        """Whether nothing has been leased or restored."""
        return not self._epochs

    def lease(
        self,
        name: str,
        *,
        epoch: int,
        samples: int,
        count: int,
        request: int | None = None,
        again: bool = False,
    ) -> LeaseGrant:
        """Lease one contiguous span of at most ``count`` positions, returned ones first.

        Repeating the last ``request`` number repeats its answer, so requests can be retried. With
        ``again``, the worker's pending positions are freed instead of discarded when it ends.

        Raises:
            UsageError: A number is out of range, or the epoch's length has changed.
        """
        self._lost[name] = "again" if again else "discard"
        last = self._last_grant.get(name)
        if request is not None and last is not None and last[0] == request:
            return last[1]
        if epoch < 0 or samples < 1 or count < 1:
            raise UsageError(
                f"A lease needs epoch >= 0, samples >= 1 and count >= 1, got {epoch}, {samples} and {count}."
            )
        state = self._epochs.setdefault(epoch, _EpochLeases(samples))
        if state.samples != samples:
            raise UsageError(
                f"The dataset of {name} has {samples} samples, but epoch {epoch} has {state.samples}. "
                "Use the same training set on all workers."
            )
        allocator, base = self._allocator, epoch * _EPOCH_STRIDE
        start, limit = [*self._offsets(epoch, allocator.free), (state.high_water, samples)][0]
        stop = start + span_length(allocator.lease(name, count, (base + start, base + limit)))
        state.high_water = max(state.high_water, stop)
        undrawn = [span for worker in allocator.leases for span in allocator.undrawn(worker)]
        outstanding = span_length(self._offsets(epoch, undrawn))
        grant = LeaseGrant(epoch=epoch, start=start, stop=stop, outstanding=outstanding)
        self._last_grant[name] = (request, grant)
        return grant

    def record_drawn(self, name: str, drawn: int) -> None:
        """Record how many positions the worker has drawn since its first lease."""
        self._allocator.record_drawn(name, drawn)

    def commit(self, name: str, drawn: int) -> None:
        """Count the worker's first ``drawn`` positions as used."""
        self._allocator.commit(name, drawn)

    def release(self, name: str) -> None:
        """Release the leases of a worker that has exited."""
        self._last_grant.pop(name, None)
        self._allocator.release(name, lost=self._lost.pop(name, "discard"))

    def counts(self) -> SampleCounts:
        """Return the current totals."""
        allocator = self._allocator
        return SampleCounts(
            drawn=allocator.drawn,
            used=allocator.used,
            discarded=allocator.discarded,
            pending=allocator.pending,
            returned=sum(span_length(self._offsets(e, allocator.free)) for e in self._epochs),
        )

    def state_dict(self) -> dict[str, object]:
        """Encode as JSON values, treating uncommitted positions as free.

        Each row of ``epochs`` is (epoch, samples, high-water mark, free spans below the mark).
        """
        allocator = self._allocator
        held = [span for spans in allocator.leases.values() for span in spans]
        free = merge_spans([*allocator.free, *held])
        epochs = [
            [epoch, state.samples, state.high_water, [list(s) for s in self._offsets(epoch, free)]]
            for epoch, state in sorted(self._epochs.items())
        ]
        return {"epochs": epochs, "used": allocator.used, "discarded": allocator.discarded}

    def restore(self, document: Mapping[str, object]) -> bool:
        """Load a lease checkpoint into a fresh table, and return whether the table was fresh.

        Every resuming worker sends the same checkpoint, and only the first takes effect.

        Raises:
            UsageError: The document is malformed. The table is unchanged.
        """
        if not self.is_fresh:
            return False
        try:
            rows = [_parse_epoch(row) for row in _parse_list(document["epochs"])]
            used, discarded = _parse_count(document["used"]), _parse_count(document["discarded"])
        except (KeyError, TypeError, ValueError) as error:
            raise UsageError(
                f"The lease checkpoint is damaged ({error}). Resume from another checkpoint."
            ) from None
        allocator = self._allocator
        for epoch, state, returned in rows:
            base = epoch * _EPOCH_STRIDE
            self._epochs[epoch] = state
            allocator.discard((base, base + state.high_water))
            allocator.free = merge_spans(
                [*allocator.free, *((base + a, base + b) for a, b in returned)]
            )
        allocator.used, allocator.discarded = used, discarded
        return True

    def _offsets(self, epoch: int, spans: Sequence[Span]) -> list[Span]:
        """Return the parts of the spans below an epoch's high-water mark, relative to its start."""
        base = epoch * _EPOCH_STRIDE
        inside = clip_spans(spans, (base, base + self._epochs[epoch].high_water))
        return [(start - base, stop - base) for start, stop in inside]


def advance_checkpoint(
    document: Mapping[str, object], *, epoch: int, samples: int
) -> dict[str, object]:
    """Count everything before ``epoch`` as used in a (possibly empty) lease checkpoint.

    The training state saved with it can be slightly newer, and no worker leases from a finished epoch.

    Example:
        >>> old = {"epochs": [[0, 8, 6, [[2, 3]]]], "used": 4, "discarded": 1}
        >>> advance_checkpoint(old, epoch=0, samples=8) == old
        True
        >>> advance_checkpoint(old, epoch=1, samples=8)
        {'epochs': [[1, 8, 0, []]], 'used': 7, 'discarded': 1}
    """
    rows = [row for row in _parse_list(document.get("epochs", [])) if _parse_epoch(row)[0] >= epoch]
    begun = sum(state.high_water - span_length(free) for _, state, free in map(_parse_epoch, rows))
    discarded = _parse_count(document.get("discarded", 0))
    return {
        "epochs": rows or [[epoch, samples, 0, []]],
        "used": epoch * samples + begun - discarded,
        "discarded": discarded,
    }


def _parse_epoch(row: object) -> tuple[int, _EpochLeases, list[Span]]:
    epoch, samples, mark, spans = _parse_list(row)
    state, returned = _EpochLeases(_parse_count(samples), _parse_count(mark)), _parse_spans(spans)
    end = -1
    for start, stop in returned:
        if not end < start < stop <= state.high_water:
            raise ValueError(f"invalid span {start} to {stop} in epoch {epoch}")
        end = stop
    if state.high_water > state.samples or state.samples < 1:
        raise ValueError(f"invalid high-water mark {mark} for {samples} samples")
    return _parse_count(epoch), state, returned


def _parse_spans(value: object) -> list[Span]:
    return [(_parse_count(a), _parse_count(b)) for a, b in map(_parse_list, _parse_list(value))]


def _parse_list(value: object) -> list[object]:
    if not isinstance(value, list | tuple):
        raise TypeError(f"expected a list, got {value!r}")
    return list(cast("Sequence[object]", value))


def _parse_count(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or value < 0:
        raise ValueError(f"expected a non-negative integer, got {value!r}")
    return value
