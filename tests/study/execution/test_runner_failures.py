"""A repeatedly killed study matches an uninterrupted one."""

from __future__ import annotations

import itertools
import json
import os
import random
import signal
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from shoal.study import (
    Budget,
    CurveSpec,
    Goal,
    Grid,
    Log,
    ReverseLog,
    Space,
    StudySpec,
)
from shoal.study.analysis.tables import StudyTables, read_study
from shoal.study.directory import StudyDirectory
from shoal.study.run import begin
from shoal.study.trials.records import CONFIRM, SearchKey
from tests.study.runner_processes import RunnerProcesses

KILLS = 20
LOSS = "val/cross_entropy_error"

Point = tuple[str, int, int]
"""A search, a trial and a step at which it was evaluated."""


def spec() -> StudySpec:
    lr = Log(min=0.01, max=4.0)
    return StudySpec(
        name="killed",
        workload="digits_mlp",
        curves={
            "sgd": CurveSpec(optimizer="sgd", space=Space({"lr": lr})),
            "heavy_ball": CurveSpec(
                optimizer="heavy_ball",
                space=Space({"lr": lr, "momentum": ReverseLog(min=0.0, max=0.95)}),
            ),
        },
        global_batches=(16, 64),
        goals=(Goal(metric=LOSS, value=0.6), Goal(metric=LOSS, value=0.4)),
        budget=Budget(feasible=5, draws=20, steps=600, kappa=1.5),
        repeats=2,
        grid=Grid(ratio=1.15),
    )


def searches_and_confirmations() -> list[SearchKey]:
    keys = spec().searches()
    points = dict.fromkeys((key.curve, key.global_batch) for key in keys)
    return keys + [SearchKey(curve=c, global_batch=b, repeat=CONFIRM) for c, b in points]


def ends(directory: StudyDirectory) -> dict[SearchKey, Any]:
    """Collect the results of searches and confirmations, without timings."""
    found: dict[SearchKey, Any] = {}
    for key in searches_and_confirmations():
        end = directory.end_of(key)
        if end is not None:
            found[key] = {k: v for k, v in end.items() if k not in ("seconds", "trial_steps")}
    return found


def measured(tables: StudyTables) -> dict[Any, Any]:
    """Every evaluation and outcome that counts, by search and trial."""
    return {
        (str(data.key), trial.id): (trial.parameters, curve.evaluations, outcome)
        for data in tables
        for trial, curve, outcome in zip(data.trials, data.curves, data.outcomes, strict=True)
    }


def create_study(path: Path) -> StudyDirectory:
    directory = StudyDirectory(path)
    begin(directory, spec(), confirm_seeds=3)
    return directory


class Journal:
    """Follow the journal of a running runner."""

    def __init__(self, directory: StudyDirectory, runner: str) -> None:
        self._path = directory.rows(runner)
        self._read = 0
        self.points: set[Point] = set()
        self.attempts: dict[str, str] = {}
        """Searches of the attempts at trials that were measured here."""

    def read(self) -> set[Point]:
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._read)
                lines = file.read().splitlines(keepends=True)
            for line in lines:
                if line.endswith(b"\n"):
                    self._read += len(line)
                    self._note(json.loads(line))
        return self.points

    def _note(self, row: dict[str, Any]) -> None:
        if row["kind"] == "eval":
            self.points.add((row["search"], row["trial"], row["step"]))
            self.attempts[row["attempt"]] = row["search"]


def has_checkpoint(directory: StudyDirectory, keys: Iterable[SearchKey]) -> bool:
    """Return whether any of these searches has a checkpoint."""
    return any(any(directory.search(key).glob("*.safetensors")) for key in keys)


@pytest.mark.processes
@pytest.mark.xdist_group("processes")
@pytest.mark.timeout(300)
@pytest.mark.release_check
def test_twenty_kills_do_not_change_results(tmp_path: Path, server: RunnerProcesses) -> None:
    whole, killed = create_study(tmp_path / "whole"), create_study(tmp_path / "killed")
    server.start(whole.path, "whole")
    assert server.ended() == 0
    killed.engines.mkdir()
    for path in whole.engines.iterdir():
        # Autotuning depends on timing, so both runs use the same recorded engines.
        (killed.engines / path.name).write_bytes(path.read_bytes())
    points = len(Journal(whole, "whole").read())
    draw = random.Random(7)
    measured_once: set[Point] = set()
    lives: list[Journal] = []
    in_trials = with_paused = with_finished = 0
    for life in range(KILLS):
        # Spread the kills over the study and leave some work for the last runner.
        until = (life + draw.random()) / KILLS * 0.95 * points
        pid = server.start(killed.path, f"life{life}", pause_seconds=0)
        journal = Journal(killed, f"life{life}")
        while not journal.read() or len(measured_once | journal.points) < until:
            os.kill(pid, 0)  # fails if it has ended
            time.sleep(0.002)
        os.kill(pid, signal.SIGKILL)
        assert server.ended() == -signal.SIGKILL, f"finished after {life} kills"
        measured_once |= journal.read()
        lives.append(journal)
        unfinished = [key for key in searches_and_confirmations() if killed.end_of(key) is None]
        in_trials += not {str(key) for key in unfinished}.isdisjoint(journal.attempts.values())
        with_paused += has_checkpoint(killed, unfinished)
        with_finished += len(unfinished) < len(searches_and_confirmations())
    server.start(killed.path, "last")
    assert server.ended() == 0
    assert in_trials >= 15
    assert with_paused >= 3 and with_finished >= 10
    resumed = [one.attempts.keys() & two.attempts.keys() for one, two in itertools.pairwise(lives)]
    assert sum(map(bool, resumed)) >= 3, "trials resumed by a later runner"
    assert ends(killed) == ends(whole)
    assert measured(read_study(killed.path)) == measured(read_study(whole.path))
