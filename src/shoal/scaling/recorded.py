"""The schedule that a training actually had, in a form that fits a run of any length."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np

from shoal._support.config import MAX_DATA_BYTES, read_utf8
from shoal.errors import UsageError

Settings = list[dict[str, float]]
"""The ``lr`` and other scheduled settings of each parameter group in one step."""

DECAYED_SHARE = 0.3  # A rate has decayed once it is below this share of its peak.
_TOLERANCE = 1e-3  # of a setting's peak
_MAX_CHARACTERS = 100_000  # Workers get it in an environment variable, which Linux limits.


@dataclass(frozen=True)
class RecordedSchedule:
    """The learning rates of a run against its progress, and other settings if they changed.

    Attributes:
        shapes: Piecewise linear curves. Each has ascending positions from 0 to 1, and their values.
        groups: For each parameter group, a setting's peak and the index of its shape.
        default_lrs: Those that the script gave its optimizers, if it must give the same again.
    """

    shapes: list[tuple[list[float], list[float]]]
    groups: list[dict[str, tuple[float, int]]]
    default_lrs: list[float] | None = None

    @classmethod
    def fit(cls, rows: Mapping[int, Settings], steps: int) -> RecordedSchedule:
        """Describe a run of ``steps`` steps. ``rows`` has some of them, by their number from 0.

        Raises:
            UsageError: The number of groups changes, or the rates have no short description.

        Example:
            >>> rows = {step: [{"lr": 0.8 - 0.1 * step}] for step in range(8)}
            >>> [round(RecordedSchedule.fit(rows, 8).at(step, 2)[0]["lr"], 3) for step in (0, 1)]
            [0.65, 0.25]
        """
        if len({len(row) for row in rows.values()}) > 1:
            raise UsageError(
                "The script adds parameter groups while it trains, which a run of another length would "
                "do at another point. Give it an option that trains all groups from the start."
            )
        positions = (np.array(list(rows)) + 0.5) / steps
        schedule = cls([], [])
        for history in zip(*rows.values(), strict=True):
            schedule.groups.append({})
            for key in history[0]:
                values = np.array([settings[key] for settings in history])
                if key == "lr" or values.min() != values.max():
                    peak = float(values.max())
                    shape = _simplify(positions, (values / (peak or 1)).round(6))
                    if shape not in schedule.shapes:
                        schedule.shapes.append(shape)
                    schedule.groups[-1][key] = (peak, schedule.shapes.index(shape))
        if len(json.dumps(schedule.to_dict())) > _MAX_CHARACTERS:
            raise UsageError(
                "The script's learning rates change too irregularly to be fitted to another length. "
                "Give it an option for a smooth schedule."
            )
        return schedule

    @classmethod
    def from_dict(cls, values: Any) -> RecordedSchedule:
        """Invert :meth:`to_dict`, or raise ``ValueError``."""
        try:
            schedule = cls(**values)
            rows = [schedule.at(step, 16) for step in range(16)]
            numbers = [n for row in rows for group in row for n in (group["lr"], *group.values())]
        except (TypeError, LookupError, AttributeError) as error:
            raise ValueError(repr(error)) from error
        if not numbers or not all(0 <= number < math.inf for number in numbers):
            raise ValueError("expected finite rates of at least 0")
        return schedule

    @classmethod
    def read(cls, path: Path) -> RecordedSchedule:
        text = read_utf8(path, "the schedule.json of `shoal advise`", MAX_DATA_BYTES)
        try:
            return cls.from_dict(json.loads(text))
        except (ValueError, RecursionError) as error:
            raise UsageError(
                f"{path} is not a schedule ({error}). `shoal advise TRAIN.PY` writes one."
            ) from error

    def to_dict(self) -> dict[str, Any]:
        return json.loads(json.dumps({k: v for k, v in asdict(self).items() if v is not None}))

    @property
    def is_constant(self) -> bool:
        """Whether the length of a run makes no difference."""
        return all(min(values) == max(values) for _, values in self.shapes)

    @property
    def decays(self) -> bool:
        """Whether the highest rate at the end is far below the highest of the run."""
        peak = max(group["lr"][0] for group in self.groups)
        return max(group["lr"] for group in self.at_share(1.0)) < DECAYED_SHARE * peak

    def with_cooldown(self, share: float) -> RecordedSchedule:
        """Multiply the rates by a factor that falls linearly to 0 over the last ``share`` of the run."""
        cooled = RecordedSchedule([], [], self.default_lrs)
        for group in self.groups:
            cooled.groups.append({})
            for key, (peak, index) in group.items():
                shape = self.shapes[index]
                if key == "lr":
                    positions = np.union1d(shape[0], [1 - share, 1])
                    values = np.interp(positions, *shape) * np.minimum(1, (1 - positions) / share)
                    shape = (positions.tolist(), values.round(6).tolist())
                if shape not in cooled.shapes:
                    cooled.shapes.append(shape)
                cooled.groups[-1][key] = (peak, cooled.shapes.index(shape))
        return cooled

    def at(self, step: int, steps: int) -> Settings:
        """Return the settings of ``step``, from 0, in a run of ``steps``. The last ones stay."""
        return self.at_share((step + 0.5) / steps)

    def at_share(self, share: float) -> Settings:
        """Return the settings of a step whose middle is at this share of the run."""
        values = [float(np.interp(share, *shape)) for shape in self.shapes]
        return [{key: peak * values[i] for key, (peak, i) in g.items()} for g in self.groups]


def list_default_lrs(optimizers: Sequence[Any]) -> list[float]:
    """Return the rates that the optimizers were created with, which no scheduler changes."""
    return [float(getattr(one, "defaults", {}).get("lr") or 0.0) for one in optimizers]


def read_settings(groups: Sequence[Mapping[str, Any]]) -> Settings:
    """Return what schedulers change in an optimizer's groups."""
    keys = ("lr", "momentum", "weight_decay")
    return [
        {key: float(group[key]) for key in keys if group.get(key) is not None}
        | ({"beta1": float(group["betas"][0])} if group.get("betas") else {})
        for group in groups
    ]


def write_settings(groups: Sequence[dict[str, Any]], settings: Settings) -> list[float]:
    """Give an optimizer's groups the settings other than the rates, and return the rates."""
    if len(settings) != len(groups):
        raise UsageError(
            f"The schedule has {len(settings)} parameter groups, but the optimizer has "
            f"{len(groups)}. Run `shoal advise` on this script to record its own."
        )
    for group, values in zip(groups, settings, strict=True):
        group.update({k: v for k, v in values.items() if k not in ("lr", "beta1")})
        if "beta1" in values:
            group["betas"] = (values["beta1"], *group["betas"][1:])
    return [values["lr"] for values in settings]


def may_follow_workers(own: Sequence[float], recorded: Sequence[float], workers: int) -> bool:
    """Return whether a script that had the ``recorded`` rates on one worker may compute its ``own``."""
    factors = (1, math.sqrt(workers), workers)
    return len(own) == len(recorded) and all(
        any(math.isclose(rate, factor * before, rel_tol=0.01) for factor in factors)
        for rate, before in zip(own, recorded, strict=True)
    )


def _simplify(x: np.ndarray, y: np.ndarray) -> tuple[list[float], list[float]]:
    """Add the point that a line through the others misses most, until all are within tolerance."""
    kept = sorted({0, int(y.argmax()), len(x) - 1})
    while (errors := abs(np.interp(x, x[kept], y[kept]) - y)).max() > _TOLERANCE:
        kept = sorted([*kept, int(errors.argmax())])
    return x[kept].round(9).tolist(), y[kept].tolist()
