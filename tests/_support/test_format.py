"""Durations and sizes, including rounding at unit boundaries."""

import math

from shoal._support.format import format_bytes, format_duration


def test_durations():
    expected = {
        0.34: "0.34 s",
        59.6: "1 min 0 s",
        7620: "2 h 7 min",
        86_399: "1 d 0 h",
        math.inf: "?",
    }
    assert {seconds: format_duration(seconds) for seconds in expected} == expected
    assert [format_duration(s, coarse=True) for s in (90, 171, 11_100)] == [
        "90 s",
        "3 min",
        "3.1 h",
    ]


def test_sizes():
    assert [format_bytes(n) for n in (0, 1023, 2**20 - 1)] == ["0 B", "1023 B", "1.0 MiB"]
    assert [format_bytes(n, decimal=True) for n in (999_999, 1.56e12)] == ["1 MB", "1.56 TB"]
