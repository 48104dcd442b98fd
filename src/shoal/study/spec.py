"""The specification of a study. :mod:`shoal.study.spec_file` reads it from TOML."""

from __future__ import annotations

import hashlib
import json
import re
import reprlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Literal

from shoal._support.config import error_context
from shoal.errors import UsageError
from shoal.migrate.modules import upgrade_references
from shoal.migrate.studies import EARLIER_FINGERPRINTS
from shoal.scaling import schedules
from shoal.study.grid import Grid
from shoal.study.studied_script import StudiedScript
from shoal.study.trials.curve_spec import SCHEDULE_PARAMETERS, SCRIPT, CurveSpec
from shoal.study.trials.records import Budget, Goal, SearchKey, hardest
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import LAZY_PREFIX, Workload

__all__ = ["FORMAT", "StudySpec", "canonical_json"]

FORMAT = 1
"""Version of the canonical spec. Changing it changes every trial seed and address."""

MAX_SEARCHES = 100_000
"""Limit on curves x batch sizes x repeats."""

_NAME = re.compile(r"[A-Za-z0-9_-]+")


@dataclass(frozen=True, kw_only=True)
class StudySpec:
    """The workload, curves, batch sizes, goals and budget of a study.

    Args:
        workload: A ``Workload``, or a reference for ``load_workload``. The study of a script has its
            path here.
        workload_parameters: Keyword arguments for a referenced workload.
        global_batches: Ascending samples per step. Locating a regime needs ratios of at most 2.
        goals: Goals on one validation metric. The hardest determines when a search ends.
        repeats: Independent searches per curve and batch size, used for intervals.
        seed: Seeds all randomness; in [0, 2**63).
        grid: The evaluation steps.
        sampler: The scrambled quasi-random sequence.
        allow_batch_norm: Accept a model with BatchNorm.
        base: Directory for a relative ``workload`` path. It is not part of the study's identity.
        recorded_fingerprint: The workload fingerprint stored in a study directory.
        migrated_fingerprint: The computed equivalent of a recorded fingerprint that has another form.

    Raises:
        UsageError: A value is out of range, or the goals do not share one validation metric.
    """

    name: str
    workload: Workload | str
    curves: Mapping[str, CurveSpec]
    global_batches: tuple[int, ...]
    goals: tuple[Goal, ...]
    budget: Budget
    workload_parameters: Mapping[str, object] = field(default_factory=dict[str, object])
    repeats: int = 5
    seed: int = 0
    grid: Grid = field(default_factory=Grid)
    sampler: Literal["halton", "sobol"] = "halton"
    allow_batch_norm: bool = False
    base: Path | None = field(default=None, compare=False, repr=False)
    recorded_fingerprint: str | None = field(default=None, compare=False, repr=False)
    migrated_fingerprint: str | None = field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        for name in ("global_batches", "goals"):
            object.__setattr__(self, name, tuple(getattr(self, name)))
        curves = {
            name: replace(curve, base=self.base) if ":" in curve.optimizer and self.base else curve
            for name, curve in self.curves.items()
        }
        object.__setattr__(self, "curves", curves)
        self._check_names()
        self._check_numbers()
        self._check_goals()
        self._check_script()

    @cached_property
    def script(self) -> StudiedScript | None:
        """The script that runs the trials, if the workload is one."""
        if not isinstance(self.workload, str):
            return None
        # A function's parameters may have any name.
        is_module = ":" not in self.workload and self.workload_parameters.get("is_module")
        if not (is_module or self.workload.endswith(".py")):
            return None
        return StudiedScript.from_parameters(self.workload, self.workload_parameters, self.base)

    def _check_script(self) -> None:
        for name, curve in self.curves.items():
            if self.script is None and curve.optimizer == SCRIPT:
                raise UsageError(
                    f"curves.{name} needs a script as the workload. Name an optimizer."
                )
            has_own = curve.fixed or curve.extras or curve.schedule != "constant"
            if self.script and (has_own or (curve.optimizer, *curve.space) != (SCRIPT, "lr")):
                raise UsageError(
                    f"A script keeps its own optimizer and schedule. Give curves.{name} only optimizer = "
                    '"script" and a range for lr, which multiplies its learning rates.'
                )
        if self.script and (len(self.goals) > 1 or self.budget.steps > self.script.max_steps):
            raise UsageError(
                f"The study of this script has one goal and at most {self.script.max_steps:,} steps, "
                "which its schedule spans. For others, start a new study with --goal and --max-steps."
            )

    def load_train_samples(self) -> int | None:
        """Check that the workload is unchanged, and return the size of its training set if known."""
        if self.script is None:
            return self.resolved.samples("train")
        if self.fingerprint != self.script.fingerprint():
            raise UsageError(
                f"{self.script.path} or one of its modules changed after this study began. Restore it, "
                "or start a new study in another directory."
            )
        return self.script.samples

    @cached_property
    def resolved(self) -> Workload:
        """The workload, loaded and validated on first use.

        Raises:
            UsageError: It cannot be loaded, differs from the recorded workload, or does not support
                the batch sizes or goals.
        """
        if self.script is not None:
            raise UsageError(
                f"This needs a Workload, but the study is of the script {self.workload}."
            )
        workload = self.workload
        if isinstance(workload, str):
            workload = load_workload(workload, self.workload_parameters, base=self.base)
        if not self.matches_workload(workload):
            raise UsageError(
                f"The workload {workload.name} is not what this study began with. Its data or "
                "source changed, or it generates unseeded random data. Restore the workload, or "
                "start a new study in another directory."
            )
        workload = self._as_recorded(workload)
        for name, curve in self.curves.items():
            with error_context(f"curves.{name}"):
                self._check_curve(curve, workload)
        workload.check_batches(self.global_batches, allow_batch_norm=self.allow_batch_norm)
        metric = self.goals[0].metric.partition("/")[2]
        if metric not in workload.metrics:
            raise UsageError(
                f"Unknown goal metric 'val/{metric}'. The workload {workload.name} measures "
                f"{', '.join(sorted(workload.metrics))}."
            )
        if getattr(workload.metrics[metric], "larger_is_better", False):
            raise UsageError(
                f"Goals need a metric where smaller is better, but {metric} is a score. Use "
                "SetMetric(metric, value=lambda score: 1 - score)."
            )
        return workload

    def _check_curve(self, curve: CurveSpec, workload: Workload) -> None:
        curve.check_names()
        workload.tuned(dict.fromkeys(curve.workload_parameters))
        if curve.optimizer_fingerprint not in (None, curve.fingerprint_optimizer()):
            raise UsageError(
                f"The source of {curve.optimizer} changed after this study began. Restore it, or "
                "start a new study in another directory."
            )
        # Fail now rather than in a runner.
        if curve.extras or curve.schedule not in SCHEDULE_PARAMETERS:
            for batch in self.global_batches:
                parameters = curve.parameters(batch, (0.0,) * len(curve.space))
                table = curve.schedule_at(parameters)
                schedules.from_table(
                    table, epoch_samples=workload.samples("train"), step_samples=batch
                )

    def _as_recorded(self, workload: Workload) -> Workload:
        """Read the data once if the study began that way, so that its objective stays the same."""
        is_lazy = (self.recorded_fingerprint or LAZY_PREFIX).startswith(LAZY_PREFIX)
        return workload if is_lazy or workload.collate or workload.forward else workload.read_once()

    def matches_workload(self, workload: Workload) -> bool:
        """Return whether the study began with ``workload``; true if none is recorded."""
        workload = self._as_recorded(workload)
        if self.recorded_fingerprint in (None, workload.fingerprint):
            return True
        if self.migrated_fingerprint is not None:
            return self.migrated_fingerprint == workload.fingerprint
        return any(
            self.recorded_fingerprint == workload.compute_fingerprint(**options)
            for options in EARLIER_FINGERPRINTS
        )

    def with_fingerprint(self, recorded: str) -> StudySpec:
        """Return a copy that derives trial addresses from another fingerprint of its workload."""
        workload = replace(self, recorded_fingerprint=recorded)._as_recorded(self.resolved)
        spec = replace(
            self, recorded_fingerprint=recorded, migrated_fingerprint=workload.fingerprint
        )
        vars(spec)["resolved"] = workload  # Avoid loading the data again.
        return spec

    @property
    def fingerprint(self) -> str:
        """The recorded workload fingerprint, or else the computed one."""
        if self.recorded_fingerprint:
            return self.recorded_fingerprint
        return self.script.fingerprint() if self.script else self.resolved.fingerprint

    @property
    def hardest_goal(self) -> Goal:
        """The goal that implies all the others."""
        return hardest(self.goals)

    @property
    def steps(self) -> int:
        """The step budget T, rounded down to the grid."""
        return self.grid.floor(self.budget.steps)

    def searches(self) -> list[SearchKey]:
        """List the searches repeat by repeat, so an interrupted study has complete curves."""
        return [
            SearchKey(curve=curve, global_batch=batch, repeat=repeat)
            for repeat in range(self.repeats)
            for curve in self.curves
            for batch in self.global_batches
        ]

    def canonical(self) -> dict[str, object]:
        """Return the JSON form stored in ``study.json``."""
        budget = self.budget
        workload = self.workload if isinstance(self.workload, str) else self.workload.name
        return {
            "format": FORMAT,
            "name": self.name,
            "workload": workload,
            "workload_parameters": dict(sorted(self.workload_parameters.items())),
            "workload_fingerprint": self.fingerprint,
            "curves": {name: curve.canonical() for name, curve in self.curves.items()},
            "global_batches": list(self.global_batches),
            "goals": [_goal_facts(goal) for goal in self.goals],
            "budget": {
                "trials": budget.feasible,
                "draw_limit": budget.draws,
                "max_steps": budget.steps,
                "kappa": float(budget.kappa),
                "full": budget.full,
            },
            "repeats": self.repeats,
            "seed": self.seed,
            "grid": {"ratio": float(self.grid.ratio), "stride": self.grid.stride},
            "sampler": self.sampler,
            "allow_batch_norm": self.allow_batch_norm,
        }

    @property
    def hash(self) -> str:
        """The study's SHA-256, independent of the order of curves and goals."""
        return hashlib.sha256(canonical_json(self._identity()).encode()).hexdigest()

    def difference(self, other: StudySpec) -> list[str]:
        """List the differences, in the form ``repeats: 5 here, 3 there``."""
        here, there = _flat(self._identity()), _flat(other._identity())
        lines = []
        for key in [*here, *(k for k in there if k not in here)]:
            mine, theirs = here.get(key, "nothing"), there.get(key, "nothing")
            if mine != theirs and key == "workload_fingerprint":
                lines.append(
                    "the workload's data, or the source of its model, loss or metrics, or their config"
                )
            elif mine != theirs:
                lines.append(f"{key}: {mine} here, {theirs} there")
        if not lines and self.hash != other.hash:
            lines.append("the order of the searched parameters, which determines the trials")
        return lines

    def grows_into(self, other: StudySpec) -> bool:
        """Return whether ``other`` only adds curves, batch sizes, repeats, trials or steps."""
        less = (
            other.repeats < self.repeats
            or other.budget.feasible < self.budget.feasible
            or other.budget.draws < self.budget.draws
            or other.budget.steps < self.budget.steps
            or not set(self.global_batches) <= set(other.global_batches)
        )
        if less or self._fixed() != other._fixed():
            return False
        return all(
            name in other.curves and curve.draws_as(other.curves[name], self.global_batches)
            for name, curve in self.curves.items()
        )

    def _fixed(self) -> str:
        """Serialize the settings that an extension must not change."""
        facts = upgrade_references(self._identity())
        for key in ("repeats", "global_batches", "curves", "budget"):
            del facts[key]
        return canonical_json([facts, float(self.budget.kappa), self.budget.full])

    def _identity(self) -> dict[str, object]:
        """Return the canonical form with curves and goals sorted."""
        facts = self.canonical()
        facts["curves"] = {name: self.curves[name].canonical() for name in sorted(self.curves)}
        facts["goals"] = [_goal_facts(g) for g in sorted(self.goals, key=lambda g: g.value)]
        return facts

    def _check_names(self) -> None:
        if not self.name.strip():
            raise UsageError("The study name must not be empty.")
        if "/" in self.name or "\0" in self.name or self.name in (".", ".."):
            raise UsageError(
                f"The study name {self.name!r} is not a valid directory name. Remove slashes and "
                "dots, and set the location with --out."
            )
        if not self.curves:
            raise UsageError("A study needs at least one curve. Add one, such as [curves.sgd].")
        for name in self.curves:
            if not _NAME.fullmatch(name):
                raise UsageError(
                    f"The curve name {name!r} may contain only letters, digits, _ and -."
                )
        if self.workload_parameters and not isinstance(self.workload, str):
            raise UsageError(
                "workload_parameters cannot be applied to a Workload object. Remove them, or "
                "refer to the workload by name."
            )
        if self.sampler not in ("halton", "sobol"):
            raise UsageError(f"Unknown sampler {self.sampler!r}. Expected halton or sobol.")

    def _check_numbers(self) -> None:
        batches = self.global_batches
        if not batches:
            raise UsageError("global_batches is empty. List the batch sizes to measure.")
        for batch in batches:
            if type(batch) is not int or batch < 1:
                raise UsageError(f"global_batches must be integers of at least 1, got {batch!r}.")
        if list(batches) != sorted(set(batches)):
            raise UsageError(
                f"global_batches must be distinct and ascending, got {reprlib.repr(list(batches))}. Use "
                f"{reprlib.repr(sorted(set(batches)))}."
            )
        if type(self.repeats) is not int or self.repeats < 1:
            raise UsageError(f"repeats must be an integer of at least 1, got {self.repeats!r}.")
        if (searches := len(self.curves) * len(batches) * self.repeats) > MAX_SEARCHES:
            raise UsageError(
                f"A study may have at most {MAX_SEARCHES:,} searches, got {searches:,}. Use fewer "
                "curves, batch sizes or repeats."
            )
        if type(self.seed) is not int or not 0 <= self.seed < 2**63:
            raise UsageError(f"seed must be an integer in [0, 2**63), got {self.seed!r}.")
        for name, curve in self.curves.items():
            for batch in curve.spaces:
                if batch not in batches:
                    raise UsageError(
                        f"curves.{name}.space_at has batch size {batch}, which is not in "
                        f"global_batches {reprlib.repr(list(batches))}. Add it there or remove the override."
                    )

    def _check_goals(self) -> None:
        hardest(self.goals)
        if self.script is None:
            for goal in self.goals:
                split, _, name = goal.metric.partition("/")
                if split != "val" or not name:
                    raise UsageError(
                        f"Goals must be measured on validation data (val/NAME), got {goal.metric!r}."
                    )
                if goal.larger_is_better:
                    raise UsageError(
                        f"Studies do not support larger_is_better, which is set for {goal.metric}. "
                        "Use an error such as 1 - accuracy."
                    )
                if goal.value <= 0:
                    raise UsageError(
                        f"The goal {goal.value:g} is unreachable, because metrics are non-negative "
                        "and must be strictly below it. Use a value above 0."
                    )
        if len({goal.value for goal in self.goals}) < len(self.goals):
            raise UsageError(
                f"The goals {[g.value for g in self.goals]} contain a value twice. Remove the "
                "duplicate."
            )


def canonical_json(value: object) -> str:
    """Serialize compactly in key order. NaN and non-JSON values raise ``UsageError``."""
    try:
        return json.dumps(value, allow_nan=False, ensure_ascii=True, separators=(",", ":"))
    except (TypeError, ValueError) as error:
        raise UsageError(
            f"workload_parameters has a value that JSON cannot hold ({error}). Use numbers, "
            "strings and lists."
        ) from error


def _goal_facts(goal: Goal) -> dict[str, object]:
    direction = {"larger_is_better": True} if goal.larger_is_better else {}
    return {"metric": goal.metric, "value": float(goal.value), **direction}


def _flat(value: object, prefix: str = "") -> dict[str, str]:
    if isinstance(value, Mapping):
        items = list(value.items())
    elif isinstance(value, list) and any(isinstance(entry, Mapping) for entry in value):
        items = list(enumerate(value))
    else:
        return {prefix: canonical_json(value)}
    found: dict[str, str] = {}
    for key, entry in items:
        found |= _flat(entry, f"{prefix}.{key}" if prefix else str(key))
    return found
