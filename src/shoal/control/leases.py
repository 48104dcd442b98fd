"""Which positions of an epoch are whose, for workers that draw at their own pace. Pure; no clock, no lock.

A worker leases a stretch of positions, draws its samples from it in order, and leases the next. At a round
what it has drawn is *used*. What a worker had drawn since its last round when it ended went into weights that
are lost: *discarded*. What it had leased and not drawn goes back, and is leased first. So at every moment

    drawn = used + discarded + pending

(pending: drawn since the last round of whoever drew it), and no position is leased twice unless it went back.

The supervisor keeps it, who does without torch: so does this module, and so it is none of ``shoal.data``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from shoal.errors import UsageError

Span = tuple[int, int]  # from the first position to before the last


@dataclass(frozen=True, kw_only=True)
class Lease:
    """Positions leased to a worker.

    Args:
        epoch: the epoch they are of.
        start: the first.
        stop: one after the last; ``start`` where the epoch has none left.
        outstanding: positions of the epoch that are leased and neither drawn, as far as is known, nor
            returned: while there are any, an epoch without free positions may get some back.
    """

    epoch: int
    start: int
    stop: int
    outstanding: int


@dataclass(frozen=True, kw_only=True)
class Account:
    """What became of all positions that were drawn, over all epochs.

    Args:
        drawn: by any worker, as far as workers have said.
        used: drawn before the last round of whoever drew them.
        discarded: lost with the workers that drew them.
        pending: drawn since the last round of whoever drew them.
        returned: went back undrawn, and wait to be leased again.
    """

    drawn: int
    used: int
    discarded: int
    pending: int
    returned: int


@dataclass(kw_only=True)
class _Epoch:
    """Positions below ``mark`` have been leased; those in ``free`` went back."""

    samples: int
    mark: int = 0
    free: list[Span] = field(default_factory=list)  # sorted, disjoint, not adjacent


@dataclass(kw_only=True)
class _Holder:
    """A worker. Numbers count its positions from its first lease on; ``parts`` begin at ``settled``."""

    leased: int = 0
    drawn: int = 0
    settled: int = 0
    again: bool = False  # what it draws and loses is leased again
    parts: deque[tuple[int, int, int]] = field(default_factory=deque)  # epoch, start, stop
    answered: tuple[int, Lease] | None = None  # its last request and the answer to it


class Leases:
    """Positions of all epochs of a run, leased to workers.

    Example:
        >>> leases = Leases()
        >>> leases.lease("w0", epoch=0, samples=100, count=8)
        Lease(epoch=0, start=0, stop=8, outstanding=8)
        >>> leases.settle("w0", drawn=5)
        >>> leases.drew("w0", drawn=6)
        >>> leases.end("w0")
        >>> leases.account()
        Account(drawn=6, used=5, discarded=1, pending=0, returned=2)
        >>> leases.lease("w1", epoch=0, samples=100, count=8)
        Lease(epoch=0, start=6, stop=8, outstanding=2)
    """

    def __init__(self) -> None:
        self._epochs: dict[int, _Epoch] = {}
        self._holders: dict[str, _Holder] = {}
        self._used = self._discarded = 0

    @property
    def is_fresh(self) -> bool:
        """Whether nothing was leased or restored so far."""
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
    ) -> Lease:
        """The next free positions of an epoch.

        Args:
            name: who asks.
            epoch: of which epoch, >= 0.
            samples: positions of every epoch, >= 1.
            count: how many at most, >= 1. Fewer come at the epoch's end and where a returned stretch is
                shorter; none when the epoch is used up.
            request: number of the request, growing per worker; the one that came last is answered as
                before, so that a request may be sent again when its answer was lost.
            again: what this worker will have drawn since its last round when it ends goes back, too.

        Raises:
            UsageError: a number outside its range, or other ``samples`` than this epoch's before.
        """
        holder = self._holders.setdefault(name, _Holder())
        holder.again = again
        if request is not None and holder.answered is not None and holder.answered[0] == request:
            return holder.answered[1]
        if epoch < 0 or samples < 1 or count < 1:
            raise UsageError(
                f"epoch, samples, count = {epoch}, {samples}, {count}; an epoch is at least 0, the "
                "others at least 1"
            )
        state = self._epochs.setdefault(epoch, _Epoch(samples=samples))
        if state.samples != samples:
            raise UsageError(
                f"samples = {samples}; epoch {epoch} has {state.samples}; all workers of a run train "
                "on the same training set"
            )
        start, stop = _take(state, count)
        if stop > start:
            holder.parts.append((epoch, start, stop))
            holder.leased += stop - start
        lease = Lease(epoch=epoch, start=start, stop=stop, outstanding=self._outstanding(epoch))
        holder.answered = None if request is None else (request, lease)
        return lease

    def drew(self, name: str, drawn: int) -> None:
        """A worker has drawn so many positions since its first lease, used or not.

        Raises:
            UsageError: more than it has leased.
        """
        holder = self._holders.setdefault(name, _Holder())
        if drawn > holder.leased:
            raise UsageError(
                f"drawn = {drawn}; {name} has leased {holder.leased} positions; positions are drawn "
                "after they were leased"
            )
        holder.drawn = max(holder.drawn, drawn)

    def settle(self, name: str, drawn: int) -> None:
        """A round of this worker: its first ``drawn`` positions are used.

        Raises:
            UsageError: more than it has leased.
        """
        self.drew(name, drawn)
        holder = self._holders[name]
        self._used += sum(stop - start for _, start, stop in _pop(holder, drawn))

    def end(self, name: str) -> None:
        """A worker has ended: what it drew since its last round is discarded unless it is to be leased again.

        The rest goes back.
        """
        holder = self._holders.pop(name, None)
        if holder is None:
            return
        if not holder.again:
            self._discarded += sum(stop - start for _, start, stop in _pop(holder, holder.drawn))
        for epoch, start, stop in holder.parts:
            state = self._epochs[epoch]
            state.free = _merged([*state.free, (start, stop)])

    def account(self) -> Account:
        """What became of what was drawn."""
        pending = sum(holder.drawn - holder.settled for holder in self._holders.values())
        return Account(
            drawn=self._used + self._discarded + pending,
            used=self._used,
            discarded=self._discarded,
            pending=pending,
            returned=sum(_length(state.free) for state in self._epochs.values()),
        )

    def mark(self) -> dict[str, object]:
        """What a checkpoint keeps: used positions stay used, all others can be leased again.

        Returns:
            A JSON-able document for :meth:`restore`: ``epochs``, rows of (epoch, samples, mark, returned
            spans), and the numbers ``used`` and ``discarded``.
        """
        held: dict[int, list[Span]] = {}
        for holder in self._holders.values():
            for epoch, start, stop in holder.parts:
                held.setdefault(epoch, []).append((start, stop))
        epochs = [
            [
                epoch,
                state.samples,
                state.mark,
                [list(span) for span in _merged([*state.free, *held.get(epoch, [])])],
            ]
            for epoch, state in sorted(self._epochs.items())
        ]
        return {"epochs": epochs, "used": self._used, "discarded": self._discarded}

    def restore(self, document: Mapping[str, object]) -> bool:
        """Begin where a :meth:`mark` was taken; whether that was done.

        Of several workers that all bring the mark of their common checkpoint only the first is heard:
        once anything was leased or restored, nothing happens.

        Raises:
            UsageError: the document is no mark; nothing was changed.
        """
        if not self.is_fresh:
            return False
        try:
            epochs = dict(_epoch(row) for row in _sequence(document["epochs"]))
            used, discarded = _whole(document["used"]), _whole(document["discarded"])
        except (KeyError, TypeError, ValueError) as error:
            raise UsageError(
                f"the mark of the leases is damaged ({error}); give what mark() returned, e.g. from "
                "another checkpoint"
            ) from None
        self._epochs, self._used, self._discarded = epochs, used, discarded
        return True

    def clear(self) -> None:
        """Forget everything: the fleet was lost and begins again from a checkpoint's mark."""
        self._epochs, self._holders = {}, {}
        self._used = self._discarded = 0

    def _outstanding(self, epoch: int) -> int:
        total = 0
        for holder in self._holders.values():
            at = holder.settled
            for of, start, stop in holder.parts:
                if of == epoch:
                    total += stop - start - min(stop - start, max(0, holder.drawn - at))
                at += stop - start
        return total


def caught_up(mark: Mapping[str, object], *, epoch: int, samples: int) -> dict[str, object]:
    """A :meth:`Leases.mark` for the state that is kept with it, which is a little newer.

    What the mark has open of an epoch that is over in the state is used; nobody would lease it any more.

    Args:
        mark: as it was taken, maybe in an earlier epoch; empty if none was.
        epoch: that the state has come to.
        samples: positions of every epoch.

    Example:
        >>> old = {"epochs": [[0, 8, 6, [[2, 3]]]], "used": 4, "discarded": 1}
        >>> caught_up(old, epoch=0, samples=8) == old
        True
        >>> caught_up(old, epoch=1, samples=8)
        {'epochs': [[1, 8, 0, []]], 'used': 7, 'discarded': 1}
    """
    rows = [row for row in _sequence(mark.get("epochs", [])) if _whole(_sequence(row)[0]) >= epoch]
    begun = sum(state.mark - _length(state.free) for _, state in map(_epoch, rows))
    discarded = _whole(mark.get("discarded", 0))
    return {
        "epochs": rows or [[epoch, samples, 0, []]],
        "used": epoch * samples + begun - discarded,
        "discarded": discarded,
    }


def _take(state: _Epoch, count: int) -> Span:
    """Take the next free positions out of an epoch."""
    if state.free:
        start, stop = state.free[0]
        if stop - start > count:
            stop = start + count
            state.free[0] = (stop, state.free[0][1])
        else:
            del state.free[0]
        return start, stop
    start = state.mark
    state.mark = min(state.samples, start + count)
    return start, state.mark


def _pop(holder: _Holder, drawn: int) -> list[tuple[int, int, int]]:
    """Take the parts below position number ``drawn`` out of a worker's."""
    taken: list[tuple[int, int, int]] = []
    while holder.settled < drawn:
        epoch, start, stop = holder.parts.popleft()
        cut = min(stop, start + drawn - holder.settled)
        if cut < stop:
            holder.parts.appendleft((epoch, cut, stop))
        taken.append((epoch, start, cut))
        holder.settled += cut - start
    return taken


def _merged(spans: Iterable[Span]) -> list[Span]:
    """Sorted, with neighbours joined."""
    joined: list[Span] = []
    for start, stop in sorted(spans):
        if joined and joined[-1][1] == start:
            joined[-1] = (joined[-1][0], stop)
        else:
            joined.append((start, stop))
    return joined


def _length(spans: Iterable[Span]) -> int:
    return sum(stop - start for start, stop in spans)


def _epoch(row: object) -> tuple[int, _Epoch]:
    """One epoch of a mark.

    Raises:
        ValueError, TypeError: it is none.
    """
    epoch, samples, mark, spans = _sequence(row)
    state = _Epoch(samples=_whole(samples), mark=_whole(mark))
    end = -1
    for span in _sequence(spans):
        start, stop = (_whole(bound) for bound in _sequence(span))
        if not end < start < stop <= state.mark:
            raise ValueError(f"span {start} to {stop} of epoch {epoch}")
        end = stop
        state.free.append((start, stop))
    if state.mark > state.samples or state.samples < 1:
        raise ValueError(f"mark {mark} of {samples} samples")
    return _whole(epoch), state


def _sequence(value: object) -> list[object]:
    if not isinstance(value, list | tuple):
        raise TypeError(f"{value!r} is no list")
    return list(value)


def _whole(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or value < 0:
        raise ValueError(f"{value!r} is no whole number of at least 0")
    return value
