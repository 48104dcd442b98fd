"""A worker's side of the supervisor's board: what workers that do not meet tell each other.

Two background threads with connections of their own do all the talking. What the training thread calls
writes to memory and at most wakes one of them; what it asks is answered from memory, or as a future. Importing
this module imports neither torch nor torchft.
"""

from __future__ import annotations

import json
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import TypeVar

from shoal.control.client import ControlClient, RequestRejected
from shoal.data.leases import LeaseGrant, SampleCounts
from shoal.errors import ResumableStop, ShoalError, UsageError

WAIT_SECONDS = 10.0  # how long one wait for a round may take
DREW_SECONDS = 0.05  # the number of drawn samples is posted at most this often
ROWS_SECONDS = 0.2  # how often the others' rows are fetched, once anybody wants them
CLOSE_SECONDS = 5.0  # how long close() tries to deliver what is queued
FIRST_PAUSE_SECONDS = 0.05  # between tries, doubled up to
LONGEST_PAUSE_SECONDS = 1.0
LARGEST_ROW_BYTES = 4096

Row = Mapping[str, object]
T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class PostedRow:
    """A worker's newest row, and how long ago the supervisor received it."""

    row: Row
    age_seconds: float


@dataclass(frozen=True)
class _Asked:
    verb: str
    body: dict[str, object]
    finish: Callable[[Row], None]
    fail: Callable[[ShoalError], None]


class CoordinationClient:
    """This worker's view of the board. Its methods are for one thread, the training thread.

    Args:
        address: ``HOST:PORT`` of the control endpoint.
        token: the run's secret.
        name: this worker's name in the run.
    """

    def __init__(self, address: str, token: str, name: str) -> None:
        self._address, self._token, self._name = address, token, name
        self._round: RoundProgress | None = None
        self._row: tuple[int, dict[str, object]] = (0, {})
        self._rows: tuple[float, dict[str, PostedRow]] = (-math.inf, {})
        self._wants_rows = False
        self._drawn = self._requests = 0
        self._asked: deque[_Asked] = deque()
        self._closed_at = math.inf
        # What the board has; the talking thread's own.
        self._posted_row = self._posted_drawn = 0
        self._drew_at = -math.inf
        self._wake = threading.Event()
        self._began = threading.Condition()
        self._waiter = ControlClient(address, token)
        self._threads = [
            threading.Thread(target=self._talk, name="shoal-board", daemon=True),
            threading.Thread(target=self._wait, name="shoal-board-wait", daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    # ---- a round that is due at a number of steps of all workers ------------------------------

    def begin_round(self, key: str, target: int, members: Sequence[str] = ()) -> None:
        """A round begins; the one before is over for this worker.

        Args:
            key: of the round, the same text on all workers and no earlier round's.
            target: steps of all workers at which it is due, >= 1.
            members: who is there as it begins. When one of them ends, the round is due as well once each
                of the others has made ``target / len(members)`` steps.
        """
        self._round = RoundProgress(key, target, members)
        self._wake.set()

    def count(self, steps: int) -> None:
        """This worker has made so many steps since the round began. Returns at once."""
        own = self._round
        assert own is not None, "begin_round() comes before count()"
        own.steps = steps
        if steps - own.posted >= own.due_unposted and not own.was_told:
            self._wake.set()

    @property
    def is_due(self) -> bool:
        """Whether the round is due, as far as this worker knows. From memory.

        Without a board it is due when this worker alone has made all the steps.
        """
        own = self._round
        return own is not None and own.is_due

    @property
    def total(self) -> int:
        """Steps of all workers in this round, as far as this worker knows."""
        own = self._round
        return 0 if own is None else own.steps + own.others

    @property
    def ended(self) -> tuple[str, ...]:
        """Members of this round that have ended, as far as this worker knows."""
        own = self._round
        return () if own is None else own.ended

    # ---- rows ---------------------------------------------------------------------------------

    def post(self, row: Row) -> None:
        """Replace this worker's row on the board. Returns at once.

        Raises:
            UsageError: as :func:`check_row`.
        """
        check_row(row)
        self._row = (self._row[0] + 1, dict(row))
        self._wants_rows = True
        self._wake.set()

    def rows(self) -> dict[str, PostedRow]:
        """The newest rows of all workers that are alive, this one's too, by name. From memory.

        They are fetched after each post and every 0.2 s, from the first call of this or :meth:`post` on.
        """
        if not self._wants_rows:
            self._wants_rows = True
            self._wake.set()
        fetched_at, rows = self._rows
        since = time.monotonic() - fetched_at
        return {
            name: PostedRow(row=posted.row, age_seconds=posted.age_seconds + since)
            for name, posted in rows.items()
        }

    # ---- leases -------------------------------------------------------------------------------

    def lease(
        self, epoch: int, samples: int, count: int, *, again: bool = False
    ) -> Future[LeaseGrant]:
        """Ask for the next free positions of an epoch; returns at once.

        Args:
            epoch: of which epoch.
            samples: positions of every epoch.
            count: how many at most.
            again: what this worker loses with its end is to be leased again.

        Returns:
            The answer to come. Its ``result()`` raises UsageError if the request is wrong, and
            ResumableStop if it was not answered before :meth:`close`.
        """
        self._requests += 1
        body: dict[str, object] = {
            "epoch": epoch,
            "samples": samples,
            "count": count,
            "request": self._requests,
            "again": again,
        }
        return self._ask("lease", body, _lease)

    def drew(self, drawn: int) -> None:
        """This worker has drawn so many positions since its first lease. Returns at once."""
        self._drawn = drawn
        if drawn != self._posted_drawn:
            self._wake.set()

    def settle(self, drawn: int) -> Future[None]:
        """A round of this worker: its first ``drawn`` positions, since its first lease, are used."""
        self._drawn = max(self._drawn, drawn)
        return self._ask("settle", {"drawn": drawn}, lambda _reply: None)

    def account(self) -> Future[SampleCounts]:
        """What became of all that any worker drew; in the order of this worker's other requests."""
        return self._ask("account", {}, _account)

    def mark(self) -> Future[dict[str, object]]:
        """What a checkpoint keeps of the leases, for :meth:`restore`: a JSON-able document."""
        return self._ask("mark", {}, dict)

    def restore(self, mark: Row) -> Future[bool]:
        """Let the leases begin where a checkpoint's :meth:`mark` was taken; whether that was done.

        All workers that start from the checkpoint may ask: only the first is heard, and nobody once
        anything was leased.
        """
        return self._ask("restore", {"mark": dict(mark)}, lambda reply: reply["restored"] is True)

    def close(self) -> None:
        """Deliver what is queued (bounded) and stop the threads. Harmless when called twice."""
        with self._began:
            if self._closed_at < math.inf:
                return
            self._closed_at = time.monotonic()
            self._began.notify_all()
        self._wake.set()
        for thread in self._threads:
            self._waiter.interrupt()
            thread.join(CLOSE_SECONDS)

    # ---- the thread that talks ----------------------------------------------------------------

    def _ask(self, verb: str, body: dict[str, object], read: Callable[[Row], T]) -> Future[T]:
        future: Future[T] = Future()

        def finish(reply: Row) -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                future.set_result(read(reply))
            except Exception as error:
                future.set_exception(
                    ShoalError(
                        f"the supervisor's answer to {verb!r} cannot be read: {reply} ({error!r})"
                    )
                )

        def fail(error: ShoalError) -> None:
            if future.set_running_or_notify_cancel():
                future.set_exception(error)

        self._asked.append(_Asked(verb, body, finish, fail))
        self._wake.set()
        return future

    def _talk(self) -> None:
        client = ControlClient(self._address, self._token)
        pause = FIRST_PAUSE_SECONDS
        while True:
            closing = self._closed_at < math.inf
            if not closing:
                self._wake.wait(self._idle_seconds(time.monotonic()))
            self._wake.clear()
            try:
                self._answer_asked(client)
                if closing:
                    break
                self._post_count(client)
                self._exchange_rows(client)
                self._post_drawn(client)
                pause = FIRST_PAUSE_SECONDS
            except Exception as error:  # also what an answer held: others wait for this thread
                late = time.monotonic() - self._closed_at > CLOSE_SECONDS
                if closing and (late or isinstance(error, ConnectionRefusedError)):
                    break
                with self._began:
                    self._began.wait(pause)
                pause = min(2 * pause, FIRST_PAUSE_SECONDS if closing else LONGEST_PAUSE_SECONDS)
        client.close()
        while self._asked:
            self._asked.popleft().fail(
                ResumableStop(f"worker {self._name}: the link to the supervisor was closed")
            )

    def _idle_seconds(self, now: float) -> float | None:
        """How long there is nothing to do, if nobody wakes the thread; None for ever."""
        due: list[float] = []
        own = self._round
        if own is not None and not own.was_told:
            due.append(own.next_post_at())
        if self._wants_rows:
            fetched = self._rows[0]
            due.append(now if self._posted_row != self._row[0] else fetched + ROWS_SECONDS)
        if self._drawn != self._posted_drawn:
            due.append(self._drew_at + DREW_SECONDS)
        if self._asked:
            due.append(now)
        return max(0.0, min(due) - now) if due else None

    def _answer_asked(self, client: ControlClient) -> None:
        """Send what was asked, in order; what was not answered is sent again later."""
        while self._asked:
            asked = self._asked[0]
            try:
                reply = client.call(
                    asked.verb, {"name": self._name, "drawn": self._drawn, **asked.body}
                )
            except RequestRejected as error:
                self._asked.popleft().fail(UsageError(str(error)) if error.status == 400 else error)
            else:
                self._asked.popleft().finish(reply)

    def _post_count(self, client: ControlClient) -> None:
        own = self._round
        if own is None or own.was_told or time.monotonic() < own.next_post_at():
            return
        steps = own.steps
        body: dict[str, object] = {"name": self._name, "round": own.key, "steps": steps}
        reply = client.call("count", {**body, "target": own.target, "members": list(own.members)})
        own.posted, own.posted_at = steps, time.monotonic()
        own.hear(reply)
        with self._began:
            self._began.notify_all()

    def _exchange_rows(self, client: ControlClient) -> None:
        number, row = self._row
        now = time.monotonic()
        if number != self._posted_row:
            reply = client.call("post", {"name": self._name, "row": row})
            self._posted_row = number
        elif self._wants_rows and now - self._rows[0] >= ROWS_SECONDS:
            reply = client.call("rows", {"name": self._name})
        else:
            return
        rows = _posted_rows(reply)
        if number and self._name not in rows:
            self._posted_row = -1  # the board was lost
        self._rows = (time.monotonic(), rows)

    def _post_drawn(self, client: ControlClient) -> None:
        now, drawn = time.monotonic(), self._drawn
        if drawn != self._posted_drawn and now - self._drew_at >= DREW_SECONDS:
            client.call("drew", {"name": self._name, "drawn": drawn})
            self._posted_drawn, self._drew_at = drawn, now

    # ---- the thread that waits ----------------------------------------------------------------

    def _wait(self) -> None:
        """Hear at once when a round is due, and now and then how far it has come."""
        client = self._waiter
        pause = FIRST_PAUSE_SECONDS
        while True:
            with self._began:
                self._began.wait_for(lambda: self._closed_at < math.inf or self._can_wait())
                if self._closed_at < math.inf:
                    break
            own = self._round
            assert own is not None
            body = {"name": self._name, "round": own.key, "seen": own.others + max(0, own.posted)}
            try:
                own.hear(client.call("wait_round", body, wait_seconds=WAIT_SECONDS))
                pause = FIRST_PAUSE_SECONDS
            except Exception:
                with self._began:
                    self._began.wait(pause)
                pause = min(2 * pause, LONGEST_PAUSE_SECONDS)
                continue
            if own.steps - own.posted >= own.due_unposted:
                self._wake.set()
        client.close()

    def _can_wait(self) -> bool:
        """Whether there is a round that the board knows and that is not due yet."""
        own = self._round
        return own is not None and own.posted >= 0 and not own.was_told


def check_row(row: Row) -> None:
    """Refuse what is no row for the board.

    Raises:
        UsageError: a value that is neither a number, a truth value, a text nor None; or more than 4 KiB
            as JSON.
    """
    for key, value in row.items():
        if value is not None and not isinstance(value, int | float | str):
            raise UsageError(
                f"row[{key!r}] is of type {type(value).__name__}; a row holds numbers and short texts"
            )
    size = len(json.dumps(dict(row)))
    if size > LARGEST_ROW_BYTES:
        raise UsageError(f"a row of {size} bytes; it holds at most {LARGEST_ROW_BYTES}; shorten it")


def _posted_rows(reply: Row) -> dict[str, PostedRow]:
    rows = reply.get("rows")
    found: dict[str, PostedRow] = {}
    for name, posted in rows.items() if isinstance(rows, dict) else ():
        found[name] = PostedRow(row=posted["row"], age_seconds=float(posted["age_seconds"]))
    return found


def _lease(reply: Row) -> LeaseGrant:
    epoch, start, stop, outstanding = (
        _integer(reply, key) for key in ("epoch", "start", "stop", "outstanding")
    )
    return LeaseGrant(epoch=epoch, start=start, stop=stop, outstanding=outstanding)


def _account(reply: Row) -> SampleCounts:
    keys = ("drawn", "used", "discarded", "pending", "returned")
    return SampleCounts(**{key: _integer(reply, key) for key in keys})


"""How far a round that is due at a number of steps has come, as one worker knows it. No torch, no torchft."""


POST_SECONDS = 0.002  # step counts are posted at most this often
REPEAT_SECONDS = 0.5  # and repeated this often, for a board that was lost


class RoundProgress:
    """Steps of one round: this worker's own, and of all others what the board said last.

    ``steps`` is the training thread's, the rest the two threads' of
    :class:`~shoal.control.coordination_client.CoordinationClient`.

    Args:
        key: of the round.
        target: steps of all workers at which it is due.
        members: who is there as it begins.
    """

    def __init__(self, key: str, target: int, members: Sequence[str]) -> None:
        self.key, self.target, self.members = key, target, tuple(members)
        self.steps = 0
        self.posted = -1  # steps the board has, -1 before it knows of this worker
        self.posted_at = -math.inf
        self.others = 0  # steps of all others, as far as known
        self.ended: tuple[str, ...] = ()
        self.was_told = False  # by the board, that it is due
        self.due_unposted = 1  # so many steps are worth a post
        self._lock = threading.Lock()

    @property
    def is_due(self) -> bool:
        """Whether the target is reached, by what is known here."""
        return self.was_told or self.steps + self.others >= self.target

    def next_post_at(self) -> float:
        """When the number of steps is to be posted, unless it grows."""
        if self.posted < 0:
            return -math.inf
        worth_it = self.steps - self.posted >= self.due_unposted
        return self.posted_at + (POST_SECONDS if worth_it else REPEAT_SECONDS)

    def hear(self, reply: Mapping[str, object]) -> None:
        """Take the board's answer."""
        if reply.get("known") is not True:
            self.posted = -1  # the board was lost, or this worker has gone on
            return
        ended = reply.get("ended")
        with self._lock:
            self.others = max(self.others, _integer(reply, "total") - _integer(reply, "mine"))
            self.ended = tuple(map(str, ended)) if isinstance(ended, list) else ()
            # What all workers together have not posted yet stays below what is missing, so that
            # nobody makes steps that are not wanted any more.
            missing = self.target - self.others - self.steps
            self.due_unposted = max(1, missing // (4 * _integer(reply, "workers")))
            self.was_told = self.was_told or reply.get("is_due") is True


def _integer(reply: Mapping[str, object], key: str) -> int:
    """A whole number of an answer.

    Raises:
        ShoalError: there is none.
    """
    value = reply.get(key)
    if not isinstance(value, int):
        raise ShoalError(f"the supervisor's answer holds no {key}: {dict(reply)}")
    return value
