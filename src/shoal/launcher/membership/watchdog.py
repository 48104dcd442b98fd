"""Detect hung workers from their progress reports, and stopped ones from their processes.

A hung worker's process still runs, so its peers wait without an error. They report the phase ``exchange``
or ``quorum``, and are never killed for waiting. A worker that is suspended or holds the GIL sends no
reports at all.

A worker can also hang in those phases: the host only queues a GPU's kernels, and first blocks where it
needs the sum. Its peers' exchange then times out. They close their connections, which ends every real
wait at once, and ask for a quorum. So a worker that stays behind after that request is not waiting for them.

Every limit starts again when the worker reports progress (:mod:`shoal._support.progress`). The script's set-up
has no limit, because shoal cannot see its progress.

A worker's parent knows whether it runs, even while it holds the GIL, and tells the supervisor.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from shoal._support.progress import ProgressClock, count_progress
from shoal.distributed.control.client import BackgroundCaller, ControlClient
from shoal.launcher.forking.client import ChildProcess
from shoal.launcher.membership.quorums import PeerRequest
from shoal.launcher.membership.records import WorkerRecord, get_number

WAITING_PHASES = frozenset({"exchange", "quorum"})
# Multiplies the limit for user code outside the batch loop and for a worker's first step or
# evaluation, which may include compilation and cold caches.
GRACE_FACTOR = 10.0
# A phase may take this many times its longest earlier duration.
SLOWDOWN_FACTOR = 5.0


@dataclass(frozen=True, kw_only=True)
class HungWorker:
    """A hung worker, its last reported phase and the time spent in it."""

    name: str
    phase: str
    seconds: float


class HangWatchdog:
    """Finds hung workers, adapting its limits to how long each worker's phases have taken.

    Args:
        hang_seconds: Base limit on silence and on the duration of one phase.
    """

    def __init__(self, hang_seconds: float) -> None:
        self.hang_seconds = hang_seconds
        self._own_progress = ProgressClock(count_progress())
        self._state_moved_at: dict[int | None, float] = {}  # by group
        self._longest: dict[tuple[str, str], float] = {}
        self._current: dict[str, tuple[tuple[str, float], float]] = {}
        self._first_step: dict[str, float] = {}
        self._stepped: set[str] = set()
        self._last_check: float | None = None
        self._paused_until = 0.0

    def find_hung(
        self,
        members: Iterable[WorkerRecord],
        now: float,
        *,
        is_over: bool = False,
        scale: int = 1,
        awaited: Mapping[str, Mapping[PeerRequest, float]] | None = None,
    ) -> list[HungWorker]:
        """Return the workers that are hung at monotonic time ``now``.

        Once training ``is_over``, user code has no time limit. After the supervisor itself was
        suspended, workers get ``hang_seconds`` to report again. A large fleet's reports can wait long to be
        read, so the limit on silence grows with its timeouts' ``scale``.

        Args:
            awaited: By worker, the peers' requests for a quorum that it has not followed, and their times.
        """
        if self._last_check is not None and now - self._last_check > self.hang_seconds / 2:
            self._paused_until = now + self.hang_seconds
        self._last_check = now
        awaited = awaited or {}
        members = list(members)
        self._track_state_transfers(members, now)
        hangs = [
            self._check(member, now, is_over, scale, awaited.get(member.name, {}))
            for member in members
            if member.alive
        ]
        return [hang for hang in hangs if hang is not None] if now >= self._paused_until else []

    def _track_state_transfers(self, members: Iterable[WorkerRecord], now: float) -> None:
        """In a quorum, a worker waits while a peer loads the state, or the supervisor verifies it."""
        verified_at = self._own_progress.update(count_progress(), now)
        for member in members:
            if member.row.get("phase") == "quorum":
                known_at = self._state_moved_at.get(member.group, verified_at)
                self._state_moved_at[member.group] = max(
                    known_at, verified_at, member.progressed_at
                )

    def _check(
        self,
        member: WorkerRecord,
        now: float,
        is_over: bool,
        scale: int,
        requests: Mapping[PeerRequest, float],
    ) -> HungWorker | None:
        if member.killed is not None or member.closed or member.is_unclaimed:
            return None
        if member.reported_at is None:
            # The worker is importing, loading data or waiting at the start barrier.
            return None
        silent = now - member.reported_at
        if silent > scale * self.hang_seconds:
            return HungWorker(name=member.name, phase="silent", seconds=silent)
        phase = str(member.row.get("phase", ""))
        seconds = member.reported_at - member.active_at
        self._track_phase(member, phase, member.reported_at - member.phase_started_at)
        # ``busy`` is the inside of ``fleet.long_operation()``.
        if phase in ("", "busy") or (is_over and phase in ("user", *WAITING_PHASES)):
            return None
        if phase in WAITING_PHASES:
            is_hung = member.reported_at > self._find_wait_deadline(member, requests, scale)
        else:
            limit = self._find_measured_limit(member.name, phase)
            if limit is None:  # The script may be compiling or preparing data, and say so.
                limit = GRACE_FACTOR * self.hang_seconds
                seconds = min(seconds, member.reported_at - member.printed_at)
            is_hung = seconds > limit
        return HungWorker(name=member.name, phase=phase, seconds=seconds) if is_hung else None

    def _find_wait_deadline(
        self, member: WorkerRecord, requests: Mapping[PeerRequest, float], scale: int
    ) -> float:
        """Return until when a worker may claim to wait."""
        active_at = member.active_at
        grace_seconds = GRACE_FACTOR * self.hang_seconds
        if member.row["phase"] == "quorum":  # It may be copying or loading the state.
            asked_at = min(requests.values(), default=math.inf)
            moved_at = self._state_moved_at.get(member.group, active_at)
            return max(active_at, asked_at, moved_at) + grace_seconds
        # Most of a GPU's step can fall into the exchange.
        usual_seconds = SLOWDOWN_FACTOR * self._longest.get((member.name, "exchange"), 0.0)
        if member.row.get("peers") == 0:
            return active_at + max(grace_seconds, usual_seconds)
        abort_seconds = min(max(scale * self.hang_seconds, usual_seconds), grace_seconds)
        deadlines = [
            max(active_at, asked_at) + (abort_seconds if request.has_failed else grace_seconds)
            for request, asked_at in requests.items()
            # A peer that was cut off asks about a membership that the others have replaced.
            if request.membership == member.row.get("membership")
        ]
        return min(deadlines, default=math.inf)

    def _track_phase(self, member: WorkerRecord, phase: str, seconds: float) -> None:
        """Record the duration of a phase once it has completed."""
        step = get_number(member.row, "step", 0)
        # Resumed and joining workers start at the fleet's step, not at 0.
        if phase == "compute" and self._first_step.setdefault(member.name, step) != step:
            self._stepped.add(member.name)
        moment = (phase, step)
        before, took = self._current.get(member.name, (moment, 0.0))
        if before != moment:
            known = (member.name, before[0])
            self._longest[known] = max(took, self._longest.get(known, 0.0))
        self._current[member.name] = (moment, seconds)

    def _find_measured_limit(self, name: str, phase: str) -> float | None:
        """Return None if earlier durations say nothing about this one."""
        longest = self._longest.get((name, phase))
        if phase == "compute":
            longest = (longest or 0.0) if name in self._stepped else None
        if phase == "user" or longest is None:
            return None
        return max(self.hang_seconds, SLOWDOWN_FACTOR * longest)


def is_running(pid: int | None) -> bool:
    """Return whether a child has neither exited nor been stopped. It is not reaped."""
    if pid is None:  # It waits for the fork server.
        return True
    if not hasattr(os, "waitid"):  # macOS before Python 3.13: the watchdog finds stopped workers
        return True
    try:
        return os.waitid(os.P_PID, pid, os.WEXITED | os.WSTOPPED | os.WNOHANG | os.WNOWAIT) is None
    except ChildProcessError:
        return False


class Heartbeat(BackgroundCaller):
    """Reports the state of ``processes``, which the caller may change, from a thread until closed."""

    def __init__(self, address: str, token: str, processes: Mapping[str, ChildProcess]) -> None:
        self._processes = processes
        super().__init__(ControlClient(address, token), self._report)

    def _report(self, client: ControlClient) -> float:
        running = {name: is_running(p.pid) for name, p in dict(self._processes).items()}
        return client.call("heartbeat", {"running": running})["seconds"]
