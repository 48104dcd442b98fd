"""The files through which ``shoal check`` instructs its workers and learns what they did.

A scenario's directory holds ``instructions.json``, the run directory ``run``, and one journal per worker
in ``trace``. A row's ``kind`` is ``setup``, ``step``, ``waiting``, ``joining``, ``file``, ``guard``,
``caveat``, ``early_read``, ``note``, ``own_randomness``, ``skip``, ``resize_warning``, ``repeat``,
``cut_short``, ``fault``, ``error`` or ``exit``.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, NoReturn

from shoal._support.file_events import unobserved
from shoal._support.journal import encode, read
from shoal._support.worker_env import worker_env

Row = dict[str, Any]
# The first words of the names of state entries that are compared only between runs of one size.
VARIABLE = "variable"
RANK = "per-rank"
FRAMEWORK = "framework"
FILE = "file"
REPEATED = "repeated"
RUNNING_STATISTICS = (".running_mean", ".running_var")
"""The endings of the names of BatchNorm's buffers."""


@dataclass(frozen=True, kw_only=True)
class Instructions:
    """What the workers of a launch do besides training. Steps are counted from 1.

    Attributes:
        is_survey: add 1 to the start seed and to those that the script gives torch, and find out whether
            the data set has its own randomness.
        kill_step: w0 is killed in this step.
        join_step: before this step, the worker named ``survivor`` waits for the one named ``joiner``.
        leave_step: the second worker leaves after this step.
        evaluation_stop_step: stop resumably in the evaluation after this step, or else in the next step.
        is_resize: record the run's warnings about its size, instead of its state.
        skips_ahead: skip to the end of an epoch and of the run; see :mod:`shoal.check.fast_forward`.
        stop_step: stop resumably shortly before the run's end, or after this step if skipping
            cannot reach that.
        finish_step: call ``fleet.stop()`` after this step, so that the rest of the script runs.
        total_samples: the real run's length, which schedules keep although epochs are cut short.
        variables: those that an undisturbed run changed, each with the name of its holder. One that is
            restored before the loop shows no change.
        faults: the kills and the stop of a restarted ``Trainer``; see :mod:`shoal.check.trainer_check`.
    """

    is_survey: bool = False
    kill_step: int | None = None
    join_step: int | None = None
    survivor: str = ""
    joiner: str = ""
    leave_step: int | None = None
    evaluation_stop_step: int | None = None
    is_resize: bool = False
    skips_ahead: bool = False
    stop_step: int | None = None
    finish_step: int | None = None
    total_samples: int | None = None
    variables: Mapping[str, str] = field(default_factory=dict[str, str])
    faults: Sequence[Row] = ()

    def write(self, directory: Path) -> None:
        (directory / "trace").mkdir(parents=True, exist_ok=True)
        (directory / "instructions.json").write_text(json.dumps(asdict(self)))


class TraceWriter:
    """A worker's journal. Every row is one write, so threads and loader processes can share it."""

    def __init__(self) -> None:
        self.worker = worker_env.name
        self.directory = worker_env.require_run_dir().parent
        text = (self.directory / "instructions.json").read_text()
        self.instructions = Instructions(**json.loads(text))
        self.has_started = False
        self.is_training_over: Callable[[], bool] = lambda: False
        self.has_skipped_to_end: Callable[[], bool] = lambda: False
        with unobserved():  # A restart would cut it back like a log of the script's.
            self._file = (self.directory / "trace" / f"{self.worker}.jsonl").open("ab", buffering=0)

    def write(self, kind: str, **fields: Any) -> None:
        self._file.write(encode({"kind": kind, "worker": self.worker, **fields}).encode() + b"\n")

    def end_process(self, note: str) -> NoReturn:
        """End the script without running its ``finally`` blocks, and say why."""
        self.write("note", text=note)
        os._exit(0)


def read_trace(directory: Path, worker: str = "*") -> list[Row]:
    """Return the rows of a scenario's workers, one worker after the other."""
    return [row for path in sorted(directory.glob(f"trace/{worker}.jsonl")) for row in read(path)]
