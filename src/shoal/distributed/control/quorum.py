"""The rule that decides which participants form the next quorum. It has no threads, clock or I/O.

A participant is a worker in the quorum of its group, or a group's representative in the quorum of the
groups. It *attends* while it is connected, and *asks* when it needs a new membership.

A participant is *expected* if it is live, and attends or is named as a member by a waiting request and not
known to have left. A quorum consists of the expected participants that ask, and consumes their requests.

Invariant: a quorum omits an expected participant only in two cases.

1. It is a newcomer: no request names it, and it was not in the previous quorum, whose members ask.
2. More than half of the expected ones ask, and the first has waited ``join_seconds``. The others then count
   as newcomers until they ask.

A new supervisor knows no previous quorum, so it waits for everyone. Quorums have no numbers, because the
members derive a membership's id from the random nonces in their requests. A participant that is wrongly
presumed dead is omitted. The members therefore probe it, and refuse the quorum for a while if it replies.
New workers know no members to probe, so the supervisor presumes a death later if only they ask.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence

GROUPS = "groups"


def name_group_quorum(group: int) -> str:
    """Return the name of the quorum of a group's workers. That of the representatives is ``GROUPS``."""
    return f"group-{group}"


def worker_of(participant: str) -> str:
    """Return the worker whose process holds a participant.

    Example:
        >>> worker_of("w12"), worker_of("g0003.w12.1")
        ('w12', 'w12')
    """
    return participant.split(".")[1] if "." in participant else participant


class QuorumRule:
    """The state of one quorum's participants. Times are in seconds on the caller's clock."""

    def __init__(self, join_seconds: float = math.inf) -> None:
        self._join_seconds = join_seconds
        self._attends: dict[str, bool] = {}
        self._asked_at: dict[str, float] = {}
        self._members: dict[str, Sequence[str]] = {}
        self._named: Counter[str] = Counter()
        self._overdue: set[str] = set()
        self._previous: set[str] = set()

    @property
    def are_all_new(self) -> bool:
        """Whether no waiting request names a member."""
        return not self._named

    def attend(self, name: str) -> None:
        self._attends[name] = True

    def leave(self, name: str) -> None:
        self._attends[name] = False

    def forget(self, worker: str) -> None:
        """Drop the participants of a worker that will never be live again."""
        for name in [name for name in self._attends if worker_of(name) == worker]:
            del self._attends[name]
            self._overdue.discard(name)

    def ask(self, name: str, now: float, members: Sequence[str] = ()) -> None:
        """Record a request. ``members`` are those of the participant's last membership, if it had one."""
        self.withdraw(name)
        self._attends.setdefault(name, True)
        self._overdue.discard(name)
        self._asked_at[name] = now
        self._members[name] = members
        self._named.update(members)

    def withdraw(self, name: str) -> None:
        """Drop a request."""
        self._asked_at.pop(name, None)
        self._named -= Counter(self._members.pop(name, ()))

    def form(self, is_live: Callable[[str], bool], now: float) -> set[str]:
        """Return the next quorum and consume its requests, or return an empty set."""
        # A worker has one participant here at a time, so one that was seen replaces one that is only named.
        seen = set(map(worker_of, self._attends))
        unseen = {name for name in self._named if worker_of(name) not in seen}
        attending = {name for name, attends in self._attends.items() if attends}
        expected = set(filter(is_live, attending | unseen))
        asking = expected & self._asked_at.keys()
        if not asking:
            return set()
        missing = expected - asking
        if self._named and self._previous & asking:
            missing &= (self._previous | self._named.keys()) - self._overdue
        is_overdue = now - min(self._asked_at[name] for name in asking) >= self._join_seconds
        if missing and not (is_overdue and 2 * len(asking) > len(expected)):
            return set()
        self._overdue |= missing
        self._previous = asking
        for name in asking:
            self.withdraw(name)
        return asking
