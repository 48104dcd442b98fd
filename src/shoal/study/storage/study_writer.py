"""Write a study runner's journal.

Each row is a JSON object with ``time`` (Unix seconds) and a ``kind``:
    journal: The first row. Its random id identifies the file.
    trial: An attempt at a trial started.
    eval: A trial was evaluated at a grid point.
    outcome: A trial ended.
    search: A search ended or was paused.
    samples: Per-sample values near a goal crossing.

``segment`` numbers the claim under which a row was written. Among duplicates, the largest wins.
"""

from __future__ import annotations

import base64
import os
import re
import secrets
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from shoal._support.journal import Journal
from shoal.errors import UsageError
from shoal.study.trials.records import Evaluation, SearchKey, Trial

_HALF = np.dtype("<f2")
_LARGEST_HALF = 65504.0

RUNNER_NAME = re.compile(r"[A-Za-z0-9_-]+")


class StudyWriter:
    """Thread-safe writer of ``rows/RUNNER.jsonl``. A restarted runner appends to its old file.

    Raises:
        UsageError: RUNNER contains characters other than letters, digits, ``_`` and ``-``.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        path = Path(path)
        if path.suffix != ".jsonl" or not RUNNER_NAME.fullmatch(path.stem):
            raise UsageError(
                f"Invalid journal name {path.name!r}. Expected a runner's name (letters, digits, "
                "_ and -) followed by .jsonl."
            )
        self._journal = Journal(path)
        if path.stat().st_size == 0:
            self._append("journal", {"id": secrets.token_hex(8), "runner": path.stem})

    @property
    def path(self) -> Path:
        return self._journal.path

    def trial(self, trial: Trial, *, attempt: str, engine: str, segment: int = 0) -> None:
        """Record that an attempt started or resumed. It supersedes the trial's earlier attempts."""
        row = _search_row(trial.search) | {
            "trial": trial.id,
            "address": trial.address,
            "attempt": attempt,
            "segment": segment,
            "seed": trial.seed,
            "engine": engine,
            "unit": [float(u) for u in trial.unit],
            "parameters": {name: float(value) for name, value in trial.parameters.items()},
        }
        self._append("trial", row)

    def evaluation(
        self,
        search: SearchKey | str,
        trial: int,
        evaluation: Evaluation,
        *,
        attempt: str,
        segment: int = 0,
    ) -> None:
        """Record an evaluation. Metrics may be non-finite or bounds."""
        metrics = evaluation.metrics
        row = _attempt_row(search, trial, attempt, segment)
        row["step"] = int(evaluation.step)
        row["diverged"] = bool(evaluation.diverged)
        row["metrics"] = {name: float(value) for name, (value, _) in metrics.items()}
        if bounds := {name: bound for name, (_, bound) in metrics.items() if bound != "="}:
            row["bounds"] = bounds
        self._append("eval", row)

    def outcome(
        self,
        search: SearchKey | str,
        trial: int,
        outcome: str,
        step: int,
        *,
        attempt: str,
        segment: int = 0,
    ) -> None:
        """Record that a trial ended at ``step``."""
        row = _attempt_row(search, trial, attempt, segment)
        self._append("outcome", {**row, "outcome": str(outcome), "step": int(step)})

    def search(
        self,
        search: SearchKey,
        state: str,
        *,
        end: int | None,
        draws: int,
        goals: Sequence[Mapping[str, object]] = (),
        segment: int = 0,
    ) -> None:
        """Record that a search ended or was paused.

        Args:
            state: ``done``, ``short`` or ``preempted``.
            end: The last step that the analysis uses, if known.
            goals: Results per goal, for information only. The analysis recomputes them.
        """
        row = _search_row(search) | {"segment": segment, "state": state, "end": end, "draws": draws}
        self._append("search", row | {"goals": [dict(goal) for goal in goals]})

    def samples(
        self,
        search: SearchKey | str,
        trial: int,
        step: int,
        metric: str,
        outcomes: np.ndarray,
        *,
        attempt: str,
        segment: int = 0,
    ) -> None:
        """Record a metric's per-sample values in dataset order."""
        row = _attempt_row(search, trial, attempt, segment)
        values = np.asarray(outcomes).ravel()
        row.update(step=int(step), metric=metric, count=values.size, bits=pack_samples(values))
        self._append("samples", row)

    def close(self) -> None:
        """Close the file. Safe to call twice."""
        self._journal.close()

    def __enter__(self) -> StudyWriter:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def _append(self, kind: str, row: Mapping[str, object]) -> None:
        self._journal.append({"kind": kind, "time": time.time(), **row})


def pack_samples(outcomes: np.ndarray) -> str:
    """Encode values as base64: one bit each if all are 0 or 1, else little-endian float16."""
    if np.isin(outcomes, (0, 1)).all():
        raw = np.packbits(outcomes.astype(bool))
    else:
        raw = np.minimum(outcomes, _LARGEST_HALF).astype(_HALF)
    return base64.b64encode(raw.tobytes()).decode("ascii")


def packed_bytes(count: int, *, is_zero_one: bool) -> int:
    """Return the encoded length of ``count`` values."""
    raw = -(-count // 8) if is_zero_one else _HALF.itemsize * count
    return 4 * -(-raw // 3)


def unpack_samples(bits: str, count: int) -> np.ndarray:
    """Decode the result of :func:`pack_samples` into booleans or float16 values."""
    raw = np.frombuffer(base64.b64decode(bits), dtype=np.uint8)
    if count and len(raw) == 2 * count:
        return raw.view(_HALF)
    return np.unpackbits(raw, count=count).astype(bool)


def _attempt_row(
    search: SearchKey | str, trial: int, attempt: str, segment: int
) -> dict[str, object]:
    return {"search": str(search), "trial": trial, "attempt": attempt, "segment": segment}


def _search_row(search: SearchKey) -> dict[str, object]:
    return {"search": str(search), **vars(search)}
