"""Ordering, caching and cleanup of jobs in child processes."""

from __future__ import annotations

import multiprocessing
import os
import signal
import time
from functools import partial
from pathlib import Path

import pytest
import torch

from shoal.errors import ResumableStop, UsageError
from shoal.papers.reproduce.jobs import (
    JobLimitError,
    JobPool,
    ResultCache,
    TrainingJob,
    resolve_processes,
)

pytestmark = [pytest.mark.processes, pytest.mark.release_check]


def describe_process(number: int) -> dict[str, object]:
    return {"number": number, "pid": os.getpid(), "threads": torch.get_num_threads()}


def wait_for(path: Path) -> dict[str, object]:
    while not path.exists():
        time.sleep(0.01)
    return {"pid": os.getpid()}


def die(after: Path) -> dict[str, object]:
    wait_for(after)
    os.kill(os.getpid(), signal.SIGKILL)
    return {}


def make_jobs(count: int) -> list[TrainingJob]:
    return [TrainingJob(name=f"look {n}", run=partial(describe_process, n)) for n in range(count)]


def test_jobs_run_in_children_and_return_in_order(tmp_path: Path) -> None:
    store = ResultCache(directory=tmp_path, settings={"a": 1})
    reported: list[tuple[str, bool]] = []
    with JobPool(2, store, limit=1) as pool, pytest.raises(JobLimitError):
        pool.run(make_jobs(4))
    with JobPool(2, store, on_result=lambda job, new: reported.append((job.name, new))) as pool:
        found = pool.run(make_jobs(4))
    assert [values["number"] for values in found] == [0, 1, 2, 3]
    assert os.getpid() not in {values["pid"] for values in found}
    assert {values["threads"] for values in found} == {1}
    assert reported[0] == ("look 0", False)
    assert sorted(reported[1:]) == [(f"look {n}", True) for n in (1, 2, 3)]
    assert {path.name for path in tmp_path.iterdir()} == {f"look-{n}.json" for n in range(4)}


def test_killed_child_is_reported_and_finished_jobs_stay_cached(tmp_path: Path) -> None:
    store = ResultCache(directory=tmp_path / "cells", settings={})
    kept = store.path("look-0")
    jobs = [*make_jobs(1), TrainingJob(name="die", run=partial(die, kept))]
    with JobPool(2, store) as pool, pytest.raises(ResumableStop, match="out of memory"):
        pool.run(jobs)
    assert kept.exists()


def test_interrupt_kills_running_jobs(tmp_path: Path) -> None:
    before = set(multiprocessing.active_children())

    def stop(job: TrainingJob, is_new: bool) -> None:
        if job.name == "look 0":
            raise KeyboardInterrupt

    endless = TrainingJob(name="endless", run=partial(wait_for, tmp_path / "never"))
    with JobPool(2, on_result=stop) as pool:
        with pytest.raises(KeyboardInterrupt):
            pool.run([endless, *make_jobs(1)])
        assert set(multiprocessing.active_children()) <= before
        # The pool is still usable.
        assert pool.run(make_jobs(2)[1:])[0]["number"] == 1


def test_process_count_must_be_positive() -> None:
    assert resolve_processes(None) >= 1 and resolve_processes(3) == 3
    with pytest.raises(UsageError, match="--processes must be at least 1"):
        resolve_processes(0)
