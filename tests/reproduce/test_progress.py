"""The progress line, with a fake clock."""

import io

import pytest

from shoal.papers.reproduce.context import ProgressMeter


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


def test_time_estimate_ignores_cached_work() -> None:
    clock, stream = Clock(), io.StringIO()
    progress = ProgressMeter(100, stream=stream, clock=clock)
    assert progress.seconds_left is None
    progress.skip(60)
    assert progress.seconds_left is None
    clock.now += 30
    progress.advance(10, "piece")
    assert progress.seconds_left == pytest.approx(90)
    assert stream.getvalue() == ""
    progress.log("piece")
    assert stream.getvalue() == " 70%  piece  (30 s, about 1 min 30 s left)\n"


def test_unequal_units_give_no_time_estimate() -> None:
    clock, stream = Clock(), io.StringIO()
    progress = ProgressMeter(4, stream=stream, line_seconds=60, clock=clock)
    progress.has_equal_units = False
    for _ in range(3):
        clock.now += 30
        progress.advance(1, "run")
    assert stream.getvalue() == " 25%  run  (30 s)\n 75%  run  (1 min 30 s)\n"
