"""A runner: claims one search after another until the study is finished.

Started as a process of its own by ``shoal study run``, or called in the user's own process. Any number of
them, started at any time and on any machine that sees the directory, work on one study.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from shoal._support.processes import die_with_parent
from shoal.engines.denormals import flushed_denormals
from shoal.errors import ShoalError
from shoal.storage.study_writer import StudyWriter
from shoal.study.analysis.boundaries import void_goals
from shoal.study.confirmation import FEWEST_SEEDS, REACH, Confirmation, Winner
from shoal.study.design import confirmations, draws
from shoal.study.directory import StudyDirectory
from shoal.study.execution.claims import Claim, ClaimLost, Claims
from shoal.study.execution.device import computing_on
from shoal.study.execution.engine_factory import Workshop
from shoal.study.execution.extension import Finished
from shoal.study.execution.runner_pool import FULL_DISK, STOPPED, StudyGrown, is_full_disk
from shoal.study.execution.search import Search
from shoal.study.execution.search_run import Making, SearchRun, Tools, Wanting
from shoal.study.spec import StudySpec
from shoal.study.spec_file import open_study, spec_from_canonical
from shoal.trials.records import CONFIRM, SearchKey, Trial, easiest_first

_LOOK_SECONDS = 0.5


class Runner:
    """Works on one study.

    Args:
        directory: of the study, begun already.
        spec: of the study.
        name: of this runner, unique among all that ever worked on it: letters, digits, ``_``, ``-``.
        device: that trains.
        workshop: makes engines and evaluators; of ``spec`` when None.
        stopped: asked often; True puts the work aside and ends.
    """

    def __init__(
        self,
        directory: StudyDirectory,
        spec: StudySpec,
        *,
        name: str,
        device: torch.device = torch.device("cpu"),  # noqa: B008  (a value)
        workshop: Making | None = None,
        stopped: Callable[[], bool] = lambda: False,
    ) -> None:
        self._directory = directory
        self._spec = spec
        self._name = name
        self._workshop: Making = workshop or Workshop(directory, spec, device)
        self._device = device
        self._stopped = stopped
        self._claims = Claims(directory.claims, runner=name)
        self._seeds = confirm_seeds(directory)
        self._finished = Finished(directory, spec)

    def work(self) -> bool:
        """Work until nothing is left to do.

        Returns:
            True when the study is finished, False when ``stopped`` said so first.

        Raises:
            UsageError: the workload cannot be trained.
            StudyGrown: somebody has let the study grow meanwhile; what was measured counts in the larger one.
            OSError: the disk is full; what was measured stays.
        """
        with (
            StudyWriter(self._directory.rows(self._name)) as rows,
            flushed_denormals(),
            computing_on(self._device),
        ):
            while not self._stopped():
                open_keys = self._open()
                if not open_keys:
                    return True
                claim, key = self._claim(open_keys)
                if claim is None or key is None:
                    # Others are at what is left; one of them may yet be killed.
                    time.sleep(_LOOK_SECONDS)
                    continue
                try:
                    self._check_spec()
                    self._carry_out(key, claim, rows)
                except ClaimLost as lost:
                    _say(str(lost))
                finally:
                    claim.release()
        return False

    def _open(self) -> list[SearchKey]:
        """What is not finished: searches first, then the confirmations that they have made possible."""
        searches = self._spec.searches()
        left = [key for key in searches if self._finished.end_of(key) is None]
        unfinished = {(key.curve, key.global_batch) for key in left}
        points = dict.fromkeys((key.curve, key.global_batch) for key in searches)
        for curve, batch in points if self._seeds else ():
            key = SearchKey(curve=curve, global_batch=batch, repeat=CONFIRM)
            if (curve, batch) not in unfinished and self._is_to_confirm(key):
                left.append(key)
        return left

    def _is_to_confirm(self, key: SearchKey) -> bool:
        """Whether some winner of a point was not confirmed by so many seeds; a grown study may have others."""
        winners = self._winners(key)
        if not winners:
            return False
        end: Any = self._directory.end_of(key)
        if end is None or end["seeds"] < self._seeds:
            return True
        # Earlier versions confirmed one setting, and noted it once.
        known = {goal["value"]: goal.get("setting", end.get("setting")) for goal in end["goals"]}
        if known != {goal.value: w.trial.address for w in winners for goal in w.goals}:
            return True
        # More room changes nothing for seeds that met their goals.
        missed = any(None in goal["steps_of_seeds"] for goal in end["goals"])
        return missed and end["end"] < self._seeds_grid(winners)[-1]

    def _seeds_grid(self, winners: Sequence[Winner]) -> Sequence[int]:
        """Where the fresh seeds of a point's winners are evaluated."""
        most = round(REACH * max(winner.steps for winner in winners))
        return self._spec.grid.points(min(self._spec.steps, max(1, most)))

    def _claim(self, keys: Sequence[SearchKey]) -> tuple[Claim | None, SearchKey | None]:
        for key in keys:
            claim = self._claims.take(str(key))
            if claim is None:
                continue
            if key in self._open():
                return claim, key
            # Finished between looking and claiming.
            claim.release()
        return None, None

    def _check_spec(self) -> None:
        """Make sure that the study is still the one this runner decides by.

        Asked with a claim in hand: what a runner of the larger study has put aside is then seen to be of it.
        """
        content: Any = self._directory.spec()
        # Read as this runner's own was: another version may have written fewer words for the same.
        there = spec_from_canonical(content["spec"]).canonical()
        if there != self._spec.canonical() or confirm_seeds(self._directory) != self._seeds:
            raise StudyGrown(
                f"study = {self._directory.path}; it was given more to do since this run began; run it again "
                "with the spec that it has now"
            )

    def _carry_out(self, key: SearchKey, claim: Claim, rows: StudyWriter) -> None:
        wanting, trials = self._task(key)
        grid = self._spec.grid.points(self._spec.steps)
        tools = Tools(
            trials=trials,
            wanting=wanting,
            engine=self._workshop.engine(key),
            measuring=self._workshop.measuring(key),
            rows=rows,
            directory=self._directory,
            stored=self._finished.left_by(key, trials, grid),
            void=partial(void_goals, self._spec, key) if key.repeat != CONFIRM else lambda *_: (),
        )
        SearchRun(key, tools, claim=claim, stopped=self._stopped).go()

    def _task(self, key: SearchKey) -> tuple[Wanting, Callable[[int], Trial]]:
        spec = self._spec
        if key.repeat != CONFIRM:
            grid = spec.grid.points(spec.steps)
            return Search(spec.goals, spec.budget, grid), self._drawn(key)
        winners = self._winners(key)
        seeds = [
            trial
            for place, winner in enumerate(winners)
            for trial in confirmations(
                spec, winner.trial, place * self._seeds, (place + 1) * self._seeds
            )
        ]
        confirmation = Confirmation(winners, seeds=self._seeds, grid=self._seeds_grid(winners))
        return confirmation, seeds.__getitem__

    def _drawn(self, key: SearchKey) -> Callable[[int], Trial]:
        known: list[Trial] = []

        def trial(number: int) -> Trial:
            while len(known) <= number:
                known.extend(draws(self._spec, key, len(known), max(2 * len(known), 16)))
            return known[number]

        return trial

    def _winners(self, key: SearchKey) -> list[Winner]:
        """The settings to confirm at a point: of the fewest steps to each goal over its repeats.

        Returns:
            That of the hardest goal first; none where no goal was reached by a search that counts.
        """
        point = (key.curve, key.global_batch)
        searches = [s for s in self._spec.searches() if (s.curve, s.global_batch) == point]
        ends: list[tuple[SearchKey, Any]] = [(s, self._finished.end_of(s)) for s in searches]
        # By setting: where ranges are discrete, several trials may have the same one.
        won: dict[tuple[tuple[str, float], ...], Winner] = {}
        for place, goal in reversed(list(enumerate(easiest_first(self._spec.goals)))):
            reached: list[tuple[int, int, SearchKey, int]] = []
            for search, end in ends:
                found = end["goals"][place] if end else {}
                if found.get("steps") is not None and goal.value not in end.get("void", ()):
                    reached.append((found["steps"], search.repeat, search, found["winner"]))
            if reached:
                steps, _, search, number = min(reached, key=lambda entry: entry[:2])
                (trial,) = draws(self._spec, search, number, number + 1)
                setting = tuple(sorted(trial.parameters.items()))
                winner = won.setdefault(setting, Winner(trial=trial, steps=steps, goals=()))
                won[setting] = replace(winner, goals=(*winner.goals, goal))
        return list(won.values())


def confirm_seeds(directory: StudyDirectory) -> int:
    """How many seeds confirm a winner in this study; 0 for none."""
    content: Any = directory.spec()
    return int(content.get("confirm_seeds", FEWEST_SEEDS))


def main(arguments: Sequence[str] | None = None) -> int:
    """A runner process; see :class:`Runner`.

    Returns:
        0 when the study is finished, 75 when it was told to stop, 2 on a user's mistake, 74 on a full
        disk, where this process's last line may be lost with the rest, 76 when the study has grown, else 1.
    """
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--runner", required=True)
    parser.add_argument("--parent", type=int)
    parser.add_argument("--device", type=torch.device, default="cpu")
    given = parser.parse_args(arguments)
    if given.parent is not None:
        die_with_parent(given.parent)
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    torch.set_num_threads(1)
    try:
        directory, spec = open_study(given.directory)
        runner = Runner(
            directory, spec, name=given.runner, device=given.device, stopped=stop.is_set
        )
        finished = runner.work()
    except ShoalError as error:
        _say(str(error))
        return error.exit_code
    except OSError as error:
        _say(
            f"{error}; everything measured so far is kept; make room and run the same command again"
        )
        return FULL_DISK if is_full_disk(error) else 1
    return 0 if finished else STOPPED


def _say(text: str) -> None:
    """A line on the standard error, if there is room: the log lies on the study's disk, which may be full."""
    # Not print: what it cannot write stays in its buffer, and changes the exit status at the end.
    with contextlib.suppress(OSError):
        os.write(2, f"shoal study: {text}\n".encode())


if __name__ == "__main__":
    sys.exit(main())
