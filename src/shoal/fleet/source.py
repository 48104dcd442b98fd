"""The training set of a run: its loader, and whether it is the one the run was begun on."""

from __future__ import annotations

import sys
from typing import Any

from shoal.data.draws import Draws
from shoal.errors import UsageError
from shoal.fleet.fingerprint import fingerprint_dataset, fingerprints_match
from shoal.fleet.progress import TrainingProgress


class TrainingSet:
    """Keeps the loader from epoch to epoch while the loop asks for the same one."""

    def __init__(self, progress: TrainingProgress, *, pin_memory: bool) -> None:
        self._progress = progress
        self._pin_memory = pin_memory
        self._draws: Draws | None = None
        self._asked: tuple[Any, ...] = ()
        self._marked: list[float] | None = None

    def open(self, dataset: Any, num_workers: int, collate: Any) -> Draws:
        """The loader of ``dataset``.

        Raises:
            UsageError: a data set without samples, or one that cannot be read by index.
        """
        # The data set itself is held and compared: another one may get its id once it is gone.
        held = self._draws
        if held and self._asked[0] is dataset and self._asked[1:] == (num_workers, collate):
            return held
        try:
            draws = Draws(
                dataset,
                seed=self._progress.seed,
                num_workers=num_workers,
                collate=collate,
                pin_memory=self._pin_memory,
            )
        except TypeError as error:
            raise UsageError(str(error)) from error
        self.close()
        self._draws, self._asked = draws, (dataset, num_workers, collate)
        self._marked = None
        return draws

    def check(self, samples: int, *, resumed: bool) -> None:
        """Tie the run to this data set.

        Args:
            samples: its length.
            resumed: the run has just come from a checkpoint.

        Raises:
            UsageError: another length than the run's, or other values after a resume.
        """
        progress = self._progress
        if progress.samples is None:
            progress.samples = samples
        elif progress.samples != samples:
            raise UsageError(
                f"dataset = {samples:,} samples, but this run was begun on {progress.samples:,}; positions "
                "would mean other samples; pass the same training set, or start a new run directory"
            )
        mark = self._mark()
        if resumed and progress.step and not (progress.mark and mark):
            print(
                "shoal: dataset = cannot be compared with the one this run was begun on; make sure that it is "
                "the same",
                file=sys.stderr,
                flush=True,
            )
        elif not fingerprints_match(progress.mark, mark):
            if resumed:
                self._compare_with_run()
            progress.sets_differ = True
        progress.mark = mark

    def _compare_with_run(self) -> None:
        """Refuse other values than the run's, unless its epochs had sets of their own before."""
        progress = self._progress
        if progress.sets_differ and progress.cursor % (progress.samples or 1) == 0:
            print(
                "shoal: dataset = other values than in the epoch before the resume; as in earlier epochs",
                file=sys.stderr,
                flush=True,
            )
            return
        raise UsageError(
            f"dataset = other values than those this run was begun on, at step {progress.step}; some "
            "samples would be missed and others repeated; pass the same training set, or start a new run "
            "directory"
        )

    def close(self) -> None:
        """End the loader processes."""
        if self._draws is not None:
            self._draws.close()

    def _mark(self) -> list[float]:
        """Read in every epoch, on which samples may depend; loader processes keep the set as they found it."""
        dataset, num_workers, _ = self._asked
        if self._marked is None or not num_workers:
            self._marked = fingerprint_dataset(dataset, num_workers)
        return self._marked
