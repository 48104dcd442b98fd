"""Read measurements from a started study to replace the plan's assumptions."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from shoal.study.analysis.results import settings_of
from shoal.study.analysis.search_summary import summarise
from shoal.study.analysis.tables import read_study
from shoal.study.analysis.validation_noise import validation_noise
from shoal.study.spec_file import open_study
from shoal.study.status import read_status
from shoal.trials.records import CONFIRM


@dataclass(frozen=True, kw_only=True)
class PilotMeasurements:
    """Measurements for the hardest goal so far.

    Attributes:
        steps: S by (curve, global batch).
        validation_noise: The sd of ln S over resampled validation sets, if known.
    """

    steps: Mapping[tuple[str, int], int] = field(default_factory=dict[tuple[str, int], int])
    validation_noise: float | None = None


def read_pilot(directory: Path) -> PilotMeasurements:
    """Read the measurements so far, or raise ``UsageError`` if there is no study."""
    there, spec = open_study(directory)
    rows = read_status(there, spec.searches())
    steps = {(row.curve, row.global_batch): round(row.steps) for row in rows if row.steps}
    if not steps:
        return PilotMeasurements()
    tables = read_study(directory)
    settings = settings_of(spec, train_samples=None)
    searches = [data for data in tables if data.key.repeat != CONFIRM and data.trials]
    noises, _ = validation_noise(
        ((data, summarise(data, spec.hardest_goal, settings)) for data in searches),
        {data.key: tables.samples(data.key) for data in searches},
        settings,
    )
    squares = [noise.sd**2 for noise in noises if math.isfinite(noise.sd)]
    noise = math.sqrt(math.fsum(squares) / len(squares)) if squares else None
    return PilotMeasurements(steps=steps, validation_noise=noise)
