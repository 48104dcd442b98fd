"""Runs of a reproduction, several at a time, each kept as soon as it has finished."""

from __future__ import annotations

import multiprocessing
import os
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass
from typing import Any

from shoal._support.processes import die_with_parent
from shoal.errors import ResumableStop, UsageError
from shoal.reproduce.cells import Cells

Values = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class Job:
    """One run.

    Args:
        name: fit for a file name, but for spaces.
        run: gives its numbers, the same ones in whatever process; another one gets it pickled.
    """

    name: str
    run: Callable[[], Mapping[str, object]]

    @property
    def file(self) -> str:
        """The name under which its numbers are kept."""
        return self.name.replace(" ", "-")


class EnoughError(Exception):
    """As many new runs as were asked for have been made."""


def usable_cores() -> int:
    """Of this machine, by this process."""
    usable = getattr(os, "sched_getaffinity", None)
    return len(usable(0)) if usable is not None else os.cpu_count() or 1


def check_processes(processes: int | None) -> int:
    """How many runs are made at a time: ``--processes``, or one for each core.

    Raises:
        UsageError: fewer than 1.
    """
    if processes is None:
        return usable_cores()
    if processes < 1:
        raise UsageError(
            f"--processes = {processes}; so many runs are made at a time, at least 1; leave it out for one on "
            "each core"
        )
    return processes


class SideBySide:
    """Makes runs in single-threaded processes of their own, which end with this one.

    Args:
        processes: how many at a time, >= 1; a single one makes them in this process.
        store: of finished runs; those that are in it are not made again. None: nothing is kept.
    """

    def __init__(self, processes: int = 1, store: Cells | None = None) -> None:
        self._processes, self._store = processes, store
        self._pool: ProcessPoolExecutor | None = None
        self._before = set(multiprocessing.active_children())

    def __enter__(self) -> SideBySide:
        return self

    def __exit__(self, *exc: object) -> None:
        if self._pool is not None:
            self._pool.shutdown()

    def finish(
        self,
        jobs: Sequence[Job],
        told: Callable[[Job, Values, bool], None],
        *,
        most: int | None = None,
    ) -> list[Values]:
        """The numbers of all jobs, in their order.

        Args:
            jobs: with names of their own.
            told: of each run as soon as it is kept: its numbers, and whether it was made now.
            most: new runs; None for any number.

        Raises:
            EnoughError: there are more than ``most`` new ones; these have been made.
            ResumableStop: a process was killed, for want of memory say.
        """
        known: dict[str, Values] = {}
        missing: list[Job] = []
        for job in jobs:
            values = None if self._store is None else self._store.read(job.file)
            if values is None:
                missing.append(job)
            else:
                known[job.name] = values
                told(job, values, False)
        try:
            for job, values in self._make(missing[:most]):
                if self._store is not None:
                    self._store.keep(job.file, values)
                    values = self._store.read(job.file) or {}
                known[job.name] = values
                told(job, values, True)
        except BaseException:
            self._abandon()
            raise
        if len(known) < len(jobs):
            raise EnoughError
        return [known[job.name] for job in jobs]

    def _abandon(self) -> None:
        """End the processes with whatever they are at."""
        if self._pool is not None:
            for child in set(multiprocessing.active_children()) - self._before:
                child.kill()
            self._pool.shutdown(cancel_futures=True)
            self._pool = None

    def _make(self, jobs: Sequence[Job]) -> Iterator[tuple[Job, Values]]:
        """Each job and its numbers, as they finish."""
        if self._processes == 1:
            yield from ((job, job.run()) for job in jobs)
            return
        if self._pool is None:
            self._pool = ProcessPoolExecutor(
                self._processes,
                mp_context=multiprocessing.get_context("spawn"),
                initializer=_begin,
                initargs=(os.getpid(),),
            )
        waiting = {self._pool.submit(job.run): job for job in jobs}
        try:
            for future in as_completed(waiting):
                yield waiting.pop(future), future.result()
        except BrokenProcessPool:
            raise ResumableStop(
                "a process that made runs was killed, perhaps for want of memory; finished runs are kept: "
                "run the same command again, with fewer --processes"
            ) from None


def _begin(parent: int) -> None:
    """What a process does first."""
    die_with_parent(parent)
    # The parent hears Ctrl-C too, and ends this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    import torch

    torch.set_num_threads(1)
