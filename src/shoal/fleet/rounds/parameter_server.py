"""The server variable of rules that have one, kept by the first in rank and known to all."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from shoal.distributed.base import Meeting, MeetingWorld
from shoal.sync.scoring import finite_rows
from shoal.transfer.variable import VariableMoved, VariableState

_FETCH, _PUSH = 0, 1


@dataclass
class ServerSeat:
    """A worker's view of the server variable, or the variable itself.

    One worker has the variable itself, the others what they saw of it last. When that one is lost, whoever
    has seen the most visits hands its view on. In the background it is visited from the threads of the weights'
    server: it is then replaced, never written into.

    Args:
        value: ``[1, d]``; None before a rule has placed it.
        visits: counted by the variable when this view was taken.
        counted: of each visitor in the background the number of its last one that is in it.
        is_kept: whether this is the variable itself, in the background.
        met: meetings that this worker has seen of those who visit it.
        given: visits in the newest view that another worker has got from here.
    """

    value: Tensor | None = None
    visits: int = 0
    counted: Mapping[str, int] = field(default_factory=dict[str, int])
    is_kept: bool = False
    met: int = 0
    given: int = 0
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False, compare=False)

    def view(self) -> VariableState | None:
        """As it is now."""
        with self._lock:
            if self.value is None:
                return None
            return VariableState(value=self.value, visits=self.visits, counted=self.counted)

    def take(self, view: VariableState, *, is_kept: bool = False) -> None:
        """Take over what was seen, or the variable itself."""
        with self._lock:
            self._set(view)
            self.is_kept = is_kept

    def saw(self, view: VariableState) -> None:
        """A visit has brought a view; the variable itself, which may have come meanwhile, is newer."""
        with self._lock:
            if not self.is_kept:
                self._set(view)

    def confirm(self, *, is_kept: bool) -> None:
        """All know now who keeps the variable."""
        with self._lock:
            self.is_kept = is_kept

    def release(self) -> VariableState | None:
        """Keep the variable no more: as it is now, for another worker; None if it was not kept."""
        with self._lock:
            if not self.is_kept or self.value is None:
                return None
            self.is_kept = False
            return VariableState(value=self.value, visits=self.visits, counted=self.counted)

    def inherit(self, view: VariableState, met: int) -> None:
        """Another worker's variable; see :class:`~shoal.transfer.variable.ServedVariable`."""
        with self._lock:
            if met != self.met:
                raise VariableMoved
            if not self.is_kept:  # or it comes again, after an answer that was lost
                # Like a view of this worker it may lie on the GPU; what is visited does not.
                self._set(replace(view, value=view.value.cpu()))
                self.is_kept = True

    def gave(self, visits: int) -> None:
        """Another worker has got the variable as it was after so many."""
        self.given = max(self.given, visits)

    def add(self, visitor: str, number: int, change: Tensor) -> int:
        """A visitor's push; see :class:`~shoal.transfer.variable.ServedVariable`."""
        with self._lock:
            if not self.is_kept or self.value is None:
                raise VariableMoved
            if number > self.counted.get(visitor, 0):
                self.counted = {**self.counted, visitor: number}
                if bool(finite_rows(change).all()):
                    self.value = self.value + change
                    self.visits += 1
            return self.visits

    def state_dict(self) -> dict[str, Any]:
        """Tensors and numbers."""
        with self._lock:
            return {
                "value": self.value,
                "visits": self.visits,
                "counted": dict(self.counted),
            }

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """The inverse of :meth:`state_dict`: a view, whoever gave it."""
        with self._lock:
            self.value, self.visits = values["value"], int(values["visits"])
            # An older checkpoint has none.
            self.counted = {str(k): int(n) for k, n in values.get("counted", {}).items()}
            self.is_kept = False
            self.given = 0

    def _set(self, view: VariableState) -> None:
        self.value, self.visits, self.counted = view.value, view.visits, view.counted


class Visits:
    """The visits to the server of one round, in the order of ranks: each a fetch and a push, or a push.

    Whatever happens to the variable is the seat's only once the round is taken over (:meth:`commit`).

    Args:
        world: in which the workers meet.
        meeting: who is there.
        seat: this worker's view.
        wired: rounds what travels.
    """

    def __init__(
        self,
        world: MeetingWorld,
        meeting: Meeting,
        seat: ServerSeat,
        wired: Callable[[Tensor], Tensor],
    ) -> None:
        self._world, self._seat, self._wired = world, seat, wired
        self._rank = meeting.membership.ranks[0]
        self._workers = meeting.membership.workers
        self._value, self._visits = seat.value, seat.visits
        self._told: set[int] = set()

    @property
    def value(self) -> Tensor:
        """The variable, on the first in rank; on others what they know of it."""
        assert self._value is not None, "a rule places its variable in init"
        return self._value

    def align(self, visits: list[int]) -> None:
        """Bring the freshest view to the first in rank.

        Args:
            visits: by rank, those behind each worker's view; -1 for one that has none.
        """
        best = max(range(len(visits)), key=lambda rank: (visits[rank], -rank))
        if visits[0] >= visits[best] or self._workers == 1:
            return
        if self._rank == best:
            assert self._value is not None
            self._world.send(self._value, 0).wait()
        elif self._rank == 0:
            value = self._value
            assert value is not None, "every worker was given a view when it came"
            self._value = torch.empty_like(value)
            self._world.receive(self._value, best).wait()
            self._visits = visits[best]

    def place(self, value: Tensor) -> None:
        """The variable's first value."""
        if self._value is None:
            self._value = value.detach().clone()

    def fetch(self) -> Tensor:
        """The variable, when it is this worker's turn."""
        if self._rank == 0:
            assert self._value is not None, "a rule places its variable in init"
            found = self._wired(self._value)
            self._own(_FETCH)
            return found
        assert self._value is not None
        self._ask(_FETCH)
        reply = torch.empty_like(self._value)
        self._world.receive(reply, 0).wait()
        seen = torch.zeros(1, dtype=torch.int64)
        self._world.receive(seen, 0).wait()
        self._value, self._visits = reply.clone(), int(seen)
        return reply

    def push(self, change: Tensor) -> None:
        """Add to the variable, when it is this worker's turn."""
        change = self._wired(change)
        if self._rank == 0:
            assert self._value is not None
            self._value = self._value + change
            self._visits += 1
            self._own(_PUSH)
            return
        self._ask(_PUSH)
        self._world.send(change.contiguous(), 0).wait()
        assert self._value is not None
        self._value, self._visits = self._value + change, self._visits + 1

    def commit(self) -> None:
        """The round counts."""
        self._seat.value, self._seat.visits = self._value, self._visits

    def _ask(self, what: int) -> None:
        self._world.send(torch.tensor([what]), 0).wait()

    def _own(self, what: int) -> None:
        """The first in rank is through with its own visit once it has done both: then it serves."""
        self._told.add(what)
        if len(self._told) < 2 or self._workers == 1:
            return
        self._told.clear()
        for rank in range(1, self._workers):
            self._serve(rank)

    def _serve(self, rank: int) -> None:
        value = self._value
        assert value is not None
        for _ in range(2):
            asked = torch.zeros(1, dtype=torch.int64)
            self._world.receive(asked, rank).wait()
            if int(asked) == _FETCH:
                self._world.send(self._wired(value).contiguous(), rank).wait()
                self._world.send(torch.tensor([self._visits]), rank).wait()
            else:
                change = torch.empty_like(value)
                self._world.receive(change, rank).wait()
                value = value + change
                self._visits += 1
            self._value = value
