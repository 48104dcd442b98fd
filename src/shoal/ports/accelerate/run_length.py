"""Fit the steps and schedules that a script has planned for this launch's size to the run's own plan."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Any

from shoal.fleet.fleet import Fleet
from shoal.frameworks.attributes import patching
from shoal.ports.accelerate.collectives import (
    FleetAccelerator,
)
from shoal.ports.accelerate.run import AcceleratorRun
from shoal.ports.accelerate.schedules import convert_lambdas, is_ambiguous

_log = logging.getLogger(__name__)


def equals_epochs(
    accelerator: FleetAccelerator, run: AcceleratorRun, total: int | None, max_steps: int | None
) -> bool:
    """Whether the step limit is that of all epochs, at the run's first size or at this launch's."""
    if (
        not (total and max_steps)
        or run.counter.epoch_batches == math.inf
        or run.mode.growth is not None
    ):
        return False
    if max_steps == total * run.counter.epoch_steps:
        return True
    with patching(run.counter, planned_workers=accelerator.processes):
        return max_steps == total * run.counter.epoch_steps


def warn_if_break_is_early(
    accelerator: FleetAccelerator, fleet: Fleet, max_steps: int, epochs: int
) -> None:
    if fleet.step_count >= max_steps and fleet.epoch < epochs and accelerator.is_main_process:
        _log.warning(
            f"The script ended the run with `break` after {fleet.step_count} steps, in epoch "
            f"{fleet.epoch} of {epochs}. Its limit of {max_steps} steps holds only at its starting "
            "size. Remove the `break`, and resume to train the rest."
        )


def keep_schedules(
    accelerator: FleetAccelerator,
    schedulers: Sequence[Any],
    run: AcceleratorRun,
    total: int | None,
    max_steps: int | None,
) -> None:
    """Convert what the script has planned for this launch's size to the run's own plan."""
    ratio = Fraction(accelerator.processes, run.counter.planned_workers)
    if max_steps is None:
        ratio *= run.counter.reference_batches
        with patching(run.counter, planned_workers=accelerator.processes):
            ratio /= run.counter.reference_batches
    steps = max_steps or 0
    if max_steps is None and total and run.counter.epoch_batches != math.inf:
        steps = total * run.counter.epoch_steps
    for wrapper in schedulers:
        if not wrapper.step_with_optimizer:
            continue
        length = steps * run.counter.planned_workers
        if is_ambiguous(wrapper.scheduler, float(ratio), length) and accelerator.is_main_process:
            _log.warning(
                "The run resumes at another size while its rate is constant. shoal assumes that the "
                "script multiplies its schedule's lengths by accelerator.num_processes. If they are "
                f"fixed, resume on {run.counter.planned_workers} worker(s), and then use `shoal resize`."
            )
        convert_lambdas(wrapper.scheduler, float(ratio))
