"""Run training jobs in parallel and cache their results, so that experiments can resume."""

from __future__ import annotations

import hashlib
import json
import multiprocessing
import os
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal._support.fs import write_json
from shoal._support.limits import available_cpus
from shoal._support.processes import die_with_parent
from shoal.errors import ResumableStop, UsageError
from shoal.migrate.modules import upgrade_references
from shoal.papers.reproduce.result import to_json_value


@dataclass(frozen=True, kw_only=True)
class ResultCache:
    """A directory with one JSON file per finished job.

    ``settings`` must hold everything besides the job's name that affects its result.
    """

    directory: Path
    settings: Mapping[str, object]

    @property
    def fingerprint(self) -> str:
        """A hash of the settings, stored with each result."""
        text = json.dumps(to_json_value(self.settings), sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    def path(self, name: str) -> Path:
        return self.directory / f"{name}.json"

    def read(self, name: str) -> dict[str, object] | None:
        """Return a job's cached result, or None.

        Raises:
            UsageError: the file is corrupt or was written with other settings.
        """
        path = self.path(name)
        if not path.exists():
            return None
        try:
            document = json.loads(path.read_text(encoding="utf-8"))
            fingerprint = document["fingerprint"]
            settings = upgrade_references(document["settings"])
            values = document["values"]
        except (ValueError, KeyError, TypeError) as error:
            raise UsageError(
                f"Cached result {path} is unreadable ({error}). Delete it to repeat that run."
            ) from error
        if settings != to_json_value(self.settings):
            raise UsageError(
                f"{path} was made with other settings (fingerprint {fingerprint}, expected "
                f"{self.fingerprint}). Choose another --out or delete {self.directory}."
            )
        return values

    def write(self, name: str, values: Mapping[str, object]) -> None:
        """Write a job's result atomically. Non-finite numbers are stored as null."""
        document = {
            "cell": name,
            "fingerprint": self.fingerprint,
            "settings": to_json_value(self.settings),
            "values": to_json_value(values),
        }
        write_json(self.path(name), document)


JobResult = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class TrainingJob:
    """A picklable, deterministic run. Its name is its cache key and must be valid in a file name."""

    name: str
    run: Callable[[], Mapping[str, object]]

    @property
    def file(self) -> str:
        return self.name.replace(" ", "-")


class JobLimitError(Exception):
    """The limit on new jobs was reached before all jobs finished."""


def resolve_processes(processes: int | None) -> int:
    """Validate ``--processes`` and return it, defaulting to one per core."""
    if processes is None:
        return available_cpus()
    if processes < 1:
        raise UsageError(
            f"--processes must be at least 1, got {processes}. Omit it to use one process per core."
        )
    return processes


class JobPool:
    """Runs uncached jobs in single-threaded child processes, or in this process if ``processes`` is 1."""

    def __init__(
        self,
        processes: int = 1,
        cache: ResultCache | None = None,
        limit: int | None = None,
        on_result: Callable[[TrainingJob, bool], None] = lambda job, is_new: None,
    ) -> None:
        self.processes = processes
        self.cache = cache
        self.limit = limit
        self.on_result = on_result

        self.finished: dict[str, JobResult] = {}
        self.remaining = limit
        self._pool: ProcessPoolExecutor | None = None
        self._other_children = set(multiprocessing.active_children())

    def __enter__(self) -> JobPool:
        return self

    def __exit__(self, *exc: object) -> None:
        if self._pool is not None:
            self._pool.shutdown()

    def run(self, jobs: Sequence[TrainingJob]) -> list[JobResult]:
        """Return the results of uniquely named jobs in order, and add them to ``finished``.

        Raises:
            JobLimitError: jobs remain after the pool ran ``limit`` uncached ones.
            ResumableStop: a child process was killed.
        """
        pending: list[TrainingJob] = []
        for job in jobs:
            values = None if self.cache is None else self.cache.read(job.file)
            if values is None:
                pending.append(job)
            elif job.name not in self.finished:
                self.finished[job.name] = values
                self.on_result(job, False)
        allowed = pending[: self.remaining]
        if self.remaining is not None:
            self.remaining -= len(allowed)
        try:
            for job, values in self._execute(allowed):
                if self.cache is not None:
                    # Read it back, so that new and resumed runs see the same JSON types.
                    self.cache.write(job.file, values)
                    values = self.cache.read(job.file) or {}
                self.finished[job.name] = values
                self.on_result(job, True)
        except BaseException:
            self._kill()
            raise
        if len(allowed) < len(pending):
            raise JobLimitError
        return [self.finished[job.name] for job in jobs]

    def _kill(self) -> None:
        """Kill the child processes without waiting for their jobs."""
        if self._pool is not None:
            for child in set(multiprocessing.active_children()) - self._other_children:
                child.kill()
            self._pool.shutdown(cancel_futures=True)
            self._pool = None

    def _execute(self, jobs: Sequence[TrainingJob]) -> Iterator[tuple[TrainingJob, JobResult]]:
        """Yield jobs with their results in order of completion."""
        if self.processes == 1:
            yield from ((job, job.run()) for job in jobs)
            return
        if self._pool is None:
            self._pool = ProcessPoolExecutor(
                self.processes,
                mp_context=multiprocessing.get_context("spawn"),
                initializer=_init_worker,
                initargs=(os.getpid(),),
            )
        waiting = {self._pool.submit(job.run): job for job in jobs}
        try:
            for future in as_completed(waiting):
                yield waiting.pop(future), future.result()
        except BrokenProcessPool:
            raise ResumableStop(
                "A training process was killed, possibly because it ran out of memory. Run "
                "the same command again with fewer --processes. Cached runs are reused."
            ) from None


def _init_worker(parent: int) -> None:
    die_with_parent(parent)
    # The parent also receives Ctrl-C and kills this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    import torch

    torch.set_num_threads(1)
