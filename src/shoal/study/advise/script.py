"""Time, probe and advise a user's own script."""

from __future__ import annotations

import logging
import math
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.scaling.measured import TrainingAdvice, interpolate_lr
from shoal.study.scripts.originals import undoing_writes
from shoal.study.scripts.process import BranchStart, TrialRequest, TrialServer
from shoal.study.spec import StudySpec
from shoal.study.studied_script import StudiedScript

# The prediction is a median, so half of the seeds need more steps however narrow its interval is.
SEED_MARGIN = 1.5
_LEAST_MARGIN = 1.2
_WARM_UP_STEPS = 3
_SPARE_STEPS = 1000

_log = logging.getLogger(__name__)


def time_script(script: StudiedScript, local_batch: int) -> float:
    """Return one worker's seconds per step, from about a second of training at a tiny rate.

    The median leaves out the steps after which the script evaluates or saves in its own way.
    """
    overrides = RunOverrides(
        global_batch=local_batch, lr_factor=1e-3, max_steps=script.max_steps, is_trial=True
    )
    command = (script.path, *script.arguments)
    request = TrialRequest(
        directory=script.directory, command=command, start_seed=0, overrides=overrides
    )
    with (
        undoing_writes(script.directory),
        closing(TrialServer()) as server,
        closing(server.start(request)) as trial,
    ):
        trial.advance(1)
        seconds = trial.advance(1 + _WARM_UP_STEPS).seconds / _WARM_UP_STEPS
        steps = min(max(round(1 / seconds), 5), 1000, script.max_steps - trial.step)
        times = [trial.advance(trial.step + 1).seconds for _ in range(steps)]
        return statistics.median(times or [seconds])


def follow_advice(
    study: Path, spec: StudySpec, command: Sequence[str], workers: int, given: RunOverrides
) -> RunOverrides:
    """Return the overrides with which a script trains as its study did. Those ``given`` win."""
    script = spec.script
    assert script is not None
    if Path(command[0]).resolve() != (script.directory / script.path).resolve():
        raise UsageError(f"{study} is a study of {script.path}. Run a study of {command[0]}.")
    if script.fingerprint() != spec.fingerprint or tuple(command[1:]) != script.arguments:
        _log.warning(
            "The script or its arguments differ from the study's (%s), so the advice may not hold.",
            " ".join([script.path, *script.arguments]),
        )
    advice = TrainingAdvice.read(study)
    batch = given.global_batch or advice.local_batch * min(workers, advice.max_workers)
    if workers > advice.max_workers and not given.global_batch:
        _log.warning(
            "Only %d of %d workers pay, because %s.", advice.max_workers, workers, advice.reason
        )
    steps = advice.predict_steps(batch)
    factor = interpolate_lr(advice.global_batches, advice.effective_lrs, batch)
    advised = replace(
        script.build_overrides(batch, factor), goal=advice.goal, predicted_steps=round(steps)
    )
    if given.max_steps:
        advised = replace(advised, schedule_steps=None)
    elif script.lengths:  # The run is as long as its schedule.
        length = max(script.count_schedule_steps(batch), math.ceil(_LEAST_MARGIN * steps))
        advised = replace(advised, max_steps=length, schedule_steps=None)
    else:
        advised = replace(advised, end_step=math.ceil(SEED_MARGIN * steps))
    return replace(advised, **given.to_dict())


def describe_length(script: StudiedScript) -> str:
    """Say what schedule and length :func:`follow_advice` gives a run."""
    if script.lengths:
        return (
            "As in the study, the script's whole schedule spans about 1.5 times the predicted steps, "
            "and the run ends with it."
        )
    stretched = (
        f"As in the study, the script's schedule spans {script.max_steps:,} steps. If its warm-up then "
        "outlasts the predicted steps, the run reaches higher rates than any trial. "
    )
    return (
        f"{'' if script.schedule else stretched}The run ends after 1.5 times the predicted steps."
    )


@contextmanager
def open_branches(
    command: Sequence[str],
    start: Mapping[str, Any],
    state: Mapping[str, Any],
    loss_steps: int,
    local_batch: int,
) -> Iterator[Callable[[int, int, float], float]]:
    """Yield a function that trains a branch of the checkpoint ``state`` with the run's own script.

    The function maps (global batch, steps, lr) to a loss, and the steps may be 0. ``start`` is the
    run's start event. Only the script knows its loss. So a second process measures a branch's
    weights: it runs the script's loop at a learning rate of 0, on the same samples for all branches.
    A loss is the mean over ``loss_steps`` steps of ``local_batch`` samples.
    """
    if not Path(command[0]).is_file():
        raise UsageError(
            f"Cannot find {command[0]}. Probe from the directory where the run started."
        )
    # The run's start seed repeats what the script draws before training, such as a data split.
    request = TrialRequest(
        directory=Path.cwd(),
        command=tuple(command),
        start_seed=start.get("start_seed", 0),
        overrides=RunOverrides(),
    )
    with (
        TemporaryDirectory(prefix="shoal-probe-") as scratch,
        undoing_writes(request.directory),
        closing(TrialServer({"PYTHONHASHSEED": str(start.get("hash_seed", 0))})) as server,
    ):
        checkpoint = Path(scratch, "state.pt")
        weights = Path(scratch, "weights.pt")
        torch.save(dict(state), checkpoint)

        def run(branch: BranchStart, batch: int, save: Path | None) -> float:
            seed = (state["progress"]["seed"] + (1 if save else 2)) % 2**63
            # A trainer must not reach its end, where it saves, nor plan a schedule of a few steps.
            length = branch.steps + _SPARE_STEPS
            overrides = RunOverrides(global_batch=batch, seed=seed, max_steps=length, is_trial=True)
            with closing(
                server.start(replace(request, overrides=overrides, branch=branch))
            ) as trial:
                return trial.advance(branch.steps, save=save).loss

        def train(global_batch: int, steps: int, lr: float) -> float:
            if steps:
                branch = BranchStart(state=checkpoint, steps=steps, lr=lr)
                if not math.isfinite(run(branch, global_batch, weights)):
                    return math.inf
            branch = BranchStart(
                state=checkpoint, steps=loss_steps, weights=weights if steps else None
            )
            return run(branch, local_batch, None)

        yield train
