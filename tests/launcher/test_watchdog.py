"""Hang detection, on a simulated clock."""

import pytest

from shoal.launcher.membership.quorums import PeerRequest
from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.watchdog import HangWatchdog


def member(**fields):
    return WorkerRecord(**{"name": "w0", "index": 0, "host": "", "started_at": 0.0, **fields})


def record_report(worker, now, phase="compute", seconds=0.0, step=5):
    worker.reported_at, worker.row = now, {"phase": phase, "step": step}
    worker.phase_started_at = now - seconds


def phases(watchdog, workers, now):
    return [(hang.name, hang.phase) for hang in watchdog.find_hung(workers, now)]


def test_hung_worker_is_found_but_not_its_waiting_peer():
    watchdog = HangWatchdog(10.0)
    culprit, victim = member(connected_at=0.0), member(name="w1", connected_at=0.0)
    record_report(culprit, 0.0, step=4)
    assert phases(watchdog, [culprit], 0.0) == []
    for now in range(0, 12):
        record_report(culprit, float(now), seconds=float(now))
        record_report(victim, float(now), phase="exchange", seconds=float(now))
        assert phases(watchdog, [culprit, victim], float(now)) == (
            [("w0", "compute")] if now > 10 else []
        )


def test_suspended_worker_is_found_by_silence():
    watchdog = HangWatchdog(10.0)
    stopped, victim = member(connected_at=0.0), member(name="w1", connected_at=0.0)
    record_report(stopped, 0.0, phase="exchange")
    for now in range(0, 12):
        record_report(victim, float(now), phase="exchange", seconds=float(now))
        assert phases(watchdog, [stopped, victim], float(now)) == (
            [("w0", "silent")] if now > 10 else []
        )


def test_silence_after_a_takeover_counts_from_the_agents_first_poll():
    workers = [
        vars(member(name=name, host=name)) | {"commits": 3, "is_active": True, "is_connected": True}
        for name in ("local", "remote")
    ]
    now = 0
    registry = WorkerRegistry(start=1, clock=lambda: now)
    registry.adopt(registry.describe(-1) | {"workers": workers}, ["local"])
    watchdog = HangWatchdog(4.0)
    found_at = {}
    for now in range(15):
        if now >= 7:
            registry.routes.remote_orders(["remote"])
        for hang in phases(watchdog, registry.alive(), now):
            found_at.setdefault(hang, now)
    assert found_at == {("local", "silent"): 5, ("remote", "silent"): 12}


def test_limit_adapts_to_slow_steps():
    watchdog = HangWatchdog(10.0)
    slow = member(connected_at=0.0)
    now = 0.0
    for step in range(1, 4):  # steps of 9 seconds
        for age in range(9):
            record_report(slow, now, seconds=float(age), step=step)
            assert phases(watchdog, [slow], now) == []
            now += 1.0
    for age in range(40):  # then one of 40: five times the longest seen is allowed
        record_report(slow, now, seconds=float(age), step=4)
        assert phases(watchdog, [slow], now) == []
        now += 1.0
    record_report(slow, now, seconds=41.0, step=4)
    assert phases(watchdog, [slow], now) == [("w0", "compute")]


@pytest.mark.parametrize("step", [0, 500], ids=["fresh", "resumed"])
def test_first_step_and_user_code_get_a_longer_limit(step):
    watchdog = HangWatchdog(10.0)
    first, own = member(connected_at=0.0), member(name="w1", connected_at=0.0)
    for phase, at_step in [("quorum", 0), ("compute", step), ("exchange", step)]:
        record_report(first, 0.0, phase=phase, step=at_step)
        assert phases(watchdog, [first], 0.0) == []
    for now in range(0, 102):
        record_report(first, float(now), seconds=float(now), step=step)
        record_report(own, float(now), phase="user", seconds=float(now), step=5)
        expected = [("w0", "compute"), ("w1", "user")] if now > 100 else []
        assert phases(watchdog, [first, own], float(now)) == expected


def test_user_code_has_no_limit_after_training():
    watchdog = HangWatchdog(10.0)
    tests, stuck = member(connected_at=0.0), member(name="w1", connected_at=0.0)
    record_report(stuck, 0.0, phase="user")
    for now in range(0, 300):
        record_report(tests, float(now), phase="user", seconds=float(now))
        found = [hang.name for hang in watchdog.find_hung([tests, stuck], float(now), is_over=True)]
        assert found == (["w1"] if now > 10 else []), "w1 says nothing at all any more"


@pytest.mark.parametrize("phase", ["quorum", "busy"])
def test_unlimited_phases(phase):
    watchdog = HangWatchdog(2.0)
    waits = member(connected_at=0.0)
    for now in range(0, 300):
        record_report(waits, float(now), phase=phase, seconds=float(now))
        assert phases(watchdog, [waits], float(now)) == []


def test_evaluation_limit_adapts_to_the_first_evaluation():
    watchdog = HangWatchdog(10.0)
    worker = member(connected_at=0.0)
    now = 0.0
    for age in range(0, 99):  # one chunk takes ten times what a step may take
        record_report(worker, now, phase="evaluate", seconds=float(age))
        assert phases(watchdog, [worker], now) == []
        now += 1.0
    record_report(worker, now, phase="compute", seconds=0.0)
    assert phases(watchdog, [worker], now) == []
    for age in range(0, 600, 4):
        now += 4.0
        record_report(worker, now, phase="evaluate", seconds=float(age))
        expected = [("w0", "evaluate")] if age > 5 * 98 else []
        assert phases(watchdog, [worker], now) == expected


def test_supervisor_suspension_is_not_a_worker_hang():
    watchdog = HangWatchdog(10.0)
    worker = member(connected_at=0.0)
    record_report(worker, 0.0)
    assert phases(watchdog, [worker], 0.0) == []
    assert phases(watchdog, [worker], 500.0) == []  # the machine slept
    record_report(worker, 501.0)
    for now in range(501, 512):
        assert phases(watchdog, [worker], float(now)) == []
    assert phases(watchdog, [worker], 512.0) == [("w0", "silent")]


def test_a_large_fleet_may_be_silent_for_longer():
    watchdog = HangWatchdog(10.0)
    worker = member(connected_at=0.0)
    record_report(worker, 0.0, phase="exchange")
    found = [now for now in range(43) if watchdog.find_hung([worker], now, scale=4)]
    assert found == [41, 42]


def test_silence_is_ignored_before_connect_and_after_disconnect():
    watchdog = HangWatchdog(10.0)
    at_work, done, dead = (
        member(connected_at=1.0),
        member(closed=True, reported_at=0.0),
        member(exited_at=1.0, reported_at=0.0),
    )
    in_setup = member(name="w9")
    for now in range(0, 3000, 3):
        assert phases(watchdog, [at_work, done, dead, in_setup], float(now)) == []


@pytest.mark.parametrize(
    ("phase", "sign", "killed_at"),
    [
        ("compute", "progress", 511),
        ("compute", "output_bytes", 12),
        ("user", "progress", 601),
        ("user", "output_bytes", 601),
    ],
)
def test_output_counts_as_progress_only_outside_ordinary_steps(phase, sign, killed_at):
    now = 0
    registry = WorkerRegistry(start=1, clock=lambda: now)
    worker, watchdog = registry.add(), HangWatchdog(10.0)
    registry.routes.on_progress("w0", {"phase": "compute", "step": 0}, 0.0)
    while not phases(watchdog, [worker], now) and now < 1000:
        now += 1
        registry.routes.on_progress("w0", {"phase": phase, "step": 1, sign: min(now, 500)}, now - 1)
    assert now == killed_at


@pytest.mark.parametrize("worker", ["peer", "supervisor"])
def test_a_worker_may_wait_while_the_state_is_verified_or_loaded(worker, monkeypatch):
    count = 0
    monkeypatch.setattr("shoal.launcher.membership.watchdog.count_progress", lambda: count)
    watchdog = HangWatchdog(10.0)
    waiting, peer = member(), member(name="w1")
    for now in range(602):
        for each in waiting, peer:
            record_report(each, now, "quorum", seconds=now)
        if now <= 500 and worker == "peer":
            peer.progressed_at = now
        elif now <= 500:
            count += 1
        found = watchdog.find_hung([waiting, peer], now, awaited={"w0": {"a joiner": 0.0}})
        assert len(found) == (now > 600)


@pytest.mark.parametrize(
    ("phase", "peers", "asked", "transfer_seconds", "found_at"),
    [
        ("exchange", 2, None, 0, None),
        ("exchange", 2, PeerRequest("current", has_failed=True), 0, 61),
        ("exchange", 2, PeerRequest("earlier", has_failed=True), 0, None),
        ("exchange", 2, PeerRequest("current", has_failed=False), 0, 151),
        ("exchange", 2, PeerRequest("current", has_failed=False), 200, 301),
        ("exchange", 0, None, 0, 101),
        ("quorum", 0, None, 0, None),
        ("quorum", 0, PeerRequest("next", has_failed=True), 0, 151),
        ("quorum", 0, PeerRequest("next", has_failed=True), 200, 301),
        ("busy", 2, PeerRequest("current", has_failed=True), 0, None),
    ],
)
def test_a_wait_is_a_hang_once_the_peers_have_moved_on(
    phase, peers, asked, transfer_seconds, found_at
):
    watchdog = HangWatchdog(10.0)
    worker = member(connected_at=0.0)

    def is_found(now):
        record_report(worker, now, phase=phase, seconds=now)
        worker.row |= {"membership": "current", "peers": peers}
        worker.progressed_at = min(now, transfer_seconds)
        awaited = {"w0": {asked: 50}} if asked and now >= 50 else {}
        return watchdog.find_hung([worker], now, awaited=awaited)

    assert next(filter(is_found, range(400)), None) == found_at


@pytest.mark.parametrize(("phase", "limit"), [("compute", 10), ("user", 100)])
def test_a_limit_counts_from_the_last_progress(phase, limit):
    now = 0
    registry = WorkerRegistry(start=1, clock=lambda: now)
    worker = registry.add()
    watchdog = HangWatchdog(10.0)
    registry.routes.on_progress(worker.name, {"phase": "compute", "step": 4}, 0.0)
    assert phases(watchdog, [worker], now) == []
    for now in range(600):  # It copies 84 GB at 200 MB/s, and then hangs.
        row = {"phase": phase, "step": 5, "progress": min(now, 420)}
        registry.routes.on_progress(worker.name, row, age_seconds=now)
        assert bool(phases(watchdog, [worker], now)) == (now > 420 + limit)
