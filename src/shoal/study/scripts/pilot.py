"""Resume the study of a script, or design one: find its length, batch sizes and learning rates."""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from shoal._support.foreign_files import has_signature
from shoal._support.journal import Journal, read
from shoal._support.masking import mask_secrets, share_secrets
from shoal._support.warning_log import WARNING_PREFIX
from shoal.distributed.control.metric_names import name_metric
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.scaling.recorded import RecordedSchedule
from shoal.study.analysis.results import StudyAnalysis
from shoal.study.directory import StudyDirectory
from shoal.study.grid import Grid
from shoal.study.rate_search import Score, tune
from shoal.study.scripts.engine import ScriptTrial, start_server
from shoal.study.scripts.process import TrialRequest, TrialServer
from shoal.study.scripts.whole_runs import JOURNAL_SIGNATURE, WholeRuns
from shoal.study.spec import StudySpec
from shoal.study.spec_file import open_study
from shoal.study.studied_script import ScriptCommand, StudiedScript, fingerprint_files
from shoal.study.trials.curve_spec import SCRIPT, CurveSpec
from shoal.study.trials.records import Budget, Goal
from shoal.study.trials.space import Log, Space

GRID = Grid(ratio=1.1)
TRIALS = 4
_LENGTH_FACTOR = 4  # A quarter of the script's batch then trains as many samples as the script.
_RANGE = 2.5
_FEWEST_STEPS = 10
_FEWEST_VALUES = 5
_MAX_DOUBLINGS = 10
_MOST_LENGTHS = 3
# A schedule spans this many times the steps to the goal, because half of the seeds need more.
_LENGTH_MARGIN = 1.5


def list_goals(text: str) -> list[Goal]:
    """Parse a script's goal. A metric without a split is a validation metric, or else a logged one."""
    sign = ">" if ">" in text else "<"
    key, _, number = text.partition(sign)
    try:
        value = float(number)
    except ValueError:
        raise UsageError(
            f"Cannot parse the goal {text!r}. Write METRIC<VALUE or METRIC>VALUE."
        ) from None
    names = dict.fromkeys([name_metric(key.strip(), "val"), name_metric(key.strip())])
    return [Goal(metric=name, value=value, larger_is_better=sign == ">") for name in names]


def inspect_script(
    server: TrialServer,
    command: ScriptCommand,
    max_steps: int | None,
    global_batch: int | None = None,
) -> tuple[StudiedScript, Mapping[str, Any]]:
    """Run a script's first step on one worker, and return its description and that step's facts."""
    path = command.path
    fingerprint_files([command.find_file()])
    request = TrialRequest(
        command=command,
        start_seed=0,
        overrides=RunOverrides(global_batch=global_batch, is_trial=True),
    )
    with closing(server.start(request)) as process:
        process.advance(1)
    if not (facts := process.facts):
        raise UsageError(f"The loss of {path} is not finite in its first step. Correct the script.")
    if not (max_steps or facts["steps"]):
        raise UsageError(f"The length of {path} is not known in advance. Pass --max-steps.")
    script = StudiedScript(
        directory=command.directory,
        path=path,
        arguments=command.arguments,
        is_module=command.is_module,
        adapt=command.adapt,
        files=tuple(facts["files"]),
        rate_arguments=facts.get("rate_arguments"),
        max_steps=max_steps or _LENGTH_FACTOR * facts["steps"],
        **{key: facts[key] for key in ("samples", "local_batch", "micro_batch", "gradient_bytes")},
    )
    return script, facts


class Pilot:
    """Trains single trials, and keeps their results in ``journal`` for a resume.

    Args:
        log: Receives a line for each trial.
        check: Called between evaluations. It may raise to interrupt the pilot.
    """

    def __init__(
        self,
        server: TrialServer,
        script: StudiedScript,
        journal: Path,
        log: Callable[[str], object],
        check: Callable[[], object],
    ) -> None:
        self.server = server
        self.script = script
        self.journal = journal
        self.log = log
        self.check = check

        self._fingerprint = self.script.fingerprint()
        # The steps of the script's own run, if its rates change in the course of it.
        self._own_steps: int | None = None
        rows = read(journal) if journal.exists() else []
        self._results = {row["key"]: row for row in rows}

    def take_schedule(self, schedule: Mapping[str, Any], steps: int) -> None:
        """Give trials this whole ``RecordedSchedule``, which spans ``steps`` at the script's own batch."""
        self.script = replace(self.script, schedule=json.dumps(schedule))
        if not RecordedSchedule.from_dict(schedule).is_constant:
            self._own_steps = steps

    def record_schedule(self, goal: Goal, global_batch: int, steps: int | None) -> None:
        """Train the script once for its own ``steps``, so that trials can have its whole schedule."""
        script = self.script
        limit = None if steps and steps <= script.max_steps else script.max_steps
        journal = self.journal.with_name("own_run.jsonl")
        runs = WholeRuns(self.server, script, journal, goal.metric, lambda *_: self.check())
        self.log(f"Pilot: training {script.path} as it is, to record its learning rates")
        try:
            own = runs.train_own(global_batch, limit or steps or 0, limit=limit)
        except UsageError as error:
            self.log(
                f"{WARNING_PREFIX}{str(error).splitlines()[-1]} Until then, the script's own schedule "
                f"spans {script.max_steps:,} steps in every trial."
            )
            return
        assert own.schedule is not None
        self.take_schedule(own.schedule, own.steps)

    def design(self, goals: Sequence[Goal], global_batch: int) -> StudySpec:
        """Tune the learning rate at batch sizes a factor of 4 apart, until they span the curve.

        Raises:
            UsageError: The script does not report the goal's metric, or does not reach the goal.
        """
        script = self.script
        goal, steps = self._choose_goal(goals, global_batch)
        tuned = {global_batch: self._tune(goal, global_batch, 1.0, steps, steps)}
        if tuned[global_batch][0] == math.inf:  # Only the script's own length reached the goal.
            tuned[global_batch] = (steps, 1.0)
        batch = global_batch
        while 4 * batch <= (script.samples or math.inf) and tuned[batch][0] >= _FEWEST_STEPS:
            steps, factor = tuned[batch]
            batch *= 4
            tuned[batch] = self._tune(goal, batch, 2 * factor, steps / 2, 2 * steps)
            if tuned[batch][0] > 0.55 * steps:
                break
        batch = global_batch
        while batch > 1 and batch > _fit_critical_batch(tuned) / 6 and tuned[batch][0] < math.inf:
            steps, factor = tuned[batch]
            batch = max(batch // 4, 1)
            tuned[batch] = self._tune(goal, batch, factor / 2, 2.5 * steps, 6 * steps)
        tuned = {batch: best for batch, best in sorted(tuned.items()) if best[0] < math.inf}
        if self._own_steps:
            lengths = ((b, math.ceil(_LENGTH_MARGIN * steps)) for b, (steps, _) in tuned.items())
            script = replace(script, lengths=tuple(lengths))
        return _build_spec(script, goal, tuned)

    def _choose_goal(self, goals: Sequence[Goal], batch: int) -> tuple[Goal, int]:
        """Train the script as it is, and return the goal that it reports and its steps to it."""
        script = self.script
        limit = script.max_steps // 2
        goal = goals[0]
        length = self._own_steps
        result = self._train(goal, batch, 1.0, max(length or 0, limit), length)
        if not result["values"] and goals[-1].metric in result["reported"]:
            goal = goals[-1]
            result = self._train(goal, batch, 1.0, max(length or 0, limit), length)
        if result["values"] and result["steps"] is None and length and length < limit:
            result = self._train(goal, batch, 1.0, limit, limit)
        if not result["values"]:
            remedy = "call fleet.evaluate or fleet.log inside the training loop"
            if script.adapt:
                remedy = "turn on the trainer's evaluation"
            raise UsageError(
                f"{script.path} did not report {goal.metric} in {result['end']:,} steps. It reported "
                f"{', '.join(result['reported']) or 'no metric'}. Use one of those in --goal, or {remedy}."
            )
        if result["steps"] is None:
            best = (max if goal.larger_is_better else min)(result["values"])
            raise UsageError(
                f"{script.path} did not get {goal.describe()} in {result['end']:,} steps. Its best was "
                f"{best:.4g}. Choose an easier goal, or pass --max-steps {2 * script.max_steps}."
            )
        if result["steps"] < _FEWEST_STEPS:
            raise UsageError(
                f"{script.path} gets {goal.describe()} in {result['steps']} steps, which is too few to "
                "compare batch sizes. Choose a harder goal."
            )
        if len(result["values"]) < (2 if result["can_evaluate"] else _FEWEST_VALUES):
            raise UsageError(
                f"{script.path} reported {goal.metric} only {len(result['values'])} times until it met "
                f"the goal, at step {result['steps']:,}. Report it more often, or choose a harder goal."
            )
        return goal, result["steps"]

    def _tune(
        self, goal: Goal, batch: int, factor: float, guess: float, limit: float
    ) -> tuple[float, float]:
        """Return the fewest steps and their factor, with a schedule whose length fits those steps."""
        if not self._own_steps:
            return self._tune_rate(goal, batch, factor, limit, None)
        found = (math.inf, factor)
        for _ in range(_MOST_LENGTHS):
            length = min(math.ceil(_LENGTH_MARGIN * guess), self.script.max_steps)
            best = self._tune_rate(goal, batch, found[1], _LENGTH_MARGIN * length, length)
            found = best if best[0] < math.inf else found
            if 0.75 * guess <= best[0] <= 1.25 * guess:
                break
            guess = best[0] if best[0] < math.inf else 2 * guess
        return found

    def _tune_rate(
        self, goal: Goal, batch: int, factor: float, limit: float, length: int | None
    ) -> tuple[float, float]:
        """A trial ends once it cannot beat the best."""
        fewest = math.inf

        def count_steps(pairs: Sequence[tuple[int, float]]) -> list[Score]:
            nonlocal fewest
            scores: list[Score] = []
            for _, rate in pairs:
                end = int(min(fewest - 1, limit, self.script.max_steps))
                steps = self._train(goal, batch, rate, end, length)["steps"] or math.inf
                scores.append((steps, 0.0))
                fewest = min(fewest, steps)
            return scores

        best = tune([batch], [factor, 2 * factor], count_steps, extensions=_MAX_DOUBLINGS).best
        return fewest, best[batch]

    def _train(
        self, goal: Goal, batch: int, factor: float, limit: int, length: int | None
    ) -> dict[str, Any]:
        script = replace(self.script, lengths=((batch, length),) if length else ())
        key = repr((self._fingerprint, mask_secrets(script.to_parameters()), goal, batch, factor))
        key = hashlib.sha256(key.encode()).hexdigest()[:16]
        known: Any = self._results.get(key)
        if known is not None and (known["steps"] or known["limit"] >= limit):
            return known if (known["steps"] or 0) <= limit else known | {"steps": None}
        trial = ScriptTrial(self.server, script, goal, global_batch=batch, lr_factor=factor, seed=0)
        with closing(trial):
            steps = trial.train_to_goal(GRID.points(limit), self.check)
        result = self._results[key] = {
            "key": key,
            "global_batch": batch,
            "steps": steps,
            "limit": limit,
            "end": trial.step,
            "values": [value for _, value in trial.values if math.isfinite(value)],
            "reported": sorted(trial.reported),
            "can_evaluate": trial.can_evaluate,
        }
        self.journal.parent.mkdir(parents=True, exist_ok=True)
        with closing(Journal(self.journal)) as journal:
            journal.append(result)
        outcome = f"{steps:,} steps" if steps else f"not reached in {trial.step:,} steps"
        span = f", schedule of {length:,} steps" if length else ""
        self.log(f"Pilot: global batch {batch}{span}, lr factor {factor:g}: {outcome}")
        if trial.is_ambiguous and factor == 1:
            self.log(
                f"{WARNING_PREFIX}More than one fleet.evaluate reports {goal.metric} at one step, and the "
                "study takes the last. To choose another, give the calls different names with name=."
            )
        return result


def _fit_critical_batch(tuned: dict[int, tuple[float, float]]) -> float:
    """Fit S = S_min + E_min / B with relative errors, within a margin of the batch sizes."""
    points = {batch: steps for batch, (steps, _) in tuned.items() if steps < math.inf}
    rows = np.array([[1 / steps, 1 / (batch * steps)] for batch, steps in points.items()])
    s_min, e_min = np.linalg.lstsq(rows, np.ones(len(rows)))[0]
    return float(np.clip(e_min / max(s_min, 1e-9), min(points) / 2, max(points)))


def _build_spec(
    script: StudiedScript, goal: Goal, tuned: dict[int, tuple[float, float]]
) -> StudySpec:
    """Cover an eighth to twice the pilot's critical batch, with ranges around its best factors."""
    critical = _fit_critical_batch(tuned)
    known = sorted(tuned)
    factors = np.log([tuned[batch][1] for batch in known])
    candidates = sorted({max(known[-1] >> shift, 1) for shift in range(known[-1].bit_length())})
    candidates = [batch for batch in candidates if batch >= known[0]]
    low = max((b for b in candidates if b <= critical / 8), default=known[0])
    high = min((b for b in candidates if b >= 2 * critical), default=known[-1])
    spaces = {
        batch: _build_space(math.exp(np.interp(math.log(batch), np.log(known), factors)))
        for batch in candidates
        if low <= batch <= high
    }
    return StudySpec(
        name=script.command.name,
        workload=script.path,
        workload_parameters=script.to_parameters(),
        base=script.directory,
        curves={SCRIPT: CurveSpec(optimizer=SCRIPT, space=_build_space(1.0), spaces=spaces)},
        global_batches=tuple(spaces),
        goals=(goal,),
        budget=Budget(feasible=TRIALS, draws=4 * TRIALS, steps=script.max_steps, kappa=1.0),
        repeats=1,
        grid=GRID,
    )


def _build_space(factor: float) -> Space:
    return Space(
        {"lr": Log(min=float(f"{factor / _RANGE:.3g}"), max=float(f"{factor * _RANGE:.3g}"))}
    )


def extend_batches(spec: StudySpec, analysis: StudyAnalysis) -> StudySpec | None:
    """Add a batch size on the side where the critical batch is not resolved, if there is room."""
    assert spec.script is not None
    fit = analysis.main.fits.get(SCRIPT)
    if fit is not None and fit.is_usable:
        return None
    smallest, largest = spec.global_batches[0], spec.global_batches[-1]
    reached = {s.key.global_batch for s in analysis.main.summaries if s.steps}
    is_larger = fit.batches[-1] <= fit.b_crit.value if fit else smallest == 1
    edge, batch = (largest, 2 * largest) if is_larger else (smallest, smallest // 2)
    if edge not in reached or not 1 <= batch <= (spec.script.samples or math.inf):
        return None
    curve = spec.curves[SCRIPT]
    scale = curve.space_at(edge)["lr"]
    space = _build_space(math.sqrt(scale.min * scale.max * min(batch / edge, 1)))
    return replace(
        spec,
        global_batches=tuple(sorted([*spec.global_batches, batch])),
        curves={SCRIPT: replace(curve, spaces={**curve.spaces, batch: space})},
    )


CONFIRM_SEEDS = 5


def prepare_study(
    command: ScriptCommand,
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
    share_secrets(command.arguments)
    if (directory / "study.json").exists():
        _, spec = open_study(directory)
        script = spec.script
        if (
            script is None
            or not script.command.has_program_of(command)
            or not script.command.has_arguments_of(command)
            or spec.goals[0] not in goals
            or max_steps not in (None, script.max_steps)
        ):
            raise UsageError(
                f"{directory} holds the study of another command or goal. Resume that with `shoal study "
                f"run {directory}`, or choose another directory with --out."
            )
        return _set_trials(spec, trials)
    journals = ("pilot.jsonl", "own_run.jsonl")  # An interrupted pilot has left them.
    foreign = [name for name in journals if not has_signature(directory / name, JOURNAL_SIGNATURE)]
    StudyDirectory(directory).check_unused(foreign)
    with closing(start_server(torch.device(device))) as server:
        script, facts = inspect_script(server, command, max_steps)
        pilot = Pilot(server, script, directory / "pilot.jsonl", log=log, check=check)
        if script.rate_arguments is not None:
            pilot.take_schedule(facts["planned_schedule"], min(facts["steps"], script.max_steps))
        else:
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
