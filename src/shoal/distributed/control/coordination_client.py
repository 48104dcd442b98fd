"""A worker's client for the supervisor's coordination store.

Two background threads do all network I/O. Calls from the training thread never block: they use
cached values or return a future.
"""

from __future__ import annotations

import contextlib
import json
import math
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, InvalidStateError
from dataclasses import dataclass
from typing import Any

from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.control.client import BackgroundCaller, ControlClient, RequestRejected
from shoal.errors import ResumableStop, ShoalError, UsageError

WAIT_SECONDS = 10.0  # duration of a long poll
DRAWN_SECONDS = 0.05  # minimum interval between reports of drawn samples
ROWS_SECONDS = 0.2  # refresh interval of status rows
MAX_ROW_BYTES = 4096
POST_SECONDS = 0.002  # minimum interval between step reports
REPEAT_SECONDS = 0.5  # unchanged counts are resent in case the store was reset

Row = Mapping[str, object]


@dataclass(frozen=True, kw_only=True)
class PostedRow:
    """A worker's latest status row and the time since the supervisor received it."""

    row: Row
    age_seconds: float


@dataclass(frozen=True)
class _PendingRequest:
    route: str
    body: dict[str, object]
    read: Callable[[dict[str, Any]], object]
    future: Future[Any]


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
        self._name = name
        self._round = RoundProgress("", sys.maxsize, ())  # none yet
        self._row: tuple[int, dict[str, object]] = (0, {})
        self._rows: tuple[float, dict[str, PostedRow]] = (-math.inf, {})
        self._wants_rows = False
        self._period = _Period()
        self._requests = 0
        self._pending: deque[_PendingRequest] = deque()
        # Only the sending thread uses these.
        self._posted_row = 0
        self._drawn_posted_at = -math.inf
        self._sender = BackgroundCaller(
            ControlClient(address, token), self._send, self._send_pending
        )
        self._poller = BackgroundCaller(ControlClient(address, token), self._poll)

    def begin_round(self, key: str, target: int, members: Sequence[str] = ()) -> None:
        """Leave the previous round and enter a new one.

        Args:
            key: Identifies the round. It must be new and equal on all workers.
            target: Total steps of all workers at which the round is due.
            members: The workers at the start of the round. If one exits, the round is also due once
                each of the others has done ``target / len(members)`` steps.
        """
        self._round = RoundProgress(key, target, members)
        self._sender.wake()

    def count(self, steps: int) -> None:
        """Report this worker's cumulative steps in the round."""
        progress = self._round
        assert progress.key, "call begin_round() first"
        progress.steps = steps
        if steps - progress.posted >= progress.report_threshold and not progress.confirmed_due:
            self._sender.wake()

    @property
    def is_due(self) -> bool:
        """Whether the round is known to be due. Without the store, only local steps count."""
        return self._round.confirmed_due or self.total >= self._round.target

    @property
    def total(self) -> int:
        """The known steps of all workers in this round."""
        return self._round.steps + self._round.others

    @property
    def most(self) -> int:
        """The largest known count of any one worker in this round."""
        return self._round.most

    def post(self, row: Row) -> None:
        """Replace this worker's status row. See :func:`check_row` for the limits."""
        check_row(row)
        self._row = (self._row[0] + 1, dict(row))
        self._wants_rows = True
        self._sender.wake()

    def rows(self) -> dict[str, PostedRow]:
        """Return the cached status rows of all live workers, including this one.

        After first use, they are refreshed on each post and every ``ROWS_SECONDS``.
        """
        if not self._wants_rows:
            self._wants_rows = True
            self._sender.wake()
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
        return self._submit("reserve", body, lambda reply: reply["first"])

    def record_drawn(self, samples: int, pending: Coverage = EMPTY) -> None:
        """Report this worker's samples in the period, and the positions since its last round."""
        self._period.own_drawn = (samples, pending)
        self._sender.wake()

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
        self._sender.wake()

    @property
    def trained(self) -> Coverage:
        """The positions that all workers have reported in the period, up to the cached status rows."""
        return self._period.trained

    def close(self) -> None:
        """Deliver queued requests, within a time limit, and stop the threads. Idempotent."""
        self._poller.close()
        self._sender.close()
        for request in list(self._pending):
            error = ResumableStop(f"Worker {self._name} closed its connection to the supervisor.")
            with contextlib.suppress(InvalidStateError):  # it was cancelled, or just answered
                request.future.set_exception(error)

    def _submit[T](
        self, route: str, body: dict[str, object], read: Callable[[dict[str, Any]], T]
    ) -> Future[T]:
        body = {"name": self._name, "period": self._period.key, **body}
        request = _PendingRequest(route, body, read, Future())
        self._pending.append(request)
        self._sender.wake()
        return request.future

    def _send(self, client: ControlClient) -> float | None:
        self._send_pending(client)
        self._post_count(client)
        self._exchange_rows(client)
        self._post_drawn(client)
        return self._idle_seconds(time.monotonic())

    def _idle_seconds(self, now: float) -> float | None:
        """Return the time until the next scheduled request, or None if there is none."""
        due: list[float] = []
        if self._round.is_open:
            due.append(self._round.next_post_at())
        if self._wants_rows:
            fetched = self._rows[0]
            due.append(now if self._posted_row != self._row[0] else fetched + ROWS_SECONDS)
        if self._period.own_drawn != self._period.posted_drawn:
            due.append(self._drawn_posted_at + DRAWN_SECONDS)
        return max(0.0, min(due) - now) if due else None

    def _send_pending(self, client: ControlClient) -> None:
        """Send queued requests in order. An unanswered request stays queued."""
        while self._pending:
            request = self._pending[0]
            with contextlib.suppress(InvalidStateError):  # the caller has cancelled it
                try:
                    request.future.set_result(
                        request.read(client.call(request.route, request.body))
                    )
                except RequestRejected as error:
                    request.future.set_exception(
                        UsageError(str(error)) if error.status == 400 else error
                    )
                except (KeyError, ValueError) as error:
                    text = f"Malformed reply from the supervisor to {request.route!r}: {error!r}"
                    request.future.set_exception(ShoalError(text))
            self._pending.popleft()

    def _post_count(self, client: ControlClient) -> None:
        progress = self._round
        if not progress.is_open or time.monotonic() < progress.next_post_at():
            return
        steps = progress.steps
        body: dict[str, object] = {"name": self._name, "round": progress.key, "steps": steps}
        reply = client.call(
            "count", {**body, "target": progress.target, "members": list(progress.members)}
        )
        progress.posted, progress.posted_at = steps, time.monotonic()
        progress.apply_reply(reply)
        self._poller.wake()

    def _exchange_rows(self, client: ControlClient) -> None:
        number, row = self._row
        period = self._period  # read after the row, whose snapshot it must cover
        is_stale = self._wants_rows and time.monotonic() - self._rows[0] >= ROWS_SECONDS
        if number == self._posted_row and not is_stale:
            return
        trained = (period.own_trained - period.trained).encode()
        body: dict[str, object] = {"name": self._name, "period": period.key, "trained": trained}
        # Ages count from here. This request's delay stands for that of the peers' posts.
        asked_at = time.monotonic()
        if number != self._posted_row:
            reply = client.call("post", {**body, "row": row})
            self._posted_row = number
        else:
            reply = client.call("rows", body)
        rows = {name: PostedRow(**posted) for name, posted in reply["rows"].items()}
        if number and self._name not in rows and is_stale:
            self._posted_row = -1  # the store was reset
        period.trained |= Coverage.decode(str(reply["trained"]))
        self._rows = (asked_at, rows)

    def _post_drawn(self, client: ControlClient) -> None:
        now, period = time.monotonic(), self._period
        drawn = samples, pending = period.own_drawn
        if drawn != period.posted_drawn and now - self._drawn_posted_at >= DRAWN_SECONDS:
            body = {"period": period.key, "drawn": samples, "pending": pending.encode()}
            period.drawn = client.call("drew", {"name": self._name, **body})["drawn"]
            period.posted_drawn = drawn
            self._drawn_posted_at = now

    def _poll(self, client: ControlClient) -> float | None:
        """Long-poll the current round, once the store knows of it."""
        progress = self._round
        if not progress.is_open or progress.posted < 0:
            return None
        seen = progress.others + progress.posted
        body = {"name": self._name, "round": progress.key, "seen": seen}
        progress.apply_reply(client.call("wait_round", body, wait_seconds=WAIT_SECONDS))
        if progress.steps - progress.posted >= progress.report_threshold:
            self._sender.wake()
        return 0.0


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


class RoundProgress:
    """One worker's view of a round. The training thread writes only ``steps``."""

    def __init__(self, key: str, target: int, members: Sequence[str]) -> None:
        self.key, self.target, self.members = key, target, tuple(members)
        self.steps = 0
        self.posted = -1  # steps known to the store, or -1 before the first report
        self.posted_at = -math.inf
        self.most = 0  # the largest known count of one worker
        self.others = 0  # known steps of the other workers
        self.confirmed_due = False
        self.report_threshold = 1  # unreported steps that trigger a report
        self._lock = threading.Lock()

    @property
    def is_open(self) -> bool:
        return bool(self.key) and not self.confirmed_due

    def next_post_at(self) -> float:
        if self.posted < 0:
            return -math.inf
        urgent = self.steps - self.posted >= self.report_threshold
        return self.posted_at + (POST_SECONDS if urgent else REPEAT_SECONDS)

    def apply_reply(self, reply: Mapping[str, Any]) -> None:
        if not reply["known"]:
            self.posted = -1  # the store was reset, or this worker is in a later round
            return
        with self._lock:
            self.others = max(self.others, reply["total"] - reply["mine"])
            self.most = max(self.most, reply["most"])
            # Keep the fleet's unreported steps below the remainder, so workers do not overshoot.
            missing = self.target - self.others - self.steps
            self.report_threshold = max(1, missing // (4 * reply["workers"]))
            self.confirmed_due = self.confirmed_due or reply["is_due"]
