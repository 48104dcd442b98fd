"""When a round falls due: after each worker's own steps, or at a number of steps of all together."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from shoal.distributed.base import Meeting
from shoal.errors import UsageError
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.sync_point import whole
from shoal.sync.asynchronous import check_supports_async
from shoal.sync.base import SyncRule

# Under total-count a fast worker makes more steps than the mean: it is dealt this many times the mean.
_AHEAD = 2


class Board(Protocol):
    """Where workers that do not meet count their steps together; its answers come from memory."""

    def begin_round(self, key: str, target: int, members: Sequence[str] = ()) -> None:
        """A round begins that is due at ``target`` steps of all ``members``."""
        ...

    def count(self, steps: int) -> None:
        """This worker has made so many steps since."""
        ...

    @property
    def is_due(self) -> bool:
        """Whether it is due, as far as is known here."""
        ...


class Trigger(Protocol):
    """Says when workers meet for a round."""

    name: str

    def lease_steps(self, rounds: Rounds, otherwise: int) -> int:
        """Steps that a meeting deals samples for; ``otherwise`` under a rule without rounds."""
        ...

    def begin(self, rounds: Rounds, key: str, meeting: Meeting) -> None:
        """A meeting is over. ``key``: the same on all workers, and no earlier meeting's."""
        ...

    def stepped(self, rounds: Rounds, *, is_over: bool) -> None:
        """This worker has made a step; ``is_over``: the last that it has samples for."""
        ...

    def is_reached(self, rounds: Rounds) -> bool:
        """Whether this worker goes to the round now."""
        ...

    def is_due(self, rounds: Rounds, since: Sequence[int], before: int) -> bool:
        """Whether a meeting holds a round.

        Args:
            rounds: of this worker.
            since: each worker's steps since the last one.
            before: workers that took part in that.
        """
        ...


class Fixed:
    """Every worker goes to the round after the rule's period of its own steps."""

    name = "fixed"

    def lease_steps(self, rounds: Rounds, otherwise: int) -> int:
        """Those to the next round."""
        return rounds.steps_to_round or otherwise

    def begin(self, rounds: Rounds, key: str, meeting: Meeting) -> None:
        """Nothing to count together."""

    def stepped(self, rounds: Rounds, *, is_over: bool) -> None:
        """The rule counts."""

    def is_reached(self, rounds: Rounds) -> bool:
        """By this worker's own count."""
        return rounds.is_due

    def is_due(self, rounds: Rounds, since: Sequence[int], before: int) -> bool:
        """By this worker's own count, which is that of all but those that have left their loop early."""
        period = rounds.rule.period
        return rounds.is_due or (period is not None and max(since, default=0) >= period)


class TotalCount:
    """A round falls due when all workers together have made p times the period of steps.

    Nobody waits for more than the batch that a slower worker is running.

    Args:
        board: counts; None with a single worker that has none.

    Source: Teng et al. 2019, Algorithm 1.
    """

    name = "total-count"

    def __init__(self, board: Board | None) -> None:
        self._board = board
        self._from = 0
        self._target = 1
        self._was_due = False

    def lease_steps(self, rounds: Rounds, otherwise: int) -> int:
        """More than the period, for those that are quicker than the mean."""
        period = rounds.rule.period
        return otherwise if period is None else _AHEAD * period

    def begin(self, rounds: Rounds, key: str, meeting: Meeting) -> None:
        """Count anew; after a meeting without a round, what all have done since the last one is left out."""
        period = rounds.rule.period
        names = [n for n in meeting.membership.names if n not in meeting.leaving]
        self._from = rounds.since
        if period is None or not names:
            return
        done = 0 if self._was_due else sum(whole(meeting.notes[name], "since") for name in names)
        self._target = max(1, period * len(names) - done)
        if self._board is not None:
            self._board.begin_round(key, self._target, names)

    def stepped(self, rounds: Rounds, *, is_over: bool) -> None:
        """Tell the others. Who has no samples left counts for the rest: all come to be dealt new ones."""
        if self._board is not None:
            self._board.count(self._target if is_over else rounds.since - self._from)

    def is_reached(self, rounds: Rounds) -> bool:
        """By the count of all."""
        if rounds.rule.period is None:
            return False
        if self._board is None:
            return rounds.is_due
        return self._board.is_due

    def is_due(self, rounds: Rounds, since: Sequence[int], before: int) -> bool:
        """By the workers' own counts, as they give them in the meeting."""
        period = rounds.rule.period
        wanted = 0 if period is None else period * min(before or len(since), len(since))
        self._was_due = 0 < wanted <= sum(since)
        return self._was_due


def check_trigger(name: str, rule: SyncRule[Any]) -> None:
    """Refuse a trigger that the rule cannot have.

    Raises:
        UsageError: an unknown name, or a rule that acts on every step with workers that make unequal
            numbers of them.
    """
    if name not in ("fixed", "total-count", "background"):
        raise UsageError(
            f"trigger = {name!r}; known are 'fixed', 'total-count' and 'background'; choose one"
        )
    if name == "background":
        check_supports_async(rule)
    if name == "total-count" and rule.needs_lockstep:
        raise UsageError(
            f"{type(rule).__name__} needs all workers to make the same number of steps, which "
            f"trigger={name!r} does not ensure. Use trigger='fixed'."
        )
