"""The launcher's limits on a long set-up and a long stop, on a simulated clock."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from shoal.distributed.control.base import SupervisorState
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.launcher.agent import NodeAgent
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.supervisor import exit_handler
from shoal.launcher.supervisor.keeper import FleetKeeper


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(exit_handler, "time", clock)
    return clock


@pytest.fixture
def keep(tmp_path, clock):
    """Return the keeper of two workers."""

    def create(**options):
        (tmp_path / "train.py").touch()
        config = LaunchConfig(
            train_script=tmp_path / "train.py", run_dir=tmp_path, start=2, **options
        )
        registry = WorkerRegistry(start=2, minimum=config.minimum, clock=clock.monotonic)
        registry.add()
        registry.add()
        return FleetKeeper(config, registry, *(MagicMock() for _ in range(4)), "", 0.0)

    return create


@pytest.mark.parametrize("is_stop", [False, True], ids=["leave", "stop"])
@pytest.mark.parametrize(
    ("is_given", "writes_until", "step_seconds", "expected"),
    [(False, 0, 0, 60), (False, 420, 0, 480), (False, 0, 100, 260), (True, 420, 100, 60)],
)
def test_a_drain_follows_progress_unless_its_time_is_given(
    keep, clock, is_stop, is_given, writes_until, step_seconds, expected
):
    keeper = keep(is_drain_given=is_given)
    if is_stop:
        keeper.stop()
    else:
        keeper.registry.size.request_leave("w0")
    while not keeper.workers.kill.called and clock.now < 1000:
        row = {"progress": min(clock.now, writes_until), "compute_seconds": step_seconds}
        keeper.registry.routes.on_progress("w0", row, 0.0)
        clock.now += 1
        keeper._kill_overdue(clock.now)
    assert clock.now in (expected, expected + 1)


def test_a_second_interrupt_ends_a_drain_that_makes_progress(keep):
    keeper = keep()
    keeper.stop()
    keeper.registry.routes.on_progress("w0", {"progress": 1}, 0.0)
    keeper.shutdown.interrupt()
    keeper._kill_overdue(0.0)
    assert keeper.workers.kill.call_count == 2


def test_a_machine_without_a_supervisor_waits_while_its_checkpoint_grows(
    keep, clock, tmp_path, monkeypatch
):
    monkeypatch.setattr("shoal.launcher.agent.time", clock)
    machine, process = MagicMock(), MagicMock()
    machine.workers.processes = {"x1": process}
    machine.notices.poll.return_value = None
    machine.signals.drain.return_value = []
    agent = NodeAgent(keep().config, machine)
    agent.give_up()
    draft = tmp_path / "checkpoints/.step-1.part/shard-0.0"
    draft.mkdir(parents=True)
    while not process.kill.called and clock.now < 1000:
        clock.now += 20
        (draft / "data").write_bytes(bytes(min(clock.now, 420)))
        agent._handle_signals()
    assert clock.now == 480


def test_a_checkpoint_that_outlasts_the_drain_is_reported_once(keep):
    keeper = keep(is_drain_given=True)
    for seconds in 59, 100, 101:
        keeper.registry.events.put("w0", {"kind": "checkpoint", "write_seconds": seconds})
    keeper.handle_events()
    (call,) = keeper.outputs.note.call_args_list
    assert "--drain-seconds 60. Raise it to 200" in call.args[0]


@pytest.mark.parametrize("minimum", [1, 2])
def test_workers_start_together_after_a_long_setup(keep, clock, minimum):
    registry = keep(minimum=minimum).registry
    clock.now = 1000
    assert not registry.barriers.wait_ready("w0", 0.0)
    clock.now += 121
    assert registry.barriers.wait_ready("w0", 0.0) == (minimum == 1)
    assert registry.barriers.wait_ready("w1", 0.0)


@pytest.mark.parametrize(("setup_seconds", "expected"), [(30, 300), (1000, 2300)])
def test_survivors_wait_for_the_setup_of_a_replacement(keep, clock, setup_seconds, expected):
    registry = keep().registry
    clock.now = setup_seconds
    registry.barriers.wait_ready("w0", 0.0)
    state = SupervisorState.from_reply(registry.routes.state_for("w0"))
    timing = ElasticTimeouts(patience_seconds=300).for_fleet(1, state.replacement_seconds)
    assert timing.patience_seconds == expected
