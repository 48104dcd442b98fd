"""The events of earlier releases are read in today's format."""

import copy

from shoal.migrate.events import FORMAT, upgrade_events

START = {"kind": "start", "time": 5.0, "train_script": "a.py", "arguments": [], "start_seed": 1}
END = {"kind": "attempt_end", "time": 6.0, "workers": 2, "steps": 3, "reason": "stop"}


def upgrade(*events):
    return upgrade_events(copy.deepcopy(list(events)))


def test_an_old_launch_gets_what_a_resume_reads():
    start, size, _, resumed = upgrade(START, END, START | {"time": 9.0})
    assert start["started_at"] == resumed["started_at"] == 5.0
    assert (start["command"]["script"], start["command"]["options"]) == ("a.py", None)
    assert (size["kind"], size["workers"], size["order_workers"]) == ("trained_size", 2, 2)


def test_a_trigger_is_described():
    totals = {"kind": "rounds", "trigger": "background"}
    described, _ = upgrade({"kind": "describe", "config": {}}, totals)
    assert described["config"] == {"trigger": "background"}


def test_a_later_launch_keeps_its_own_values():
    later = START | {"format": FORMAT, "started_at": 1.0, "command": {"options": {}}}
    size = {"kind": "trained_size", "workers": 4, "order_workers": 2}
    events = upgrade(START, END, later, size, END | {"workers": 4})
    assert events[3:] == [later, size, END | {"workers": 4}]
    assert upgrade(*events) == events
