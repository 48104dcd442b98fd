"""A worker's client for the supervisor's coordination store.

Two background threads do all network I/O. Calls from the training thread never block: they use
cached values or return a future.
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
from shoal.data.coverage import EMPTY, Coverage
from shoal.errors import ResumableStop, ShoalError, UsageError

WAIT_SECONDS = 10.0  # duration of a long poll
DRAWN_SECONDS = 0.05  # minimum interval between reports of drawn samples
ROWS_SECONDS = 0.2  # refresh interval of status rows
CLOSE_SECONDS = 5.0  # time limit for delivering queued requests on close
MIN_BACKOFF_SECONDS = 0.05
MAX_BACKOFF_SECONDS = 1.0
MAX_ROW_BYTES = 4096
POST_SECONDS = 0.002  # minimum interval between step reports
REPEAT_SECONDS = 0.5  # unchanged counts are resent in case the store was reset

Row = Mapping[str, object]
T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class PostedRow:
    """A worker's latest status row and the time since the supervisor received it."""

    row: Row
    age_seconds: float


@dataclass(frozen=True)
class _PendingRequest:
    route: str
    body: dict[str, object]
    finish: Callable[[Row], None]
    fail: Callable[[ShoalError], None]


@dataclass
class _Period:
    """One worker's view of the time between two sync points. Each field has one writing thread."""

    key: str = ""
    own_drawn: tuple[int, Coverage] = (0, EMPTY)
    own_trained: Coverage = EMPTY
    posted_drawn: tuple[int, Coverage] = (0, EMPTY)
    drawn: int = 0
    trained: Coverage = EMPTY


class CoordinationClient:
    """Step counts, status rows and sample leases for worker ``name``. Call it from one thread."""

    def __init__(self, address: str, token: str, name: str) -> None:
        self._address, self._token, self._name = address, token, name
        self._round: RoundProgress | None = None
        self._row: tuple[int, dict[str, object]] = (0, {})
        self._rows: tuple[float, dict[str, PostedRow]] = (-math.inf, {})
        self._wants_rows = False
        self._period = _Period()
        self._requests = 0
        self._pending: deque[_PendingRequest] = deque()
        self._closed_at = math.inf
        # Only the sending thread uses these.
        self._posted_row = 0
        self._drawn_posted_at = -math.inf
        self._wake = threading.Event()
        self._changed = threading.Condition()
        self._poll_client = ControlClient(address, token)
        self._threads = [
            threading.Thread(target=self._send_loop, name="shoal-coordination", daemon=True),
            threading.Thread(target=self._poll_loop, name="shoal-coordination-poll", daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    def begin_round(self, key: str, target: int, members: Sequence[str] = ()) -> None:
        """Leave the previous round and enter a new one.

        Args:
            key: Identifies the round. It must be new and equal on all workers.
            target: Total steps of all workers at which the round is due.
            members: The workers at the start of the round. If one exits, the round is also due once
                each of the others has done ``target / len(members)`` steps.
        """
        self._round = RoundProgress(key, target, members)
        self._wake.set()

    def count(self, steps: int) -> None:
        """Report this worker's cumulative steps in the round."""
        progress = self._round
        assert progress is not None, "call begin_round() first"
        progress.steps = steps
        if steps - progress.posted >= progress.report_threshold and not progress.confirmed_due:
            self._wake.set()

    @property
    def is_due(self) -> bool:
        """Whether the round is known to be due. Without the store, only local steps count."""
        progress = self._round
        return progress is not None and progress.is_due

    @property
    def total(self) -> int:
        """The known steps of all workers in this round."""
        progress = self._round
        return 0 if progress is None else progress.steps + progress.others

    @property
    def most(self) -> int:
        """The largest known count of any one worker in this round."""
        progress = self._round
        return 0 if progress is None else progress.most

    @property
    def ended(self) -> tuple[str, ...]:
        """The members of this round that are known to have exited."""
        progress = self._round
        return () if progress is None else progress.ended

    def post(self, row: Row) -> None:
        """Replace this worker's status row. See :func:`check_row` for the limits."""
        check_row(row)
        self._row = (self._row[0] + 1, dict(row))
        self._wants_rows = True
        self._wake.set()

    def rows(self) -> dict[str, PostedRow]:
        """Return the cached status rows of all live workers, including this one.

        After first use, they are refreshed on each post and every ``ROWS_SECONDS``.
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

    def begin_period(self, key: str) -> None:
        """Enter the time after a sync point. ``key`` must be new, and equal on all its members."""
        self._period = _Period(key)
        if self._row[0]:  # the store ignores a row that arrives after its period
            self.post(self._row[1])

    def reserve(self, count: int) -> Future[int | None]:
        """Advance the period's counter. The result is its previous value, or None if the period is over.

        The future raises ``ResumableStop`` if the client is closed first.
        """
        self._requests += 1
        body: dict[str, object] = {"count": count, "request": self._requests}
        return self._submit(
            "reserve", body, lambda r: None if r["first"] is None else _integer(r, "first")
        )

    def record_drawn(self, samples: int, pending: Coverage = EMPTY) -> None:
        """Report this worker's samples in the period, and the positions since its last round."""
        self._period.own_drawn = (samples, pending)
        self._wake.set()

    @property
    def drawn(self) -> int:
        """The samples that all workers are known to have drawn in the period."""
        return self._period.drawn

    def pending(self) -> Future[Coverage]:
        """Request the positions that all workers have drawn since their last rounds."""
        return self._submit("pending", {}, lambda reply: Coverage.decode(str(reply["pending"])))

    def record_trained(self, trained: Coverage) -> None:
        """Report positions as trained. They reach the store no later than the next status row."""
        self._period.own_trained = trained
        self._wants_rows = True
        self._wake.set()

    @property
    def trained(self) -> Coverage:
        """The positions that all workers have reported in the period, up to the cached status rows."""
        return self._period.trained

    def close(self) -> None:
        """Deliver queued requests, within a time limit, and stop the threads. Idempotent."""
        with self._changed:
            if self._closed_at < math.inf:
                return
            self._closed_at = time.monotonic()
            self._changed.notify_all()
        self._wake.set()
        for thread in self._threads:
            self._poll_client.interrupt()
            thread.join(CLOSE_SECONDS)

    def _submit(self, route: str, body: dict[str, object], read: Callable[[Row], T]) -> Future[T]:
        future: Future[T] = Future()

        def finish(reply: Row) -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                future.set_result(read(reply))
            except Exception as error:
                future.set_exception(
                    ShoalError(
                        f"Malformed reply from the supervisor to {route!r}: {reply} ({error!r})"
                    )
                )

        def fail(error: ShoalError) -> None:
            if future.set_running_or_notify_cancel():
                future.set_exception(error)

        self._pending.append(
            _PendingRequest(route, {"period": self._period.key, **body}, finish, fail)
        )
        self._wake.set()
        return future

    def _send_loop(self) -> None:
        client = ControlClient(self._address, self._token)
        backoff = MIN_BACKOFF_SECONDS
        while True:
            closing = self._closed_at < math.inf
            if not closing:
                self._wake.wait(self._idle_seconds(time.monotonic()))
            self._wake.clear()
            try:
                self._send_pending(client)
                if closing:
                    break
                self._post_count(client)
                self._exchange_rows(client)
                self._post_drawn(client)
                backoff = MIN_BACKOFF_SECONDS
            except Exception as error:  # includes malformed replies: futures depend on this thread
                late = time.monotonic() - self._closed_at > CLOSE_SECONDS
                if closing and (late or isinstance(error, ConnectionRefusedError)):
                    break
                with self._changed:
                    self._changed.wait(backoff)
                backoff = min(2 * backoff, MIN_BACKOFF_SECONDS if closing else MAX_BACKOFF_SECONDS)
        client.close()
        while self._pending:
            self._pending.popleft().fail(
                ResumableStop(f"Worker {self._name} closed its connection to the supervisor.")
            )

    def _idle_seconds(self, now: float) -> float | None:
        """Return the time until the next scheduled request, or None if there is none."""
        due: list[float] = []
        progress = self._round
        if progress is not None and not progress.confirmed_due:
            due.append(progress.next_post_at())
        if self._wants_rows:
            fetched = self._rows[0]
            due.append(now if self._posted_row != self._row[0] else fetched + ROWS_SECONDS)
        if self._period.own_drawn != self._period.posted_drawn:
            due.append(self._drawn_posted_at + DRAWN_SECONDS)
        if self._pending:
            due.append(now)
        return max(0.0, min(due) - now) if due else None

    def _send_pending(self, client: ControlClient) -> None:
        """Send queued requests in order. An unanswered request stays queued."""
        while self._pending:
            request = self._pending[0]
            try:
                reply = client.call(request.route, {"name": self._name, **request.body})
            except RequestRejected as error:
                self._pending.popleft().fail(
                    UsageError(str(error)) if error.status == 400 else error
                )
            else:
                self._pending.popleft().finish(reply)

    def _post_count(self, client: ControlClient) -> None:
        progress = self._round
        if progress is None or progress.confirmed_due or time.monotonic() < progress.next_post_at():
            return
        steps = progress.steps
        body: dict[str, object] = {"name": self._name, "round": progress.key, "steps": steps}
        reply = client.call(
            "count", {**body, "target": progress.target, "members": list(progress.members)}
        )
        progress.posted, progress.posted_at = steps, time.monotonic()
        progress.apply_reply(reply)
        with self._changed:
            self._changed.notify_all()

    def _exchange_rows(self, client: ControlClient) -> None:
        number, row = self._row
        period = self._period  # read after the row, whose snapshot it must cover
        is_stale = self._wants_rows and time.monotonic() - self._rows[0] >= ROWS_SECONDS
        if number == self._posted_row and not is_stale:
            return
        trained = (period.own_trained - period.trained).encode()
        body: dict[str, object] = {"name": self._name, "period": period.key, "trained": trained}
        if number != self._posted_row:
            reply = client.call("post", {**body, "row": row})
            self._posted_row = number
        else:
            reply = client.call("rows", body)
        rows = _parse_rows(reply)
        if number and self._name not in rows and is_stale:
            self._posted_row = -1  # the store was reset
        period.trained |= Coverage.decode(str(reply["trained"]))
        self._rows = (time.monotonic(), rows)

    def _post_drawn(self, client: ControlClient) -> None:
        now, period = time.monotonic(), self._period
        drawn = samples, pending = period.own_drawn
        if drawn != period.posted_drawn and now - self._drawn_posted_at >= DRAWN_SECONDS:
            body = {"period": period.key, "drawn": samples, "pending": pending.encode()}
            period.drawn = _integer(client.call("drew", {"name": self._name, **body}), "drawn")
            period.posted_drawn = drawn
            self._drawn_posted_at = now

    def _poll_loop(self) -> None:
        """Long-poll the current round until the client is closed."""
        client = self._poll_client
        backoff = MIN_BACKOFF_SECONDS
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._closed_at < math.inf or self._can_poll())
                if self._closed_at < math.inf:
                    break
            progress = self._round
            assert progress is not None
            body = {
                "name": self._name,
                "round": progress.key,
                "seen": progress.others + max(0, progress.posted),
            }
            try:
                progress.apply_reply(client.call("wait_round", body, wait_seconds=WAIT_SECONDS))
                backoff = MIN_BACKOFF_SECONDS
            except Exception:
                with self._changed:
                    self._changed.wait(backoff)
                backoff = min(2 * backoff, MAX_BACKOFF_SECONDS)
                continue
            if progress.steps - progress.posted >= progress.report_threshold:
                self._wake.set()
        client.close()

    def _can_poll(self) -> bool:
        progress = self._round
        return progress is not None and progress.posted >= 0 and not progress.confirmed_due


def check_row(row: Row) -> None:
    """Raise ``UsageError`` unless the row holds only scalars and fits in 4 KiB of JSON."""
    for key, value in row.items():
        if value is not None and not isinstance(value, int | float | str):
            raise UsageError(
                f"row[{key!r}] is of type {type(value).__name__}. Expected a number, string or "
                "None."
            )
    size = len(json.dumps(dict(row)))
    if size > MAX_ROW_BYTES:
        raise UsageError(f"The row has {size} bytes, but the limit is {MAX_ROW_BYTES}.")


def _parse_rows(reply: Row) -> dict[str, PostedRow]:
    rows = reply.get("rows")
    found: dict[str, PostedRow] = {}
    for name, posted in rows.items() if isinstance(rows, dict) else ():
        found[name] = PostedRow(row=posted["row"], age_seconds=float(posted["age_seconds"]))
    return found


class RoundProgress:
    """One worker's view of a round. The training thread writes only ``steps``."""

    def __init__(self, key: str, target: int, members: Sequence[str]) -> None:
        self.key, self.target, self.members = key, target, tuple(members)
        self.steps = 0
        self.posted = -1  # steps known to the store, or -1 before the first report
        self.posted_at = -math.inf
        self.most = 0  # the largest known count of one worker
        self.others = 0  # known steps of the other workers
        self.ended: tuple[str, ...] = ()
        self.confirmed_due = False
        self.report_threshold = 1  # unreported steps that trigger a report
        self._lock = threading.Lock()

    @property
    def is_due(self) -> bool:
        return self.confirmed_due or self.steps + self.others >= self.target

    def next_post_at(self) -> float:
        if self.posted < 0:
            return -math.inf
        urgent = self.steps - self.posted >= self.report_threshold
        return self.posted_at + (POST_SECONDS if urgent else REPEAT_SECONDS)

    def apply_reply(self, reply: Mapping[str, object]) -> None:
        if reply.get("known") is not True:
            self.posted = -1  # the store was reset, or this worker is in a later round
            return
        ended = reply.get("ended")
        with self._lock:
            self.others = max(self.others, _integer(reply, "total") - _integer(reply, "mine"))
            self.most = max(self.most, _integer(reply, "most"))
            self.ended = tuple(map(str, ended)) if isinstance(ended, list) else ()
            # Keep the fleet's unreported steps below the remainder, so workers do not overshoot.
            missing = self.target - self.others - self.steps
            self.report_threshold = max(1, missing // (4 * _integer(reply, "workers")))
            self.confirmed_due = self.confirmed_due or reply.get("is_due") is True


def _integer(reply: Mapping[str, object], key: str) -> int:
    value = reply.get(key)
    if not isinstance(value, int):
        raise ShoalError(f"The supervisor's reply has no integer {key}: {dict(reply)}")
    return value
