"""Claim and run searches until the study is finished.

Any number of runners can join at any time from any machine that sees the study directory.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from shoal._support.masking import hide_in_output, hide_secrets
from shoal._support.processes import die_with_parent
from shoal.errors import ShoalError
from shoal.study.analysis.boundaries import find_invalid_goals
from shoal.study.confirmation import (
    DEFAULT_CONFIRM_SEEDS,
    MAX_STEPS_FACTOR,
    ConfirmationScheduler,
    WinningTrial,
)
from shoal.study.design import assumed_steps, draw_confirmations, draw_trials
from shoal.study.directory import StudyDirectory
from shoal.study.engines.autotuning import EngineChoice, autotune, describe_platform, revalidate
from shoal.study.engines.contract import Engine
from shoal.study.engines.registry import build_engine
from shoal.study.engines.task import Task
from shoal.study.execution.claims import ClaimLost, ClaimStore, SearchClaim
from shoal.study.execution.device import CPU, exact_arithmetic, flushed_denormals
from shoal.study.execution.evaluation import StreamingEvaluator, TrialEvaluator, create_evaluator
from shoal.study.execution.extension import FinishedSearches
from shoal.study.execution.runner_pool import FULL_DISK, STOPPED, StudyExtended, is_full_disk
from shoal.study.execution.search import SearchScheduler
from shoal.study.execution.search_run import SearchBackend, SearchRun, TrialScheduler
from shoal.study.spec import StudySpec
from shoal.study.spec_file import open_study, spec_from_canonical
from shoal.study.storage.study_writer import StudyWriter
from shoal.study.trials.records import CONFIRM, SearchKey, Trial, easiest_first


@dataclass(frozen=True)
class EngineFactory:
    """Create engines and evaluators, and record the autotuned choices in the study directory."""

    directory: StudyDirectory
    spec: StudySpec
    device: torch.device = CPU

    def engine(self, key: SearchKey) -> Engine:
        """Build the recorded engine for the curve and batch size, autotuning it on first use."""
        task = Task(
            workload=self.spec.resolved,
            curve=self.spec.curves[key.curve],
            global_batch=key.global_batch,
            device=self.device,
        )
        return build_engine(task, self._choice(key, task).candidate)

    def measuring(self, key: SearchKey) -> TrialEvaluator | StreamingEvaluator:
        """Build an evaluator for a search."""
        return create_evaluator(self.spec, key, self.device)

    def _choice(self, key: SearchKey, task: Task) -> EngineChoice:
        """Reuse the first recorded choice; on another kind of machine, verify it first."""
        curve, batch, here = key.curve, key.global_batch, describe_platform(self.device)
        first = self.directory.engine_of(curve, batch)
        elsewhere = None if first is None else EngineChoice.from_json(first)
        if elsewhere is not None and elsewhere.made_with == here:
            return elsewhere
        place = "" if first is None else hashlib.sha256(here.encode()).hexdigest()[:8]
        noted = self.directory.engine_of(curve, batch, place)
        if noted is None:
            choice = None if elsewhere is None else revalidate(task, elsewhere)
            choice = choice or autotune(
                task, search_steps=self._expected_steps(key), trials=self.spec.budget.feasible
            )
            values = {"engine": choice.candidate.engine, **choice.as_json()}
            # If another runner recorded a choice first, use that one.
            noted = self.directory.write_engine(curve, batch, values, place)
        choice = EngineChoice.from_json(noted)
        # A choice just recorded by another kind of machine still needs verifying here.
        return choice if place or choice.made_with == here else self._choice(key, task)

    def _expected_steps(self, key: SearchKey) -> float:
        """Estimate the total steps of all trials in a search."""
        spec = self.spec
        steps = min(spec.steps, spec.budget.kappa * assumed_steps(spec, key.global_batch))
        return spec.budget.feasible * steps


_POLL_SECONDS = 0.5


class StudyRunner:
    """Run the searches of an initialized study directory.

    Args:
        name: Unique among all runners of the study; letters, digits, ``_`` and ``-``.
        stopped: Polled often. When it returns True, the runner saves a checkpoint and exits.
    """

    def __init__(
        self,
        directory: StudyDirectory,
        spec: StudySpec,
        name: str,
        device: torch.device = CPU,
        factory: SearchBackend | None = None,
        stopped: Callable[[], bool] = lambda: False,
    ) -> None:
        self.directory = directory
        self.spec = spec
        self.name = name
        self.device = device
        self.factory = factory
        self.stopped = stopped

        if self.factory is None and spec.script is not None:
            from shoal.study.scripts.engine import start_engine

            self.factory = start_engine(spec.script, spec.goals[0], device)
        self._backend = self.factory or EngineFactory(directory, spec, device)
        self._claims = ClaimStore(directory.claims, runner=name)
        self._seeds = confirm_seeds(directory)
        self._finished = FinishedSearches(directory, spec)

    def work(self) -> bool:
        """Run searches. Return True when the study is finished, or False when stopped.

        Raises:
            UsageError: The workload cannot be trained.
            StudyExtended: The study was extended meanwhile. Its measurements remain valid.
            OSError: The disk is full. Earlier measurements are kept.
        """
        with (
            StudyWriter(self.directory.rows(self.name)) as rows,
            flushed_denormals(),
            # A script's trials set up the device themselves.
            contextlib.nullcontext()
            if self.spec.script
            else exact_arithmetic(self.device, setup=lambda: self.spec.resolved),
        ):
            while not self.stopped():
                open_keys = self._open()
                if not open_keys:
                    return True
                if (claimed := self._claim(open_keys)) is None:
                    # Other runners hold the remaining searches. Wait in case one of them dies.
                    time.sleep(_POLL_SECONDS)
                    continue
                claim, key = claimed
                try:
                    self._check_spec()
                    self._run_search(key, claim, rows)
                except ClaimLost as lost:
                    _write_stderr(str(lost))
                finally:
                    claim.release()
        return False

    def _open(self) -> list[SearchKey]:
        """List the unfinished searches, then the confirmations that are ready to run."""
        searches = self.spec.searches()
        left = [key for key in searches if self._finished.end_of(key) is None]
        unfinished = {(key.curve, key.global_batch) for key in left}
        points = dict.fromkeys((key.curve, key.global_batch) for key in searches)
        if self._seeds:
            for curve, batch in points:
                key = SearchKey(curve=curve, global_batch=batch, repeat=CONFIRM)
                if (curve, batch) not in unfinished and self._needs_confirmation(key):
                    left.append(key)
        return left

    def _needs_confirmation(self, key: SearchKey) -> bool:
        """Return whether a winner lacks confirmation; extending a study can change the winners."""
        winners = self._winners(key)
        if not winners:
            return False
        end: Any = self.directory.end_of(key)
        if end is None or end["seeds"] < self._seeds:
            return True
        # Older results store a single setting for all goals.
        known = {goal["value"]: goal.get("setting", end.get("setting")) for goal in end["goals"]}
        if known != {goal.value: w.trial.address for w in winners for goal in w.goals}:
            return True
        # A longer budget matters only to seeds that missed their goal.
        missed = any(None in goal["steps_of_seeds"] for goal in end["goals"])
        return missed and end["end"] < self._seeds_grid(winners)[-1]

    def _seeds_grid(self, winners: Sequence[WinningTrial]) -> Sequence[int]:
        most = round(MAX_STEPS_FACTOR * max(winner.steps for winner in winners))
        return self.spec.grid.points(min(self.spec.steps, max(1, most)))

    def _claim(self, keys: Sequence[SearchKey]) -> tuple[SearchClaim, SearchKey] | None:
        for key in keys:
            claim = self._claims.take(str(key))
            if claim is None:
                continue
            if key in self._open():
                return claim, key
            # Another runner finished it before this claim.
            claim.release()
        return None

    def _check_spec(self) -> None:
        """Detect an extension. Hold a claim first, so no newer checkpoint can appear afterwards."""
        content: Any = self.directory.spec()
        # Normalize the spec, since another version may have omitted defaults.
        there = spec_from_canonical(content["spec"]).canonical()
        if there != self.spec.canonical() or confirm_seeds(self.directory) != self._seeds:
            raise StudyExtended(
                f"The study in {self.directory.path} was extended after this run began. Run it "
                "again with the current spec."
            )

    def _run_search(self, key: SearchKey, claim: SearchClaim, rows: StudyWriter) -> None:
        scheduler, trials = self._task(key)
        grid = self.spec.grid.points(self.spec.steps)
        SearchRun(
            key=key,
            claim=claim,
            trials=trials,
            scheduler=scheduler,
            engine=self._backend.engine(key),
            evaluator=self._backend.measuring(key),
            rows=rows,
            directory=self.directory,
            stored=self._finished.load_previous(key, trials, grid),
            void=None if key.repeat == CONFIRM else partial(find_invalid_goals, self.spec, key),
            stopped=self.stopped,
        ).run()

    def _task(self, key: SearchKey) -> tuple[TrialScheduler, Callable[[int], Trial]]:
        spec = self.spec
        if key.repeat != CONFIRM:
            grid = spec.grid.points(spec.steps)
            return SearchScheduler(spec.goals, spec.budget, grid), self._make_trial_sampler(key)
        winners = self._winners(key)
        count = self._seeds
        seeds: list[Trial] = []
        for winner in winners:
            seeds += draw_confirmations(spec, winner.trial, len(seeds), len(seeds) + count)
        scheduler = ConfirmationScheduler(winners, seeds=count, grid=self._seeds_grid(winners))
        return scheduler, seeds.__getitem__

    def _make_trial_sampler(self, key: SearchKey) -> Callable[[int], Trial]:
        known: list[Trial] = []

        def trial(number: int) -> Trial:
            while len(known) <= number:
                known.extend(draw_trials(self.spec, key, len(known), max(2 * len(known), 16)))
            return known[number]

        return trial

    def _winners(self, key: SearchKey) -> list[WinningTrial]:
        """Return the best setting per goal over a point's repeats, hardest goal first."""
        point = (key.curve, key.global_batch)
        searches = [s for s in self.spec.searches() if (s.curve, s.global_batch) == point]
        ends: list[tuple[SearchKey, Any]] = [(s, self._finished.end_of(s)) for s in searches]
        # Key by setting: in a discrete space several trials can share one.
        won: dict[tuple[tuple[str, float], ...], WinningTrial] = {}
        for place, goal in reversed(list(enumerate(easiest_first(self.spec.goals)))):
            reached: list[tuple[int, int, SearchKey, int]] = []
            for search, end in ends:
                found = end["goals"][place] if end else {}
                if found.get("steps") is not None and goal.value not in end.get("void", ()):
                    reached.append((found["steps"], search.repeat, search, found["winner"]))
            if reached:
                steps, _, search, number = min(reached, key=lambda entry: entry[:2])
                (trial,) = draw_trials(self.spec, search, number, number + 1)
                setting = tuple(sorted(trial.parameters.items()))
                winner = won.setdefault(setting, WinningTrial(trial=trial, steps=steps, goals=()))
                won[setting] = replace(winner, goals=(*winner.goals, goal))
        return list(won.values())


def confirm_seeds(directory: StudyDirectory) -> int:
    """Return the study's number of confirmation seeds; 0 disables confirmation."""
    content: Any = directory.spec()
    return int(content.get("confirm_seeds", DEFAULT_CONFIRM_SEEDS))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a runner process.

    Returns:
        The exit code: 0 finished, 2 usage error, 74 disk full, 75 stopped, 76 study extended, and 1
        for other errors.
    """
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--runner", required=True)
    parser.add_argument("--parent", type=int)
    parser.add_argument("--device", type=torch.device, default="cpu")
    parser.add_argument("--base", type=Path, help="This machine's directory of the workload.")
    given = parser.parse_args(arguments)
    if given.parent is not None:
        die_with_parent(given.parent)
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    torch.set_num_threads(1)
    try:
        directory, spec = open_study(given.directory)
        if given.base is not None:
            spec = replace(spec, base=given.base.absolute())
        runner = StudyRunner(
            directory, spec, name=given.runner, device=given.device, stopped=stop.is_set
        )
        finished = runner.work()
    except ShoalError as error:
        _write_stderr(str(error))
        return error.exit_code
    except OSError as error:
        _write_stderr(
            f"{error}. Everything measured so far is kept. Free some disk space and run the same "
            "command again."
        )
        return FULL_DISK if is_full_disk(error) else 1
    return 0 if finished else STOPPED


def _write_stderr(text: str) -> None:
    """Write to stderr, ignoring errors: the log is on the study's disk, which may be full."""
    # Buffered output would fail again at exit and change the exit code.
    with contextlib.suppress(OSError):
        os.write(2, f"shoal study: {hide_secrets(text)}\n".encode())


if __name__ == "__main__":
    hide_in_output(())
    sys.exit(main())
