"""Fixed and adaptive timeouts of the elastic world."""

from __future__ import annotations

import functools
import logging
import math
import statistics
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields, replace
from time import monotonic

from shoal.errors import UsageError

_log = logging.getLogger(__name__)
_WINDOW_STEPS = 64
_MIN_STEPS = 4
_UNSCALED_WORKERS = 16
_MAX_BACKOFF = 16
_HEARTBEATS_PER_TIMEOUT = 6
# Polls and reports follow a longer heartbeat interval up to this one, which spares a slow link.
MAX_POLL_SECONDS = 2.0
# A state transfer may be as slow as a link of 100 Mbit/s.
_TRANSFER_BYTES_PER_SECOND = 1e7
# The names of ``shoal run --timeout``.
OPTIONS = {
    "heartbeat": "heartbeat_timeout_seconds",
    "connect": "form_seconds",
    "silent-peer": "silent_peer_seconds",
    "exchange": "exchange_floor_seconds",
    "heal": "heal_seconds",
    "transfer-idle": "transfer_idle_seconds",
}
_OPTION_RANGE_SECONDS = 0.05, 1_000_000
_SCALED = (
    "heartbeat_seconds",
    "heartbeat_timeout_seconds",
    "announce_seconds",
    "connect_seconds",
    "quorum_request_seconds",
    "form_seconds",
    "answer_seconds",
    "missing_peer_seconds",
    "linger_seconds",
    "quorum_every",
)


def fleet_scale(workers: int) -> int:
    """Return the factor on timeouts and polling intervals, which bounds the fleet's total polling.

    Example:
        >>> [fleet_scale(workers) for workers in (1, 16, 17, 64, 128)]
        [1, 1, 2, 4, 8]
    """
    return 1 << (max(0, workers - 1) // _UNSCALED_WORKERS).bit_length()


def parse_timeouts(options: Iterable[str]) -> dict[str, float]:
    """Parse the values of ``--timeout``, or raise ``UsageError``."""
    found: dict[str, float] = {}
    least, most = _OPTION_RANGE_SECONDS
    for option in options:
        name, _, text = option.partition("=")
        try:
            found[name] = float(text)
        except ValueError:
            found[name] = math.nan
        if name not in OPTIONS or not least <= found[name] <= most:
            raise UsageError(
                f"--timeout {option} is invalid. Expected NAME=SECONDS, with {least} to {most} "
                f"seconds and one of these names: {', '.join(OPTIONS)}."
            )
    return found


@dataclass(frozen=True, kw_only=True)
class ElasticTimeouts:
    """Timeouts and intervals for a small fleet. All must be positive.

    A repeated request restarts ``--join-timeout``. That timeout therefore takes effect only if it is below
    ``quorum_request_seconds``.

    Args:
        heartbeat_seconds: Interval between the heartbeats of a remote worker's launcher.
        heartbeat_timeout_seconds: Silence after which the supervisor presumes its workers dead.
        probe_seconds: Interval between checks of the supervisor.
        connect_seconds: Timeout for reaching a peer whose local steps would be lost.
        quorum_request_seconds: Time after which a quorum request is repeated.
        announce_seconds: Interval between join requests while waiting for a quorum.
        form_seconds: Timeout for connecting a process group.
        answer_seconds: Timeout for asking a peer whether it is alive.
        first_exchange_seconds: Reduction timeout until step times are known.
        heal_seconds: Reduction timeout while a member is fetching the state.
        exchange_floor_seconds: Minimum reduction timeout. It allows for checkpoints and
            compilation, since dead peers are detected by other means.
        exchange_factor: Reduction timeout as a multiple of the longest recent step.
        silent_peer_seconds: Time after which an unresponsive peer fails an exchange.
        missing_peer_seconds: How long to reject quorums that omit a responsive member.
        transfer_idle_seconds: Idle timeout of a state transfer.
        linger_seconds: How long a closing worker waits for peers to finish the last exchange.
        patience_seconds: How long to wait for the supervisor or enough workers before stopping.
        short_step_seconds: With shorter steps, a leaver keeps training while the others reconnect.
        quorum_every: Number of commits between periodic quorums.
    """

    heartbeat_seconds: float = 0.05
    heartbeat_timeout_seconds: float = 0.3
    probe_seconds: float = 0.25
    connect_seconds: float = 2.0
    quorum_request_seconds: float = 10.0
    announce_seconds: float = 1.0
    form_seconds: float = 5.0
    answer_seconds: float = 0.3
    first_exchange_seconds: float = 120.0
    heal_seconds: float = 300.0
    exchange_floor_seconds: float = 60.0
    exchange_factor: float = 20.0
    silent_peer_seconds: float = 10.0
    missing_peer_seconds: float = 2.0
    transfer_idle_seconds: float = 15.0
    linger_seconds: float = 2.0
    patience_seconds: float = 60.0
    short_step_seconds: float = 0.1
    quorum_every: int = 50

    def __post_init__(self) -> None:
        for item in fields(self):
            value = getattr(self, item.name)
            if not value > 0:
                raise UsageError(
                    f"{item.name} must be positive, got {value}. Omit it for the default of "
                    f"{item.default:g}."
                )
        if self.heartbeat_timeout_seconds < 2 * self.heartbeat_seconds:
            raise UsageError(
                f"heartbeat_timeout_seconds ({self.heartbeat_timeout_seconds}) must be at least "
                f"twice heartbeat_seconds ({self.heartbeat_seconds}) to tolerate a late "
                "heartbeat. Raise it."
            )

    def with_options(self, options: Mapping[str, float]) -> ElasticTimeouts:
        """Apply the run's ``--timeout`` options, and its ``--join-timeout`` under the name ``join``."""
        changes = {OPTIONS[name]: options[name] for name in OPTIONS if name in options}
        if "heartbeat" in options:
            interval = changes["heartbeat_seconds"] = options["heartbeat"] / _HEARTBEATS_PER_TIMEOUT
            changes["probe_seconds"] = max(self.probe_seconds, min(interval, MAX_POLL_SECONDS))
        if "exchange" in options:
            changes["first_exchange_seconds"] = 2 * options["exchange"]
        if "join" in options:
            changes["quorum_request_seconds"] = options["join"] + self.quorum_request_seconds
        return replace(self, **changes)

    def for_state(self, state_bytes: int) -> ElasticTimeouts:
        """Allow for the transfer of a state of this size."""
        seconds = state_bytes / _TRANSFER_BYTES_PER_SECOND
        return replace(self, heal_seconds=self.heal_seconds + seconds)

    def for_fleet(self, scale: int, replacement_seconds: float = 0.0) -> ElasticTimeouts:
        """Apply the supervisor's factor for the fleet's size, and its allowance for a long set-up."""
        if scale == 1 and not replacement_seconds:
            return self
        return _scaled(self, scale, replacement_seconds)


@functools.cache
def _scaled(timing: ElasticTimeouts, scale: int, replacement_seconds: float) -> ElasticTimeouts:
    scaled = {name: scale * getattr(timing, name) for name in _SCALED}
    scaled["patience_seconds"] = timing.patience_seconds + replacement_seconds
    # The supervisor's share of a busy machine shrinks as the fleet grows, and so must its total of probes.
    return replace(timing, probe_seconds=scale**2 * timing.probe_seconds, **scaled)


class Backoff:
    """A factor on a timeout that doubles after a slow attempt and halves after a fast success."""

    def __init__(self) -> None:
        self.factor = 1

    def record(self, share: float, *, succeeded: bool) -> None:
        """Record an attempt that used ``share`` of its timeout."""
        # The first member to time out ends the others' attempts early.
        if share > 1 / 2:
            self.factor = min(2 * self.factor, _MAX_BACKOFF)
        elif succeeded and share < 1 / 8:
            self.factor = max(self.factor // 2, 1)


class AdaptiveTimeout:
    """A reduction timeout that follows the time between commits."""

    def __init__(self, timing: ElasticTimeouts):
        self._timing = timing
        self._recent: deque[float] = deque(maxlen=_WINDOW_STEPS)
        self._last: float | None = None
        self._is_measured = False
        self.limit_seconds = timing.first_exchange_seconds

    @property
    def step_seconds(self) -> float:
        """Median recent step time, or infinity if none is known."""
        return statistics.median(self._recent) if self._recent else math.inf

    def committed(self) -> None:
        """Record a commit."""
        now = monotonic()
        if self._last is not None:
            self._recent.append(now - self._last)
            if len(self._recent) >= _MIN_STEPS:
                longest = max(self._recent)
                wanted = max(
                    self._timing.exchange_floor_seconds, self._timing.exchange_factor * longest
                )
                # Ignore small changes to keep the log quiet.
                near = 0.5 * self.limit_seconds <= wanted <= 1.25 * self.limit_seconds
                if not near or not self._is_measured:
                    self._is_measured = True
                    self._set(wanted, f"the longest recent step took {longest:.3f} s")
        self._last = now

    def interrupted(self) -> None:
        """Exclude the current interval from the step times."""
        self._last = None

    def timed_out(self) -> None:
        """Double the timeout, so that a slow peer eventually fits within it."""
        self._recent.clear()
        self._set(2 * self.limit_seconds, "an exchange timed out")

    def _set(self, limit: float, why: str) -> None:
        _log.info(
            "The exchange timeout is now %.1f s instead of %.1f s, because %s.",
            limit,
            self.limit_seconds,
            why,
        )
        self.limit_seconds = limit


class WaitDeadline:
    """A deadline that restarts whenever ``should_extend`` returns True."""

    def __init__(self, seconds: float, should_extend: Callable[[], bool]):
        self._seconds, self._should_extend = seconds, should_extend
        self._deadline = monotonic() + seconds

    def expired(self) -> bool:
        now = monotonic()
        if self._should_extend():
            self._deadline = now + self._seconds
        return now >= self._deadline
