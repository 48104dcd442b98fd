"""Time limits, and waiting for reductions that may never end."""

from __future__ import annotations

from datetime import timedelta

import pytest

from shoal.distributed.elastic import timeouts
from shoal.distributed.elastic.process_group import DONE, LostReduction, Reduction
from shoal.distributed.elastic.timeouts import ElasticTimeouts, Pace, Patience
from shoal.errors import ExchangeFailed, UsageError


class Clock:
    """A clock that moves only when told to, or when somebody sleeps."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch):
        self.now = 100.0
        monkeypatch.setattr(timeouts, "monotonic", lambda: self.now)

    def pass_seconds(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


def commits(pace: Pace, clock: Clock, *seconds: float) -> None:
    for step in seconds:
        clock.pass_seconds(step)
        pace.committed()


def test_the_limit_follows_the_longest_recent_step(clock: Clock) -> None:
    pace = Pace(
        ElasticTimeouts(
            exchange_floor_seconds=1.0, exchange_factor=20.0, first_exchange_seconds=9.0
        )
    )
    assert pace.limit_seconds == 9.0
    commits(pace, clock, 50.0, 1.0, 1.0, 1.0)
    assert pace.limit_seconds == 9.0, "too few steps are known"
    commits(pace, clock, 1.0)
    assert pace.limit_seconds == pytest.approx(20.0)
    commits(pace, clock, 3.0)
    assert pace.limit_seconds == pytest.approx(60.0)
    commits(pace, clock, *[0.01] * 64)
    assert pace.limit_seconds == pytest.approx(1.0), "the floor"


def test_the_first_measured_limit_counts_however_near(clock: Clock) -> None:
    pace = Pace(ElasticTimeouts())
    assert pace.limit_seconds == 120.0
    commits(pace, clock, *[0.01] * 6)
    assert pace.limit_seconds == 60.0
    pace = Pace(ElasticTimeouts())
    commits(pace, clock, *[7.0] * 6)
    assert pace.limit_seconds == pytest.approx(140.0)


def test_time_spent_otherwise_is_no_step(clock: Clock) -> None:
    pace = Pace(ElasticTimeouts(exchange_floor_seconds=1.0))
    commits(pace, clock, *[0.01] * 6)
    pace.interrupted()
    commits(pace, clock, 500.0, 0.01)
    assert pace.limit_seconds == pytest.approx(1.0)


def test_running_out_of_time_doubles_the_limit(clock: Clock) -> None:
    pace = Pace(ElasticTimeouts(exchange_floor_seconds=1.0))
    commits(pace, clock, *[0.01] * 6)
    pace.timed_out()
    pace.timed_out()
    assert pace.limit_seconds == pytest.approx(4.0)


@pytest.mark.parametrize(
    ("field", "value", "text"),
    [
        ("patience_seconds", 0.0, "patience_seconds = 0.0; .* above 0; .* default of 60"),
        ("quorum_every", -1, "quorum_every = -1"),
        ("heartbeat_timeout_seconds", 0.06, "twice heartbeat_seconds = 0.05"),
        ("form_seconds", float("nan"), "form_seconds = nan"),
    ],
)
def test_impossible_times_are_refused(field: str, value: float, text: str) -> None:
    with pytest.raises(UsageError, match=text):
        ElasticTimeouts(**{field: value})


def test_patience_lasts_while_waiting_is_sure_to_end_well(clock: Clock) -> None:
    sure = [True]
    waiting = Patience(60.0, lambda: sure[0])
    for _ in range(10):
        clock.pass_seconds(59.0)
        assert not waiting.is_over()
    sure[0] = False
    clock.pass_seconds(59.0)
    assert not waiting.is_over()
    clock.pass_seconds(1.0)
    assert waiting.is_over()


class Stuck:
    """A reduction that never ends, as Gloo's does that was about to send when its peer went."""

    def __init__(self) -> None:
        self.waits = 0

    def wait(self, timeout: timedelta) -> None:
        self.waits += 1
        raise RuntimeError("Operation timed out!")

    def is_completed(self) -> bool:
        return False


class Connections:
    """Connections that break at some time."""

    def __init__(self, lasts: int):
        self.lasts = lasts

    def broken(self) -> bool:
        self.lasts -= 1
        return self.lasts < 0


def test_a_stuck_reduction_is_left_when_its_connections_are_gone() -> None:
    pending = Stuck()
    reduction = Reduction(pending, Connections(7), lambda e: ExchangeFailed(str(e)))  # type: ignore
    with pytest.raises(ExchangeFailed):
        reduction.wait()
    assert pending.waits == 9, "seven looks at good connections, and a last chance"


class EndsMeanwhile(Stuck):
    """A reduction that ends between the end of a look and the next question."""

    def wait(self, timeout: timedelta) -> None:
        if not self.waits:
            super().wait(timeout)

    def is_completed(self) -> bool:
        return self.waits > 0


def test_a_reduction_that_ends_as_a_look_runs_out_has_not_failed() -> None:
    pending = EndsMeanwhile()
    Reduction(pending, Connections(7), lambda e: ExchangeFailed(str(e))).wait()  # type: ignore
    assert pending.waits == 1


def test_trivial_reductions() -> None:
    DONE.wait()
    with pytest.raises(ExchangeFailed, match="gone"):
        LostReduction(RuntimeError("gone")).wait()
