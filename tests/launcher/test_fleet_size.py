"""Timeouts and limits that depend on the size of the fleet."""

import pytest

from shoal.distributed.control.client import RequestRejected, versions
from shoal.launcher.membership.barriers import JOIN_BATCH_SECONDS
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.timing import SHRINK_DELAY_SECONDS
from tests.launcher.supervised import TRAIN, WORKER

pytestmark = pytest.mark.processes


def with_open_files(soft, hard):
    return ["sh", "-c", f'ulimit -Sn {soft} && ulimit -Hn {hard} && exec "$@"', "sh"]


def test_heartbeat_timeout_grows_at_once_and_shrinks_later():
    registry = WorkerRegistry(start=8)
    for now, workers, scale in (
        (0, 16, 1),
        (1, 128, 8),
        (2, 8, 8),
        (2 + SHRINK_DELAY_SECONDS, 8, 1),
    ):
        registry.size.resize(workers)
        registry.follow_fleet_size(now)
        assert registry.routes.state_for("w0")["timeout_scale"] == scale
        assert registry.timing.timeouts.heartbeat_timeout_seconds == 0.3 * scale


@pytest.mark.parametrize(
    ("options", "expected"),
    [([], {}), (["--timeout=heal=9", "--join-timeout=30"], {"heal": 9, "join": 30})],
)
@pytest.mark.release_check
def test_workers_receive_the_timeout_options(run, options, expected):
    one = run(
        WORKER + "link.event({'kind': 'note', 'set': link.state.timeouts})\ntrain()", *options
    )
    assert one.until_events("note", 1)[0]["set"] == expected


@pytest.mark.parametrize("reason", ["arrived", "late", "small"])
def test_joiners_of_a_large_fleet_wait_for_each_other(reason):
    now = 0.0
    registry = WorkerRegistry(start=1, clock=lambda: now)
    registry.timing.timeout_scale = 2
    assert registry.barriers.wait_ready(registry.add().name, 0)
    registry.routes.on_progress("w0", {"commits": 1}, 0)
    registry.routes.record_connect(registry.add().name, 1, "")
    registry.add()
    assert not registry.barriers.wait_ready("w1", 0)
    if reason == "arrived":
        registry.barriers.wait_ready("w2", 0)
    elif reason == "late":
        now = 3 * JOIN_BATCH_SECONDS
    else:
        registry.timing.timeout_scale = 1
    assert registry.barriers.wait_ready("w1", 0)


@pytest.mark.parametrize("reason", ["asked", "late", "failure"])
def test_a_quorum_does_not_split_joiners_that_pass_the_barrier_together(reason):
    now = 0.0
    registry = WorkerRegistry(start=1, clock=lambda: now)
    registry.timing.timeout_scale = 2
    assert registry.barriers.wait_ready(registry.add().name, 0)
    registry.routes.on_progress("w0", {"commits": 1}, 0)
    assert registry.barriers.wait_ready(registry.add().name, 0)
    entry = {"active": "token"}
    assert registry.quorums.on_quorum("group-0", "w0", ["w0"], entry, 0) == b"{}"
    if reason == "asked":
        registry.routes.on_announce("w1", 1)
    elif reason == "late":
        now = 10.0
    else:
        entry = {"active": ""}
    assert b"entries" in registry.quorums.on_quorum("group-0", "w0", ["w0"], entry, 0)


def test_start_is_refused_with_too_few_open_files(run):
    one = run(TRAIN, "--workers=64", place=with_open_files(128, 128))
    assert one.wait() == 2
    assert "64 workers needs 448 open files per process, but the limit is 128" in one.err
    assert not one.run_dir.exists()


@pytest.mark.release_check
def test_growth_is_refused_with_too_few_open_files(run):
    one = run(TRAIN, "--workers=2", place=with_open_files(40, 128))
    one.until_at_work("w0", "w1")
    for route in ("resize", "join"):
        with pytest.raises(RequestRejected, match="the limit is 128"):
            one.control(route, workers=64, host="other", versions=versions())
    assert one.control("status")["workers"] == 2
    one.finish()
    assert one.wait() == 0
