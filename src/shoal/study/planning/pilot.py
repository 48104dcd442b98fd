"""What a study that has begun tells its plan: steps and validation noise, measured and no longer guessed."""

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
from shoal.study.status import status_of
from shoal.trials.records import CONFIRM


@dataclass(frozen=True, kw_only=True)
class Pilot:
    """What is known before the rest of a study runs; by default nothing.

    Args:
        steps: S of the hardest goal by (curve, batch), where it was reached.
        validation_noise: sd of ln S over validation sets drawn again; None before a search has reached the
            hardest goal.
    """

    steps: Mapping[tuple[str, int], int] = field(default_factory=dict[tuple[str, int], int])
    validation_noise: float | None = None


def read_pilot(directory: Path) -> Pilot:
    """What a study's directory tells so far.

    Raises:
        UsageError: there is no study.
    """
    there, spec = open_study(directory)
    rows = status_of(there, spec.searches())
    steps = {(row.curve, row.global_batch): round(row.steps) for row in rows if row.steps}
    if not steps:
        return Pilot()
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
    return Pilot(steps=steps, validation_noise=noise)
