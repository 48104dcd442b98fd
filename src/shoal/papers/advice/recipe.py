"""Apply advice to ``shoal run``: as a recipe, as options for one, or as a script's overrides."""

from __future__ import annotations

import logging
import math
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path
from typing import Any

from shoal._support.masking import mask_secrets
from shoal._support.user_code import relocate_reference
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.fleet.step.batch_policy import Advised, Split, find_imposed_policy
from shoal.papers.recipes.config import Recipe, parse_command
from shoal.papers.recipes.training import open_workload
from shoal.scaling.measured import TrainingAdvice, interpolate_lr
from shoal.scaling.schedules import convert_lengths
from shoal.study.advise.advice import Advice, WorkerOption
from shoal.study.advise.short_runs import round_rate
from shoal.study.advise.steps import StepsPredictor
from shoal.study.advise.trainer_command import TrainerCommand, plan_trainer_command
from shoal.study.spec import StudySpec
from shoal.study.spec_file import format_toml, format_toml_value
from shoal.study.studied_script import ScriptCommand, StudiedScript
from shoal.study.trials.curve_spec import CurveSpec
from shoal.study.trials.records import TABLE_GOAL
from shoal.study.workloads.load import REGISTRY

_EVALUATIONS = 10
# The prediction is a median, so half of the seeds need more steps however narrow its interval is.
SEED_MARGIN = 1.5
_LEAST_MARGIN = 1.2

_log = logging.getLogger(__name__)


def has_loadable_workload(spec: StudySpec) -> bool:
    """Return False for the study of a ``Workload`` object, which is stored only by name."""
    return ":" in str(spec.workload) or spec.workload in REGISTRY


def check_recipe(spec: StudySpec, reference: str, arguments: Sequence[str] = ()) -> int:
    """Return a recipe's local batch, or raise ``UsageError`` if the study is of another workload."""
    if spec.script is not None:
        raise UsageError(
            f"The study is of the script {spec.script.path}. Run a study of {reference}."
        )
    recipe = parse_command(reference, arguments)
    with open_workload(recipe) as workload:
        if spec.matches_workload(workload):
            return recipe.settings["local_batch"]
        if not has_loadable_workload(spec):
            raise UsageError(
                f"The study is of another workload: {spec.workload!r}, whose model, data or source "
                f"code differs from those of {reference}. Run a study of this one."
            )
        facts = [
            [*repr(w.build(0)).splitlines(), f"{w.samples('train')} training samples", w.name]
            for w in (spec.resolved, workload)
        ]
    differences = (
        f"it has {ours.strip()!r} where {reference} has {theirs.strip()!r}"
        for ours, theirs in zip_longest(*facts, fillvalue="")
        if ours != theirs
    )
    difference = next(differences, "the data or the source code differs")
    raise UsageError(f"The study is of another workload: {difference}. Run a study of this one.")


def build_training_advice(
    spec: StudySpec | None, predictor: StepsPredictor, advice: Advice
) -> TrainingAdvice | None:
    """Collect what a run needs, or return None if the results have no learning rates."""
    if predictor.settings is None:
        return None
    settings, parameters = advice.chosen.settings, 0
    if spec is None:
        optimizer = {key: settings[key] for key in ("lr", "momentum") if key in settings}
    else:
        optimizer = _build_optimizer_table(spec.curves[advice.curve], settings)
        if not spec.curves[advice.curve].workload_parameters:
            parameters = sum(p.numel() for p in spec.resolved.build(0).parameters())
    goal = predictor.goal
    min_samples = predictor.fit.s_min * predictor.fit.b_crit
    return TrainingAdvice(
        optimizer=optimizer,
        parameters=parameters,
        local_batch=advice.local_batch,
        workers=advice.workers,
        max_workers=advice.max_workers,
        reason=advice.max_workers_reason,
        global_batches=list(predictor.settings.effective_lr.global_batches),
        effective_lrs=list(predictor.settings.effective_lr.values),
        min_steps=predictor.predict_steps(1) - min_samples,
        min_samples=min_samples,
        goal=""
        if goal == TABLE_GOAL
        else f"{goal.metric}{'<>'[goal.larger_is_better]}{goal.value!r}",
    )


def format_set_options(directory: Path, recipe: Recipe) -> list[str]:
    """Return the ``--set`` options with which a recipe follows the advice in ``directory``."""
    advice = TrainingAdvice.read(directory)
    Advised(advice).check_local_batch(recipe.settings["local_batch"])
    values = {"optimizer": advice.optimizer, **_follow_advice(directory)}
    if "reference_batch" in recipe.settings.get("scaling", {}):
        values["scaling"]["reference_batch"] = 0  # It belonged to the recipe's own lr.
    if "name" in advice.optimizer and not advice.parameters:
        _log.warning(
            "The study also set parameters of the model or loss, which --advice does not apply. "
            "Make the values that `shoal advise` prints your workload's defaults."
        )
    options = [f"--set={key}={format_toml_value(value)}" for key, value in values.items()]
    if "name" not in advice.optimizer:  # Imported results do not describe the whole optimizer.
        return options
    if unused := sorted(recipe.settings["optimizer"].keys() - advice.optimizer.keys()):
        _log.warning(
            "The study's optimizer replaces the recipe's, and has no %s. "
            "Only values given with --set optimizer.KEY=VALUE are kept.",
            ", ".join(unused),
        )
    return ["--set=optimizer={}", *options]


def _follow_advice(directory: Path) -> dict[str, Any]:
    scaling = {"name": "measured", "study": str(directory.resolve())}
    return {"scaling": scaling, "batch_policy": "advised"}


def _build_optimizer_table(curve: CurveSpec, values: Mapping[str, float]) -> dict[str, Any]:
    spec = curve.optimizer_at(values)
    table = {"name": relocate_reference(spec.name, spec.base), **spec.arguments}
    if spec.name == "nesterov":
        del table["nesterov"]  # The name says it.
    if "clip" in values:
        table["clip"] = values["clip"]
    if spec.groups:
        table["groups"] = [group.to_table() for group in spec.groups]
    # TOML cannot hold None, such as the first member of Adafactor's eps.
    for key in [k for k, v in table.items() if isinstance(v, tuple) and None in v]:
        del table[key]
        table |= {k: v for k, v in values.items() if k[:-1] == key}
    return {key: list(v) if isinstance(v, tuple) else v for key, v in table.items()}


def describe_training(
    spec: StudySpec, curve: str, settings: Mapping[str, float], local_batch: int
) -> dict[str, Any]:
    """Return the recipe keys for a curve's workload and optimizer."""
    return {
        "workload": relocate_reference(str(spec.workload), spec.base),
        "workload_parameters": mask_secrets(spec.workload_parameters),
        "local_batch": local_batch,
        "drop_last": True,
        "optimizer": _build_optimizer_table(spec.curves[curve], settings),
    }


def _has_recipe(spec: StudySpec, curve: str) -> bool:
    return isinstance(spec.workload, str) and not spec.curves[curve].workload_parameters


def _build_schedule(
    spec: StudySpec, curve: str, settings: Mapping[str, float], global_batch: int
) -> dict[str, Any]:
    return convert_lengths(
        spec.curves[curve].schedule_at(settings),
        epoch_samples=spec.resolved.samples("train"),
        step_samples=global_batch,
    )


def _choose_margin(interval_factor: float) -> float:
    return round(max(SEED_MARGIN, interval_factor), 2)


def _limit_to_schedule(steps: float, schedule: Mapping[str, Any], global_batch: int) -> int:
    """End a run where its rate has decayed to 0."""
    if "total_samples" in schedule and not schedule.get("floor"):
        steps = min(steps, schedule["total_samples"] / global_batch)
    return math.ceil(steps)


def _count_script_steps(script: StudiedScript, global_batch: int, predicted_steps: float) -> int:
    if script.lengths:  # The run is as long as its schedule.
        least = math.ceil(_LEAST_MARGIN * predicted_steps)
        return max(script.count_schedule_steps(global_batch), least)
    return math.ceil(SEED_MARGIN * predicted_steps)


def plan_command_steps(
    spec: StudySpec | None, script: StudiedScript | None, predictor: StepsPredictor
) -> Callable[[int], int] | None:
    """Return the steps of the printed command by global batch, or None if the user sets them."""
    if script is not None:
        return lambda batch: _count_script_steps(script, batch, predictor.predict_steps(batch))
    if spec is None or not _has_recipe(spec, predictor.curve):
        return None

    def count_steps(batch: int) -> int:
        schedule = _build_schedule(spec, predictor.curve, predictor.predict_settings(batch), batch)
        steps = _choose_margin(predictor.predict_margin(batch)) * predictor.predict_steps(batch)
        return _limit_to_schedule(steps, schedule, batch)

    return count_steps


def format_recipe(spec: StudySpec, advice: Advice, study: Path | None = None) -> str | None:
    """Return a recipe as TOML, or None if a recipe cannot express the study's workload.

    Given the ``study`` directory, the recipe follows its ``advice.json`` when the workers change.
    """
    curve, option = spec.curves[advice.curve], advice.chosen
    if not _has_recipe(spec, advice.curve):
        return None
    settings = option.settings
    schedule = _build_schedule(spec, advice.curve, settings, option.global_batch)
    margin = _choose_margin(option.steps.high / option.steps.value)
    # A decay was tuned for one batch size, so its length does not carry over to others.
    is_elastic = study is not None and curve.schedule == "constant"
    # An elastic run may shrink to one worker, which then trains the samples of the fewest.
    fewest = advice.options[0]
    needed = fewest.workers * fewest.steps.value if is_elastic else option.steps.value
    recipe = {
        **describe_training(spec, advice.curve, settings, advice.local_batch),
        "max_steps": _limit_to_schedule(margin * needed, schedule, option.global_batch),
        "evaluate_every": math.ceil(option.steps.value / _EVALUATIONS),
        **({"stop_at_predicted": margin} if is_elastic else {}),
        "schedule": schedule,
        **(_follow_advice(study) if study else {}),
    }
    scope = "" if is_elastic else f"For --workers {advice.workers}. "
    return f"# {scope}`shoal advise` overwrites this file.\n{format_toml(recipe)}"


def follow_advice(
    study: Path, spec: StudySpec, command: ScriptCommand, workers: int, given: RunOverrides
) -> RunOverrides:
    """Return the overrides with which a script trains as its study did. Those ``given`` win."""
    script = spec.script
    assert script is not None
    if not script.command.has_program_of(command):
        studied, given_program = (
            " ".join([*each.options, each.path]) for each in (script.command, command)
        )
        raise UsageError(
            f"{study} is a study of {studied}. Run that, or a study of {given_program}."
        )
    if script.fingerprint() != spec.fingerprint or not command.has_arguments_of(script.command):
        _log.warning(
            "The script or its arguments differ from the study's (%s), so the advice may not hold.",
            " ".join(script.command.words),
        )
    policy = find_imposed_policy(given)
    if given.batch_policy is not None and not isinstance(policy, Split):
        raise UsageError(
            f"--batch-policy {given.batch_policy} follows the workers, but the advice's rates are for "
            "one global batch. Omit it, or choose that batch with --global-batch."
        )
    advice = TrainingAdvice.read(study)
    given_batch = policy.samples if isinstance(policy, Split) else given.global_batch
    batch = given_batch or advice.local_batch * min(workers, advice.max_workers)
    if workers > advice.max_workers and not given_batch:
        _log.warning(
            "Only %d of %d workers pay, because %s.", advice.max_workers, workers, advice.reason
        )
    steps = advice.predict_steps(batch)
    factor = interpolate_lr(advice.global_batches, advice.effective_lrs, batch)
    advised = replace(
        script.build_overrides(batch, factor), goal=advice.goal, predicted_steps=round(steps)
    )
    length = _count_script_steps(script, batch, steps)
    if given.max_steps:
        advised = replace(advised, schedule_steps=None)
    elif script.lengths:
        advised = replace(advised, max_steps=length, schedule_steps=None)
    else:
        advised = replace(advised, end_step=length)
    return advised.updated_by(given)


def plan_trainer_arguments(script: StudiedScript, option: WorkerOption) -> TrainerCommand | None:
    """Return the option in a Hugging Face trainer's own arguments, if its trials have set those."""
    if script.rate_arguments is None:
        return None
    rates = script.rate_arguments.scale(option.max_steps, round_rate(option.settings["lr"]))
    return plan_trainer_command(script, option.workers, option.global_batch, rates)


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


def prepare_command(study: Path, spec: StudySpec | None, advice: Advice, notes: list[str]) -> str:
    """Write the recipe if there is one, and return the command that trains."""
    if spec is not None and (text := format_recipe(spec, advice, study)):
        target = study / "advice.toml"
        target.write_text(text, encoding="utf-8")
    else:
        target = Path("train.py")
        values = "".join(f", {name}={value:.4g}" for name, value in advice.chosen.settings.items())
        if values:
            values += f", scaling=shoal.scaling.Measured({str(study)!r}), batch_policy='advised'"
        notes.append(
            f"In your train.py, set local_batch={advice.local_batch}{values}. The time and cost are "
            f"for {advice.chosen.max_steps:,} steps, without a margin."
        )
    return shlex.join(["shoal", "run", "--workers", str(advice.workers), str(target)])
