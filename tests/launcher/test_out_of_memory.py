"""Recognize a lack of memory, and decide what follows it under a split batch."""

from dataclasses import replace

import pytest

from shoal.launcher.membership.exit_decision import (
    Action,
    ExitHistory,
    RunFacts,
    Scope,
    WorkerExit,
    decide_exit,
)
from shoal.launcher.worker.out_of_memory import MemoryFailures

WORKER = WorkerExit(name="w1", code=1, now=7, has_trained=True, lacked_memory_on=3)
RUN = RunFacts(scope=Scope.LOCAL, max_restarts=0, split_batch=32, first_workers=4, wanted_workers=3)


@pytest.mark.parametrize(
    ("error", "is_recognized"),
    [
        ("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB.", True),
        ("MemoryError", True),
        ("RuntimeError: DefaultCPUAllocator: can't allocate memory: you tried to allocate", True),
        ("RuntimeError: CUDA error: an illegal memory access was encountered", False),
    ],
)
def test_errors(tmp_path, error, is_recognized):
    assert MemoryFailures(tmp_path).explains(1, error) is is_recognized


@pytest.mark.parametrize(
    ("group", "counter"),
    [("0::/job", "job/memory.events"), ("4:memory:/job", "memory/job/memory.oom_control")],
)
def test_each_kill_that_the_cgroup_counts_explains_one_exit(tmp_path, group, counter):
    counter = tmp_path / "sys/fs/cgroup" / counter
    for path, text in ((tmp_path / "proc/self/cgroup", group), (counter, "oom_kill 5\n")):
        path.parent.mkdir(parents=True)
        path.write_text(text)
    failures = MemoryFailures(tmp_path)
    assert not failures.explains(-9, "SIGKILL")
    counter.write_text("oom_kill_disable 0\noom_kill 6\n")
    assert not failures.explains(-15, "SIGTERM")
    assert [failures.explains(-9, "SIGKILL") for _ in range(2)] == [True, False]


def respond(worker=WORKER, **facts):
    return decide_exit(worker, replace(RUN, **facts), ExitHistory()).response


@pytest.mark.parametrize("scope", [Scope.LOCAL, Scope.REMOTE])
def test_a_run_that_has_shrunk_for_good_stops_resumably(scope):
    response = respond(scope=scope)
    assert (response.action, response.exit_code) == (Action.STOP, 75)
    assert "--workers 4:4" in response.message and "--global-batch 32" in response.message


def test_a_run_that_gets_its_replacement_raises_its_minimum_once():
    first, peer = respond(wanted_workers=4), respond(wanted_workers=4, minimum=4)
    assert (first.action, first.minimum) == (Action.REPLACE, 4)
    assert (peer.action, peer.minimum, peer.message) == (Action.REPLACE, 0, "")
    assert first.due_at == peer.due_at == WORKER.now
    assert first.message.startswith("w1 had too little memory")
    assert first.message.endswith("waits until it has 4.")


def test_only_its_own_machine_replaces_a_remote_worker():
    response = respond(scope=Scope.REMOTE, wanted_workers=4)
    assert (response.action, response.minimum) == (Action.NONE, 4)


def test_the_minimum_rises_by_one_replica():
    alone = replace(WORKER, lacked_memory_on=1)
    assert respond(alone).minimum == 2
    sharded = replace(WORKER, lacked_memory_on=2)
    assert respond(sharded, replica_size=2, wanted_workers=4).minimum == 4


@pytest.mark.parametrize("fact", ["is_past_loop", "was_asked_to_leave"])
def test_a_worker_that_trains_no_more_does_not_raise_the_minimum(fact):
    worker = replace(WORKER, **{fact: True})
    assert respond(worker) == respond(replace(worker, lacked_memory_on=0))


@pytest.mark.parametrize("facts", [{"first_workers": 3}, {"split_batch": 0}, {"is_finished": True}])
def test_otherwise_it_is_an_ordinary_failure(facts):
    response = respond(**facts)
    assert response == respond(replace(WORKER, lacked_memory_on=0), **facts)
    assert response.exit_code == 1
