"""Scale the learning rate as a batch-size study measured it."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from shoal._support.config import ConfigTable, read_utf8
from shoal._support.fs import write_json
from shoal.errors import UsageError
from shoal.scaling.base import ANY_OPTIMIZER
from shoal.scaling.dynamic import Dynamic

ADVICE_FILE = "advice.json"


def interpolate_lr(batches: Sequence[int], lrs: Sequence[float], global_batch: int) -> float:
    """Interpolate on log-log axes. The rate is linear below ``batches`` and constant above them."""
    inside = math.exp(np.interp(math.log(global_batch), np.log(batches), np.log(lrs)))
    return inside * min(1.0, global_batch / batches[0])


@dataclass(frozen=True, kw_only=True)
class TrainingAdvice:
    """What a run needs from a study: the contents of ``advice.json``.

    Attributes:
        optimizer: a recipe's optimizer table for ``workers``. Imported results give it no name.
        parameters: the size of the study's model, or 0 if it is unknown.
        max_workers: the most workers that pay, for the ``reason`` given.
        effective_lrs: the best lr / (1 - momentum) at each of the ascending ``global_batches``.
        min_steps, min_samples: a global batch B needs min_steps + min_samples / B steps.
        goal: what those steps reach, such as ``val/loss<0.5``, or empty if it is unknown.
    """

    optimizer: dict[str, Any]
    parameters: int
    local_batch: int
    workers: int
    max_workers: int
    reason: str
    global_batches: list[int]
    effective_lrs: list[float]
    min_steps: float
    min_samples: float
    goal: str = ""

    @classmethod
    def from_dict(cls, values: object) -> TrainingAdvice:
        table = ConfigTable(values)
        counts = {key: table.require(key, int) for key in ("local_batch", "workers", "max_workers")}
        batches, lrs = table.list_of("global_batches", int), table.list_of("effective_lrs", float)
        steps, samples = table.require("min_steps", float), table.require("min_samples", float)
        positive = [*counts.values(), *batches, *lrs, table.table("optimizer").require("lr", float)]
        if not all(0 < value < math.inf for value in (*positive, samples, steps + samples)):
            raise UsageError("Sizes, steps and learning rates must be positive and finite.")
        if not batches or batches != sorted(set(batches)) or len(batches) != len(lrs):
            raise UsageError("Expected ascending global_batches, and as many effective_lrs.")
        return cls(
            optimizer=dict(table.table("optimizer").values),
            parameters=table.require("parameters", int),
            reason=table.require("reason", str),
            global_batches=batches,
            effective_lrs=lrs,
            min_steps=steps,
            min_samples=samples,
            **counts,
            **table.pick(goal=str),
        )

    @classmethod
    def read(cls, directory: Path) -> TrainingAdvice:
        path, remedy = directory / ADVICE_FILE, f"Run `shoal advise {directory}` to write it."
        if not directory.is_dir():
            raise UsageError(f"{directory} is not a directory. Pass the directory of a study.")
        if not path.exists():
            raise UsageError(f"{path} does not exist. {remedy}")
        try:
            return cls.from_dict(json.loads(read_utf8(path, "a study")))
        except (ValueError, RecursionError) as error:
            raise UsageError(f"{path} is invalid ({str(error).rstrip('.')}). {remedy}") from error

    def to_dict(self) -> dict[str, Any]:
        """Invert :meth:`from_dict`."""
        return asdict(self)

    def write(self, directory: Path) -> None:
        write_json(directory / ADVICE_FILE, self.to_dict())

    def predict_steps(self, global_batch: int) -> float:
        return max(1.0, self.min_steps + self.min_samples / global_batch)


@dataclass(frozen=True)
class Measured(Dynamic):
    """Follow the best learning rates that a study measured, with :class:`Dynamic`'s ramp at changes.

    With e(B) the best lr / (1 - momentum) at global batch B, the target multiplier is::

        k = e(global_batch) / e(reference_batch)

    e is interpolated on log-log axes, linear below the measured batch sizes and constant above them.
    The momentum does not change. Give the optimizer the settings that ``shoal advise`` prints for the
    advised workers, which are also in ``rule.advice.optimizer``; ``shoal.init`` warns if they differ.

    Args:
        study: a directory in which ``shoal advise`` wrote ``advice.json``, or that file's contents.
            A run keeps a copy, which joins and resumes use even if the study's advice has changed.
        reference_batch: the global batch that the optimizer's lr is for; 0 for the advised one.
        ramp_steps, down: as for :class:`Dynamic`.

    Raises:
        UsageError: the advice is missing or invalid.

    Source: Shallue et al. 2019 for the effective learning rate; Lin et al. 2019, eq. 6, for the ramp.
    Deviates: the ramp ends at the measured rate, not the linearly scaled one, for any optimizer.
    """

    study: str | os.PathLike[str] | Mapping[str, Any] = field(hash=False)
    reference_batch: int = field(default=0, kw_only=True)

    name = "measured"
    optimizers = ANY_OPTIMIZER
    tested_ratio = math.inf

    def __post_init__(self) -> None:
        advice = self.advice
        # Checkpoints store the fields, and must not depend on where the study is.
        object.__setattr__(self, "study", advice.to_dict())
        if self.reference_batch == 0:
            object.__setattr__(self, "reference_batch", advice.workers * advice.local_batch)
        super().__post_init__()

    @cached_property
    def advice(self) -> TrainingAdvice:
        """The study's advice."""
        if isinstance(self.study, str | os.PathLike):
            return TrainingAdvice.read(Path(self.study))
        if not isinstance(self.study, Mapping):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise UsageError(f"Measured expects the path of a study, got {self.study!r}.")
        return TrainingAdvice.from_dict(self.study)

    @property
    def has_advised_reference(self) -> bool:
        """Whether the reference batch is that of the advised workers."""
        return self.reference_batch == self.advice.workers * self.advice.local_batch

    def _scale(self, global_batch: int) -> float:
        table = self.advice.global_batches, self.advice.effective_lrs
        return interpolate_lr(*table, global_batch) / interpolate_lr(*table, self.reference_batch)
