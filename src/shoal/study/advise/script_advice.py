"""Write the result of ``shoal advise TRAIN.PY``: its table, warnings and command."""

from __future__ import annotations

import itertools
import json
import re
import shlex
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from shoal._support.fs import atomic_write
from shoal.report.tables import Column, Table
from shoal.scaling.recorded import RecordedSchedule
from shoal.study.advise import advice, growing_batch, short_runs
from shoal.study.advise.growing_batch import GrowingOption
from shoal.study.advise.script_options import COOLDOWN_SHARE, OptionTable, ScriptOption
from shoal.study.advise.script_runs import ScriptMeasurement
from shoal.study.advise.trainer_command import TrainerCommand, plan_trainer_command

_LOOP = re.compile(rb"^\s*for .*\.(?:epochs|steps)\(", re.MULTILINE)


def write_advice(measured: ScriptMeasurement, directory: Path) -> tuple[dict[str, Any], str]:
    """Return the advice as JSON and as text. ``directory`` keeps the text and the schedule."""
    table, growing = measured.table, measured.growing
    options = table.list_options()
    chosen = table.choose()
    trainer = _plan_arguments(measured, chosen)
    has_flags = trainer is not None and trainer.are_flags
    command = (
        trainer.command if trainer and has_flags else _write_command(measured, chosen, directory)
    )
    answer = write_answer(table, replaces_growth=measured.replaces_growth)
    warnings = _list_warnings(measured, chosen, has_flags=has_flags)
    notes = _list_notes(measured, chosen)
    if trainer and not has_flags:
        notes.insert(0, trainer.describe())
    document = {
        "headline": " ".join(" ".join(answer).split()),
        "workers": chosen.workers,
        "local_batch": table.local_batch,
        "metric": measured.metric,
        "larger_is_better": measured.is_larger_better,
        "final_loss": measured.final_loss,
        "trainings": measured.trainings,
        "total_trainings": measured.total_trainings,
        "announced_trainings": measured.announced_trainings,
        "estimate": table.estimate.to_dict(),
        "script": _to_dict(table.quote_script()),
        "options": [_to_dict(option) for option in options],
        "growing": None,
        "warnings": warnings,
        "notes": notes,
        "command": command,
        "trainer_arguments": trainer and trainer.arguments,
    }
    if growing:
        growing_command = _write_command(measured, growing, directory)
        document["growing"] = _to_dict(growing) | {"command": growing_command}
        if table.settings.offers_growth:
            options.append(growing)
            notes += [growing_batch.describe(growing, chosen), f"`{growing_command}`"]
    rows = _tabulate(options, chosen)
    text = "\n".join(advice.format_answer(answer, command, warnings, rows, notes))
    atomic_write(directory / "advice.txt", text + "\n")
    return document, text


def _to_dict(option: ScriptOption) -> dict[str, Any]:
    """Also give the quote under the keys that a study's advice has for it."""
    return asdict(option) | {"command_seconds": option.seconds.value, "command_cost": option.cost}


def _get_command_rate(option: ScriptOption) -> float:
    return option.command_lr_factor if isinstance(option, GrowingOption) else option.lr_factor


def _changes_training(measured: ScriptMeasurement, option: ScriptOption) -> bool:
    own = measured.own
    return (option.global_batch, option.max_steps) != (own.global_batch, own.steps)


def _find_schedule(measured: ScriptMeasurement, option: ScriptOption) -> RecordedSchedule:
    """Return the one that the shortened runs had, or that of the script's own run for that."""
    planned = measured.planned_schedule if _changes_training(measured, option) else None
    return RecordedSchedule.from_dict(planned or measured.own.schedule)


def _needs_cooldown(measured: ScriptMeasurement, option: ScriptOption) -> bool:
    return _changes_training(measured, option) and not _find_schedule(measured, option).decays


def _plan_arguments(measured: ScriptMeasurement, option: ScriptOption) -> TrainerCommand | None:
    if (own := measured.script.rate_arguments) is None:
        return None
    rates = {}
    if _changes_training(measured, option):
        rates = own.scale(option.max_steps, option.lr_factor, COOLDOWN_SHARE)
    return plan_trainer_command(measured.script, option.workers, option.global_batch, rates)


def _write_command(measured: ScriptMeasurement, option: ScriptOption, directory: Path) -> str:
    """Return the option's command, and keep its schedule in ``directory``."""
    script = measured.script
    schedule = replace(_find_schedule(measured, option), default_lrs=measured.default_lrs)
    if _needs_cooldown(measured, option):
        schedule = schedule.with_cooldown(COOLDOWN_SHARE)
    words = ["--workers", option.workers, "--global-batch", option.global_batch]
    if isinstance(option, GrowingOption):
        words += ["--batch-growth", growing_batch.format_shares(option)]
    words += ["--max-steps", option.max_steps, "--lr-factor", _get_command_rate(option)]
    words += ["--schedule", _keep_schedule(directory, schedule.to_dict())]
    return shlex.join(["shoal", "run", *map(str, words), *script.command.words])


def _list_notes(measured: ScriptMeasurement, chosen: ScriptOption) -> list[str]:
    script, own, table = measured.script, measured.own, measured.table
    local_batch, step_time, link = table.local_batch, table.step_time, table.settings.link
    seconds = step_time.compute_seconds
    timing = "measured on one worker"
    if local_batch != own.global_batch:
        timing = f"scaled from one worker's step of {own.global_batch}"
    aim = "score" if measured.is_larger_better else "loss"
    judge = f"The loss is {measured.loss_name}"
    if measured.is_larger_better:
        judge = f"The runs are judged by {measured.loss_name}, for which higher is better"
    notes = [
        f"{judge}. The script ends at {measured.final_loss:.4g}, after "
        f"{own.steps:,} steps at global batch {own.global_batch}.",
        f"Times are modeled from {advice.format_number(seconds)} s per step of {local_batch} samples, "
        f"{'as given' if table.settings.step_seconds else timing}, and "
        f"{script.gradient_bytes / 1e6:.3g} MB of gradients over --link {link}. They exclude startup "
        "and evaluation.",
        f"The runs had one seed. The advice cost {measured.total_trainings:.2f} times the "
        "script's samples in all.",
    ]
    if _needs_cooldown(measured, chosen):
        notes.append(
            "The script's rate ends high, which makes its final loss noisy. The command's schedule "
            f"lowers it to 0 over the last {COOLDOWN_SHARE:.0%} of the steps."
        )
    if _changes_training(measured, chosen):
        notes.append(
            f"The command's steps include a margin over the predicted {chosen.steps.value:,.0f}. It "
            f"can still miss the {aim}, so compare its result with {measured.final_loss:.4g}."
        )
    if step_time.communication_seconds(2) > step_time.compute_seconds:
        notes.append(
            f"All-reduce is slow here. `shoal advise RUN --link {link}` compares sync rules."
        )
    if (run := measured.earlier) is not None and len((own.schedule or {})["groups"]) > 1:
        notes.append(f"{run} recorded the first parameter group's rates. The others follow them.")
    if measured.replaces_growth:
        notes.append(
            "The script's batch grows. Its loss is from a run with a constant batch instead."
        )
    if table.settings.offers_growth and measured.is_trainer and measured.growing:
        notes.append(
            "A trainer's batch grows only under `shoal run`, so advice trains no such run."
        )
    if table.settings.offers_growth and not measured.growing:
        notes.append(
            "No growing batch is offered. It needs a stable run, and at least 4 workers with "
            f"--local-batch {script.local_batch}."
        )
    return notes


def _keep_schedule(directory: Path, schedule: dict[str, Any]) -> Path:
    """Return a file with this schedule, and leave those of earlier commands as they are."""
    text = json.dumps(schedule)
    paths = (directory / f"schedule{f'-{n}' * (n > 1)}.json" for n in itertools.count(1))
    path = next(path for path in paths if not path.exists() or path.read_text() == text)
    atomic_write(path, text)
    return path


def write_answer(table: OptionTable, *, replaces_growth: bool = False) -> list[str]:
    """Return a line with the script's time and cost, and one with those of the advised command."""
    script, chosen, settings = table.quote_script(), table.choose(), table.settings
    own, advised = (
        advice.format_quote(option.workers, option.seconds.value, option.cost)
        for option in (script, chosen)
    )
    manner = "as it is"
    if replaces_growth:
        manner = "at a constant batch"
        own = f"{own}, {manner}"
    if chosen != script:
        return [f"Your script:  {own}.", f"This command: {advised}."]
    aim = "in time multiplied by cost"
    if settings.deadline_seconds:
        aim = "in cost within the deadline"
    elif settings.budget:
        aim = "in time within the budget"
    return [f"Your script: {own}.", f"No command beats it {aim}. This one trains it {manner}."]


def _list_warnings(
    measured: ScriptMeasurement, chosen: ScriptOption, *, has_flags: bool
) -> list[str]:
    estimate = measured.table.estimate
    source = measured.script.command.find_file().read_bytes()
    limited = " and ".join(map(str, estimate.limited_searches))
    ended = " and ".join(
        str(b) for b in estimate.open_searches if b not in estimate.limited_searches
    )
    warnings = {
        measured.table.explain_edge(): measured.table.largest_wins()
        and measured.table.may_afford_more(),
        f"At global batch {limited}, the best learning rate was at the edge of those tried. Raise "
        "--max-trainings to continue the search.": bool(limited),
        f"At global batch {ended}, the best learning rate was at the edge of those tried. Multiply the "
        "script's by the table's lr factor, and run the command again.": bool(ended),
        "An eighth of the steps at a tuned rate already beat the script's loss, so the steps are "
        "uncertain. Tune or shorten the script, and run the command again.": (
            estimate.tuned_share < short_runs.SHORT
        ),
        "The script seems to have several training loops. Only the first was measured, and the "
        "command trains only that.": len(_LOOP.findall(source)) > 1,
        "A training loss is noisy and does not show overfitting. Validate inside the loop, and pass "
        "that loss as --metric.": measured.metric is None,
    }
    texts = [text for text, applies in warnings.items() if applies]
    if 0 < measured.gpus < chosen.workers:
        # The trainer's own arguments are per worker.
        fewer = f"--workers {measured.gpus}" + f" --global-batch {chosen.global_batch}" * has_flags
        texts.append(
            f"Each of the command's {chosen.workers} workers needs its own GPU, and this machine has "
            f"{measured.gpus}. With {fewer} it trains the same batches here, more "
            f"slowly. For advice within this machine, pass --max-workers {measured.gpus}."
        )
    run = estimate.find_near_divergence(chosen.global_batch, chosen.lr_factor, measured.first_loss)
    if run is not None:
        texts.append(
            f"A run at global batch {run.global_batch} diverged at lr factor {run.rate:.3g}, so the "
            f"command's {chosen.lr_factor:g} may diverge with another seed. If it does, halve "
            f"{'--learning_rate' if has_flags else '--lr-factor'} or clip the gradients."
        )
    return texts


def _tabulate(options: Sequence[ScriptOption], chosen: ScriptOption) -> Table[ScriptOption]:
    def format_batch(option: ScriptOption) -> str:
        text = str(option.global_batch)
        if isinstance(option, GrowingOption):
            text = f"{option.global_batch // 2 ** len(option.batch_growth)} to {text}"
        return "*" * option.is_extrapolated + text

    columns: list[Column[ScriptOption]] = [
        Column("workers", lambda option: f"{'> ' * (option == chosen)}{option.workers}", "{:>7}"),
        Column("global batch", format_batch),
        Column("steps", "max_steps", "{:,}"),
        Column("lr factor", _get_command_rate, "{:g}"),
        Column("time", "seconds.value", advice.format_duration),
        Column("worker time", lambda option: 3600 * option.worker_hours, advice.format_duration),
        *([Column("cost", "cost", advice.format_cost)] if chosen.cost else []),
    ]
    legend = advice.format_legend(any(option.is_extrapolated for option in options))
    return Table(options, columns, note=legend, keys=["global batch"])
