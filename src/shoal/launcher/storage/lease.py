"""The lease that makes one launcher the supervisor of a run, whatever stores it.

The holder renews the lease. Each node agent with workers or unsent files renews a heartbeat beside it.
Observers time both on their own monotonic clocks, and count only the time during which they could read.
So an outage of the store expires nothing.

Invariant: at most one launch can publish. It rests on three rules.

1. A store lets one launcher replace a given lease, and refuses every later write of the earlier holder.
2. A successor's lease is valid only after the earlier one's release, or ``seconds`` after its last renewal
   was first seen. So within that time after a renewal *began*, the holder knows that no other lease is valid
   (:attr:`HeldLease.valid_until`).
3. Files are published only after a look at the lease, and the primary starts the script's final code only
   while the lease is valid. If the lease lapses in that code, or a launcher stops running at any time,
   its guard process suspends its workers before another lease is valid.

An agent need not wait that long to *replace* the lease, if the holder's connection was reset and its frequent
renewals have stopped too. A frozen holder resets nothing, and one behind a firewall keeps renewing. Should the
holder be alive all the same, rule 1 stops its writes, and by rule 2 only one primary runs the final code.

A process that is frozen between its look at the lease and its write can still complete that write.

This module also has the interface to the place where a run is stored: a directory or a bucket.
"""

from __future__ import annotations

import contextlib
import math
import secrets
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

from shoal.errors import ResumableStop, ShoalError, UsageError
from shoal.launcher.config import LaunchConfig

RENEWALS_PER_LEASE = 5  # Google Cloud and R2 allow one write per second to an object.
# Leaves time to suspend the workers, and room for clocks that differ in speed.
VALID_FRACTION = 0.9
# A launcher that stops running may have renewed up to one interval before.
RUNNING_FRACTION = VALID_FRACTION - 1 / RENEWALS_PER_LEASE
_RELEASE_SECONDS = 3.0
# After a reset, a renewal may be this late before the holder counts as dead.
LATE_RENEWAL_SECONDS = 0.85


class LeaseLost(ShoalError):
    """Another launcher holds the run's lease."""

    def __init__(self, message: str = "Another machine has taken over the run.") -> None:
        super().__init__(message)


@dataclass(frozen=True, kw_only=True)
class LeaseRecord:
    """What the holder of a lease publishes. A bucket's ``lease.json`` has all of it but the token.

    Attributes:
        launch: Identifies one launcher's time as the supervisor.
        renewal: Makes each version differ, since equal content has an equal ETag.
        address: The holder's control endpoint.
        fleet: Which of the script's fleets the launch began in.
        is_takeover: The holder continues the run of a supervisor that was lost or handed over.
        is_handed_over: The holder has released the lease so that another launcher continues the run.
        exit_code: Set when the holder has stored its last file and released the lease.
        upload_error: Why the holder's last upload failed, if it did.
    """

    launch: str = field(default_factory=lambda: secrets.token_hex(8))
    seconds: float
    renewal: int = 0
    address: str = ""
    token: str = ""
    fleet: int = 0
    is_takeover: bool = False
    is_handed_over: bool = False
    exit_code: int | None = None
    upload_error: str = ""

    @property
    def has_ended(self) -> bool:
        """Whether the run has ended, so that no launcher continues it unasked."""
        return self.exit_code is not None and not self.is_handed_over


NO_LEASE = LeaseRecord(launch="", seconds=0.0, exit_code=ResumableStop.exit_code)


@dataclass(frozen=True)
class StoredLease:
    """A lease as it was read. ``version`` and the values of ``agents`` change with each renewal."""

    record: LeaseRecord = NO_LEASE
    version: Any = None
    agents: Mapping[str, object] = field(default_factory=dict[str, object])


class LeaseStore(Protocol):
    """Where a lease is kept. Every method raises ``OSError`` if the store cannot be reached."""

    poll_seconds: float
    renew_seconds: float  # between renewals, while an agent could take over

    def read(self) -> StoredLease: ...

    def acquire(self, record: LeaseRecord, previous: StoredLease) -> None:
        """Replace ``previous``, or raise ``LeaseLost`` if another launcher was faster."""
        ...

    def renew(self, record: LeaseRecord) -> None:
        """Store the record, or raise ``LeaseLost``. One with an exit code releases the lease."""
        ...

    def is_revoked(self, launch: str) -> bool:
        """Return whether a lease is known to be replaced, without a request that may take long."""
        ...

    def renew_agent(self, launch: str, agent: str) -> None: ...

    def remove_agent(self, launch: str, agent: str) -> None: ...


class Repeater:
    """Calls ``action`` from a thread, whenever ``interval()`` seconds have passed, until it is closed.

    A call that finds the store unreachable or damaged is repeated like any other.
    """

    def __init__(self, action: Callable[[], object], interval: Callable[[], float]) -> None:
        self._is_closed = threading.Event()

        def run() -> None:
            while not self._is_closed.wait(interval()):
                with contextlib.suppress(OSError, UsageError):
                    action()

        self._thread = threading.Thread(target=run, name="shoal-lease", daemon=True)
        self._thread.start()

    def close(self, *, wait: bool = True) -> None:
        self._is_closed.set()
        if wait:
            self._thread.join()


class HeldLease:
    """Takes the lease in place of ``previous``, and renews it until :meth:`release`.

    Args:
        is_early: ``previous`` has neither expired nor been released.
        has_standby: Returns whether an agent could take over.

    Attributes:
        valid_from, valid_until: Between these times on ``clock``, no other launcher has a valid lease.
        renewal_error: Why the last renewal has not reached the store, if so.

    Raises:
        LeaseLost: Another launcher was faster.
    """

    def __init__(
        self,
        store: LeaseStore,
        record: LeaseRecord,
        previous: StoredLease,
        *,
        is_early: bool = False,
        has_standby: Callable[[], bool] = lambda: False,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._store = store
        self._clock = clock
        self._has_standby = has_standby
        self.record = record
        self.renewal_error = ""
        self._is_lost = False
        self._lock = threading.Lock()
        self.valid_until = self._clock() + VALID_FRACTION * record.seconds
        store.acquire(record, previous)
        self.valid_from = self._clock() + previous.record.seconds if is_early else -math.inf
        self._renewal = Repeater(self._renew, self._choose_interval)

    def count_valid_seconds(self) -> float:
        """Return for how long no other launcher can have a valid lease."""
        now = self._clock()
        if now < self.valid_from or self._store.is_revoked(self.record.launch):
            return 0.0
        return self.valid_until - now

    def check(self) -> None:
        """Raise ``LeaseLost`` if another launcher is known to hold the lease."""
        if self._is_lost or self._store.is_revoked(self.record.launch):
            raise LeaseLost

    def update(self, **changes: Any) -> None:
        """Change the record. The next renewal stores it."""
        with self._lock:
            self.record = replace(self.record, **changes)

    def release(self, exit_code: int, *, hands_over: bool) -> None:
        """Store the launch's end. If that keeps failing, the lease expires as after a kill."""
        self._renewal.close()
        if hands_over and self._clock() < self.valid_from:
            # A release would make the next lease valid at once. The agents see a reset instead.
            self.valid_until = -math.inf
            return
        self.update(exit_code=exit_code, is_handed_over=hands_over)
        deadline = self._clock() + _RELEASE_SECONDS
        while self._clock() < deadline:
            with contextlib.suppress(OSError):
                self._renew()
                break
            time.sleep(self._store.poll_seconds)
        self.valid_until = -math.inf

    def _choose_interval(self) -> float:
        seconds = self.record.seconds / RENEWALS_PER_LEASE
        return min(seconds, self._store.renew_seconds) if self._has_standby() else seconds

    def _renew(self) -> None:
        started = self._clock()
        self.update(renewal=self.record.renewal + 1)
        try:
            self._store.renew(self.record)
        except LeaseLost:
            self._is_lost = True
            self.renewal_error = ""
        except OSError as error:
            self.renewal_error = str(error)
            raise
        else:
            self.renewal_error = ""
            self.valid_until = started + VALID_FRACTION * self.record.seconds


@dataclass(frozen=True, kw_only=True)
class LeaseView:
    """What one poll has shown.

    Attributes:
        error: Why the store could not be read. Nothing else is known then.
        is_renewed: The holder has been seen to renew the lease.
        free_since: When the lease was found released or expired, on the observer's clock.
        is_early: It counts as free only because its holder's connection was reset.
        agents: The agents whose heartbeats have not expired.
    """

    stored: StoredLease = StoredLease()
    error: str = ""
    is_renewed: bool = False
    free_since: float | None = None
    is_early: bool = False
    agents: frozenset[str] = frozenset()


class LeaseObserver:
    """Follows a lease. Thread-safe."""

    def __init__(self, store: LeaseStore, clock: Callable[[], float] = time.monotonic) -> None:
        self._store = store
        self._clock = clock
        self._lock = threading.Lock()
        self.view = LeaseView(error="its lease has not been read yet")
        # For the holder ("") and each agent: its version, and when that was first read.
        self._seen: dict[str, tuple[object, float]] = {}

    def poll(self, reset_at: float = math.inf, launch: str = "") -> LeaseView:
        """Read the lease. The connection to the holder of ``launch`` was reset at ``reset_at``."""
        with self._lock:
            self.view = self._read(reset_at, launch)
            return self.view

    def _read(self, reset_at: float, launch: str) -> LeaseView:
        # Reading the clock on both sides keeps a pause of this process from expiring the lease.
        started = self._clock()
        try:
            stored = self._store.read()
        except OSError as error:
            return LeaseView(error=str(error))
        now = self._clock()
        record = stored.record
        last = self.view
        is_same_launch = not last.error and last.stored.record.launch == record.launch
        before = self._seen if is_same_launch else {}
        self._seen = {
            key: before[key] if key in before and before[key][0] == version else (version, now)
            for key, version in {**stored.agents, "": stored.version}.items()
        }
        live = {key for key, (_, at) in self._seen.items() if started - at < record.seconds}
        is_free = "" not in live or record.exit_code is not None
        silent_seconds = started - max(reset_at, self._seen[""][1])
        is_late = silent_seconds > self._store.renew_seconds + LATE_RENEWAL_SECONDS
        is_early = is_late and record.launch == launch and not is_free
        free_since = last.free_since if is_same_launch and last.free_since is not None else now
        return LeaseView(
            stored=stored,
            is_renewed=is_same_launch
            and (last.is_renewed or last.stored.version != stored.version),
            free_since=free_since if is_free or is_early else None,
            is_early=is_early,
            agents=frozenset(live - {""}),
        )


class RunStorage(Protocol):
    """A run's lease and files. The defaults are those of a directory that all machines can see.

    Attributes:
        is_mirrored: Each machine works in a copy of its own, which lacks the others' checkpoints.
        created: The directories that taking the lease has created, innermost first.
    """

    lease: LeaseStore

    is_mirrored: bool = False
    created: Sequence[Path] = ()

    def check_start(self, config: LaunchConfig) -> None:
        """Raise ``UsageError`` unless a launcher with these options may start, resume or join the run."""

    def fetch_if_finished(self) -> bool:
        """Return whether the run has ended with exit code 0. Its events and summary are then here."""
        ...

    def find_lease_path(self, launch: str) -> Path | None:
        """Return the path that exists as long as a launch's workers may write the run's files."""

    def request_token(self, record: LeaseRecord) -> str:
        """Return the token of the record's supervisor, or raise ``OSError``."""
        return record.token

    def prepare_agent(self, record: LeaseRecord, *, has_survivors: bool) -> None:
        """Prepare the working directory for workers of the record's supervisor."""

    def prepare_supervisor(
        self, lease: HeldLease, previous: str, *, has_survivors: bool, is_wanted: Callable[[], bool]
    ) -> None:
        """Fetch the journals after the launch ``previous``, and store new files while ``is_wanted()``."""

    def fetch_checkpoints(self) -> None:
        """Bring the run's newest checkpoints to the working directory."""

    def flush(self, *, is_orphaned: bool = False) -> bool:
        """Store what is new on this machine, and return whether that worked.

        Args:
            is_orphaned: No supervisor has received this machine's last metrics.
        """
        return True

    def find_missing_results(
        self, wait: Callable[[], None], finishers: Collection[str], *, needs_model: bool
    ) -> str:
        """Wait until the agents have stored their files, and say what is not stored, if anything.

        Args:
            finishers: The workers that have run the script to its end.
            needs_model: Whether this launch must have written shoal's final model.
        """
        return ""

    def close(self) -> None: ...
