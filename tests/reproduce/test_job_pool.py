"""Runs in processes of their own: in order, kept one by one, and gone with whoever asked for them."""

from __future__ import annotations

import multiprocessing
import os
import signal
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from shoal.errors import ResumableStop, UsageError
from shoal.reproduce.cells import Cells
from shoal.reproduce.side_by_side import EnoughError, Job, SideBySide, check_processes

pytestmark = pytest.mark.processes


def look(number: int) -> dict[str, object]:
    return {"number": number, "pid": os.getpid(), "threads": torch.get_num_threads()}


def wait_for(path: Path) -> dict[str, object]:
    while not path.exists():
        time.sleep(0.01)
    return {"pid": os.getpid()}


def die(after: Path) -> dict[str, object]:
    wait_for(after)
    os.kill(os.getpid(), signal.SIGKILL)
    return {}


def ignore(job: Job, values: Mapping[str, Any], is_new: bool) -> None:
    """Nobody is interested."""


def looks(count: int) -> list[Job]:
    return [Job(name=f"look {n}", run=partial(look, n)) for n in range(count)]


def test_runs_are_made_elsewhere_and_come_in_order(tmp_path: Path) -> None:
    store = Cells(directory=tmp_path, settings={"a": 1})
    told: list[tuple[str, bool]] = []
    with SideBySide(2, store) as runs:
        with pytest.raises(EnoughError):
            runs.finish(looks(4), ignore, most=1)
        found = runs.finish(looks(4), lambda job, values, is_new: told.append((job.name, is_new)))
    assert [values["number"] for values in found] == [0, 1, 2, 3]
    assert os.getpid() not in {values["pid"] for values in found}
    assert {values["threads"] for values in found} == {1}
    assert told[0] == ("look 0", False)
    assert sorted(told[1:]) == [(f"look {n}", True) for n in (1, 2, 3)]
    assert {path.name for path in tmp_path.iterdir()} == {f"look-{n}.json" for n in range(4)}


def test_a_killed_process_is_told_and_what_was_finished_is_kept(tmp_path: Path) -> None:
    store = Cells(directory=tmp_path / "cells", settings={})
    kept = store.path("look-0")
    jobs = [*looks(1), Job(name="die", run=partial(die, kept))]
    with SideBySide(2, store) as runs, pytest.raises(ResumableStop, match="want of memory"):
        runs.finish(jobs, ignore)
    assert kept.exists()


def test_who_stops_does_not_wait_for_what_is_under_way(tmp_path: Path) -> None:
    before = set(multiprocessing.active_children())

    def stop(job: Job, values: Mapping[str, Any], is_new: bool) -> None:
        raise KeyboardInterrupt

    endless = Job(name="endless", run=partial(wait_for, tmp_path / "never"))
    with SideBySide(2) as runs:
        with pytest.raises(KeyboardInterrupt):
            runs.finish([endless, *looks(1)], stop)
        assert set(multiprocessing.active_children()) <= before
        # Whoever catches it may go on.
        assert runs.finish(looks(1), ignore)[0]["number"] == 0


def test_there_is_at_least_one_process() -> None:
    assert check_processes(None) >= 1 and check_processes(3) == 3
    with pytest.raises(UsageError, match="--processes = 0"):
        check_processes(0)
