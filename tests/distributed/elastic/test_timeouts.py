"""Fixed and adaptive timeouts."""

from __future__ import annotations

import pytest

from shoal.distributed.elastic import timeouts
from shoal.distributed.elastic.timeouts import (
    AdaptiveTimeout,
    Backoff,
    ElasticTimeouts,
    WaitDeadline,
    parse_timeouts,
)
from shoal.errors import UsageError


class Clock:
    """A manually advanced clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch):
        self.now = 100.0
        monkeypatch.setattr(timeouts, "monotonic", lambda: self.now)

    def pass_seconds(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


def commits(timeout: AdaptiveTimeout, clock: Clock, *seconds: float) -> None:
    for step in seconds:
        clock.pass_seconds(step)
        timeout.committed()


def test_the_limit_follows_the_longest_recent_step(clock: Clock) -> None:
    timeout = AdaptiveTimeout(
        ElasticTimeouts(
            exchange_floor_seconds=1.0, exchange_factor=20.0, first_exchange_seconds=9.0
        )
    )
    assert timeout.limit_seconds == 9.0
    commits(timeout, clock, 50.0, 1.0, 1.0, 1.0)
    assert timeout.limit_seconds == 9.0, "too few steps are known"
    commits(timeout, clock, 1.0)
    assert timeout.limit_seconds == pytest.approx(20.0)
    commits(timeout, clock, 3.0)
    assert timeout.limit_seconds == pytest.approx(60.0)
    commits(timeout, clock, *[0.01] * 64)
    assert timeout.limit_seconds == pytest.approx(1.0), "the floor"


def test_first_measurement_always_sets_the_limit(clock: Clock) -> None:
    timeout = AdaptiveTimeout(ElasticTimeouts())
    assert timeout.limit_seconds == 120.0
    commits(timeout, clock, *[0.01] * 6)
    assert timeout.limit_seconds == 60.0
    timeout = AdaptiveTimeout(ElasticTimeouts())
    commits(timeout, clock, *[7.0] * 6)
    assert timeout.limit_seconds == pytest.approx(140.0)


def test_interruptions_are_not_measured(clock: Clock) -> None:
    timeout = AdaptiveTimeout(ElasticTimeouts(exchange_floor_seconds=1.0))
    commits(timeout, clock, *[0.01] * 6)
    timeout.interrupted()
    commits(timeout, clock, 500.0, 0.01)
    assert timeout.limit_seconds == pytest.approx(1.0)


def test_running_out_of_time_doubles_the_limit(clock: Clock) -> None:
    timeout = AdaptiveTimeout(ElasticTimeouts(exchange_floor_seconds=1.0))
    commits(timeout, clock, *[0.01] * 6)
    timeout.timed_out()
    timeout.timed_out()
    assert timeout.limit_seconds == pytest.approx(4.0)


@pytest.mark.parametrize(
    ("field", "value", "text"),
    [
        ("patience_seconds", 0.0, "patience_seconds must be positive.* default of 60"),
        ("quorum_every", -1, "quorum_every .* -1"),
        ("heartbeat_timeout_seconds", 0.06, "twice heartbeat_seconds"),
        ("form_seconds", float("nan"), "form_seconds .* nan"),
    ],
)
def test_invalid_timeouts_are_rejected(field: str, value: float, text: str) -> None:
    with pytest.raises(UsageError, match=text):
        ElasticTimeouts(**{field: value})


def test_deadline_restarts_while_extended(clock: Clock) -> None:
    sure = [True]
    waiting = WaitDeadline(60.0, lambda: sure[0])
    for _ in range(10):
        clock.pass_seconds(59.0)
        assert not waiting.expired()
    sure[0] = False
    clock.pass_seconds(59.0)
    assert not waiting.expired()
    clock.pass_seconds(1.0)
    assert waiting.expired()


def test_timeouts_follow_the_options_the_fleet_and_the_state() -> None:
    options = parse_timeouts(["heartbeat=3", "connect=7", "heal=100"]) | {"join": 45.0}
    timing = ElasticTimeouts().with_options(options)
    assert timing.for_fleet(1) == timing
    assert timing.quorum_request_seconds > 45, "a repeated request restarts the join timeout"
    large = timing.for_state(10**10).for_fleet(8)
    assert (large.heartbeat_seconds, large.heartbeat_timeout_seconds) == (4, 24)
    assert (large.form_seconds, large.heal_seconds) == (56, 1100)


@pytest.mark.parametrize(
    "text", ["", "5", "heal", "heal=0", "heal=nan", "heal=inf", "heal=5s", "x=1"]
)
def test_invalid_timeout_options_are_rejected(text: str) -> None:
    with pytest.raises(UsageError, match=r"Expected NAME=SECONDS.*silent-peer"):
        parse_timeouts([text])


def test_backoff_is_bounded_and_ignores_quick_failures() -> None:
    backoff, factors = Backoff(), []
    for share, succeeded in [*[(1.0, False)] * 5, (0.0, False), (0.3, True), *[(0.0, True)] * 5]:
        backoff.record(share, succeeded=succeeded)
        factors.append(backoff.factor)
    assert factors == [2, 4, 8, 16, 16, 16, 16, 8, 4, 2, 1, 1]
