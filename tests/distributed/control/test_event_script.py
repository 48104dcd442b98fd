"""Parsing and validation of event scripts."""

import doctest

import pytest

from shoal.distributed.control.event_script import ScriptedEvent, check, load, parse, worker_counts
from shoal.errors import UsageError

DEMO = """
[[event]]
at_samples = 55000
join = 2

[[event]]
at_step = 40
kill = 1
name = "w0"

[[event]]
at_step = 60
leave = 1

[[event]]
at_step = 80
hang = 1

[[event]]
at_step = 90
kill_coordinator = true
"""


def test_events_keep_file_order():
    assert parse(DEMO) == (
        ScriptedEvent(action="join", count=2, at_samples=55000),
        ScriptedEvent(action="kill", at_step=40, name="w0"),
        ScriptedEvent(action="leave", at_step=60),
        ScriptedEvent(action="hang", at_step=80),
        ScriptedEvent(action="kill_coordinator", at_step=90),
    )
    assert parse("") == ()


def test_event_is_due_from_its_trigger():
    event = ScriptedEvent(action="join", at_samples=100)
    assert not event.is_due(step=1000, samples=99)
    assert event.is_due(step=0, samples=100)
    assert ScriptedEvent(action="join", at_step=0).is_due(step=0, samples=0)


def test_worker_counts():
    assert worker_counts(parse(DEMO), 2) == [2, 4, 3, 2, 2, 2]
    assert worker_counts((), 3) == [3]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[[event]\nat_step = 1", r"S: is not TOML .*line 1"),
        ("[[event]]\nat_step = 1\njoin = 1\n[[event]]\nat_step = x", r"S: is not TOML .*line 5"),
        ('[[event]]\nat_step = 1\nkill = 1\nname = ""', r"S: event 1: name must be a worker's"),
        ("workers = 2", r"S: Unknown key 'workers'"),
        ("event = 3", r"S: event must be a list"),
        (
            "[[event]]\nat_step = 1\njoins = 1",
            r"S: event 1: Unknown key 'joins'. Did you mean join",
        ),
        ("[[event]]\nat_step = 1", r"S: event 1: Expected exactly one of join, leave"),
        (
            "[[event]]\nat_step = 1\njoin = 1\nkill = 1",
            r"S: event 1: .* got \['join', 'kill'\]",
        ),
        ("[[event]]\njoin = 1", r"S: event 1: Expected exactly one of at_step and at_samples"),
        (
            "[[event]]\nat_step = 1\nat_samples = 1\njoin = 1",
            r"S: event 1: Expected exactly one of",
        ),
        ("[[event]]\nat_step = 1.5\njoin = 1", r"S: event 1: at_step must be an integer"),
        ("[[event]]\nat_step = -1\njoin = 1", r"S: event 1: .* at least 0, got -1"),
        ("[[event]]\nat_step = 1\njoin = 0", r"S: event 1: join must be at least 1"),
        ("[[event]]\nat_step = 1\njoin = true", r"S: event 1: join must be an integer"),
        ("[[event]]\nat_step = 1\njoin = 1\nname = 'w0'", r"S: event 1: name requires"),
        ("[[event]]\nat_step = 1\nkill = 1\nname = 0", r"S: event 1: name must be a string"),
        (
            "[[event]]\nat_step = 1\nkill_coordinator = false",
            r"S: event 1: kill_coordinator must be true",
        ),
    ],
)
def test_errors_name_the_event_and_key(text, message):
    with pytest.raises(UsageError, match=message):
        parse(text, "S")


def test_unreadable_script_is_a_usage_error(tmp_path):
    with pytest.raises(UsageError, match=r"--script .*none.*: cannot be read"):
        load(tmp_path / "none.toml")


def test_script_may_not_leave_the_range_of_workers():
    check(parse("[[event]]\nat_step = 1\njoin = 2\n[[event]]\nat_step = 2\nkill = 2"), 1, 1, 3)
    check(parse("[[event]]\nat_step = 1\nkill = 1\n[[event]]\nat_step = 2\nkill = 2"), 2, 2, 2)
    with pytest.raises(UsageError, match=r"event 2 \(leave = 3\) results in 0 workers, .* 1 to 3"):
        check(parse("[[event]]\nat_step = 1\njoin = 2\n[[event]]\nat_step = 2\nleave = 3"), 1, 1, 3)
    with pytest.raises(UsageError, match=r"event 1 \(join = 3\) results in 4 workers"):
        check(parse("[[event]]\nat_step = 1\njoin = 3"), 1, 1, 3)


def test_doctests():
    from shoal.distributed import election
    from shoal.distributed.control import event_script
    from shoal.launcher import config

    for module in (event_script, config, election):
        result = doctest.testmod(module)
        assert result.attempted > 0
        assert result.failed == 0
