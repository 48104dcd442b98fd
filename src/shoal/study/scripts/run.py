"""Start or resume the study of a script."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import torch

from shoal.errors import UsageError
from shoal.study.scripts.engine import start_server
from shoal.study.scripts.pilot import Pilot, inspect_script, list_goals
from shoal.study.spec import StudySpec
from shoal.study.spec_file import open_study

CONFIRM_SEEDS = 5


def prepare_study(
    path: Path,
    arguments: Sequence[str],
    goal: str,
    directory: Path,
    *,
    max_steps: int | None,
    trials: int | None,
    device: str,
    log: Callable[[str], object],
    check: Callable[[], object],
) -> StudySpec:
    """Return the study of this command in ``directory``, or else design one with a pilot.

    Raises:
        UsageError: The directory holds another study, or the script does not meet the goal.
    """
    goals = list_goals(goal)
    if (directory / "study.json").exists():
        _, spec = open_study(directory)
        script = spec.script
        if (
            script is None
            or (script.directory / script.path).resolve() != path.resolve()
            or script.arguments != tuple(arguments)
            or spec.goals[0] not in goals
            or max_steps not in (None, script.max_steps)
        ):
            raise UsageError(
                f"{directory} holds the study of another command or goal. Resume that with `shoal study "
                f"run {directory}`, or choose another directory with --out."
            )
        return _set_trials(spec, trials)
    with closing(start_server(torch.device(device))) as server:
        script, facts = inspect_script(server, path, arguments, max_steps)
        pilot = Pilot(server, script, directory / "pilot.jsonl", log=log, check=check)
        pilot.record_schedule(goals[0], facts["global_batch"], facts["steps"])
        return _set_trials(pilot.design(goals, facts["global_batch"]), trials)


def _set_trials(spec: StudySpec, trials: int | None) -> StudySpec:
    if trials is None:
        return spec
    if trials < spec.budget.feasible:
        raise UsageError(
            f"--trials must be at least {spec.budget.feasible} for this study, got {trials}."
        )
    return replace(spec, budget=replace(spec.budget, feasible=trials, draws=4 * trials))
