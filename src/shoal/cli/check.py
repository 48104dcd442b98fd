"""``shoal check``: test whether a script's result depends on its workers, a join or a resume."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal._support.console import echo
from shoal._support.warning_log import WARNING_PREFIX
from shoal.cli.options import (
    BATCH_SETTINGS,
    AdaptOption,
    BatchPolicyOption,
    ModuleFlag,
    ScalingOption,
    add_batch_policy,
)
from shoal.cli.program import find_program
from shoal.distributed.control.overrides import RunOverrides
from shoal.frameworks.command import RunCommand
from shoal.launcher.config import LaunchConfig

if TYPE_CHECKING:
    from shoal.check.comparison import Difference
    from shoal.check.report import CheckReport

# An unregistered model has one variable for each tensor.
_MAX_LINES_PER_CAUSE = 10


def check(
    train_script: Annotated[
        Path, typer.Argument(metavar="TRAIN.PY", help="A training script or a recipe.")
    ],
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="[ARGS]...", help="Arguments for the script.")
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(
            "--steps",
            min=4,
            metavar="N",
            help="Steps to compare. By default, about two epochs, or 30 under --adapt.",
        ),
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print one JSON document and send progress to stderr.")
    ] = False,
    is_module: ModuleFlag = False,
    replica_size: Annotated[
        int | None,
        typer.Option(
            "--replica-size",
            min=1,
            metavar="K",
            help="Check a model that K workers share. This starts 2 K workers.",
        ),
    ] = None,
    global_batch: Annotated[
        int | None,
        typer.Option(
            "--global-batch",
            metavar="SAMPLES",
            help="Resize at this global batch instead of under the script's batch policy.",
            rich_help_panel=BATCH_SETTINGS,
        ),
    ] = None,
    batch_policy: BatchPolicyOption = None,
    scaling: ScalingOption = None,
    adapt: AdaptOption = None,
) -> None:
    """Run a script's first steps on one worker, on two, through a resume, kills of rank 0 and a join.

    Compares samples, learning rates, losses, state and the files that the script leaves. Then resizes it
    as `shoal run` would with the same options. Exits with 1 on a difference or an error, and with 3 if the
    script's randomness prevents the comparison.

    With `--adapt`, it runs the script under torchrun, and under shoal with two kills and a
    resume. All files must then be equal, apart from times.
    """
    from shoal.check.report import EXIT_CODES
    from shoal.check.script_check import check_script

    overrides = RunOverrides(global_batch=global_batch, scaling=scaling, adapt=adapt)
    overrides = add_batch_policy(overrides, batch_policy)

    def announce(scenario: str) -> None:
        if scenario in ("survey", "torchrun", "undisturbed"):
            echo(
                f"{train_script} will run several times, for a few steps each. Files that it writes are "
                "restored after each run. Uploads and other effects during training are not undone.",
                err=as_json,
            )
        if scenario == "survey":
            scenario = "a first, short run"
        echo(f"  running: {scenario}", err=as_json)

    program = find_program(train_script, arguments, is_module=is_module, adapt=adapt)
    config = LaunchConfig(
        train_script=program.train_script,
        module=program.module,
        runner=program.runner,
        arguments=program.arguments,
        run_dir=Path(),
        start=replica_size or 1,
        replica_size=replica_size or 1,
        is_replica_size_given=replica_size is not None,
        overrides=overrides,
        user_command=RunCommand(program=program.words),
    )
    report = check_script(config, steps=steps, announce=announce)
    echo(json.dumps(dataclasses.asdict(report), indent=2) if as_json else _describe(report))
    raise typer.Exit(EXIT_CODES[report.verdict])


def _describe(report: CheckReport) -> str:
    lines = [
        ("Note: " if hazard.kind in ("note", "caveat") else WARNING_PREFIX) + hazard.text
        for hazard in report.warnings
    ]
    lines += [f"{WARNING_PREFIX}After a resize: {text}" for text in report.resize_warnings]
    if report.differences:
        lines += _describe_differences(report.verdict, report.differences)
        if all(difference.is_beside_weights for difference in report.differences):
            lines.append(f"Nothing else differs in the {report.steps} steps that were compared.")
    elif report.verdict == "inconclusive" and "survey" not in report.scenarios:
        lines.append("INCONCLUSIVE: The runs' files could not be compared.")
    else:
        batch = f" at a global batch of {report.global_batch}" if report.global_batch else ""
        compared = ", ".join(report.compared)
        if report.compared_at_one_size:
            others = f"{', '.join(report.compared_at_one_size)} (only between runs of one size)"
            compared = f"{compared}; {others}" if compared else others
        if report.compared_files:
            files = f"{len(report.compared_files)} file(s) that the script left"
            compared = f"{compared}, and {files}" if compared else files
        lines.append(
            f"{report.verdict.upper()}: {report.steps} steps in {report.epochs} epoch(s){batch} agree "
            f"in every run. Compared: {compared or 'only that training continues'}."
        )
    has_error = any(difference.scenario == "resize" for difference in report.differences)
    if len(report.resizes) > 1 and not has_error:
        lines.append(f"Resized without an error: {' → '.join(map(str, report.resizes))} workers.")
    lines += [f"Not checked: {text}." for text in report.not_checked]
    lines += [f"Logs: {report.logs}"] if report.logs else []
    return "\n".join(lines)


def _describe_differences(verdict: str, differences: Sequence[Difference]) -> Iterator[str]:
    """Yield a line for each difference, and each cause once, after all that have it."""
    by_cause: dict[str, list[Difference]] = {}
    for difference in differences:
        by_cause.setdefault(difference.cause, []).append(difference)
    for cause, group in by_cause.items():
        for each in group[:_MAX_LINES_PER_CAUSE]:
            yield f"{verdict.upper()} ({each.scenario}, step {each.step}): {each.detail}"
        if (more := len(group) - _MAX_LINES_PER_CAUSE) > 0:
            yield f"And {more} more, which --json lists."
        if cause:
            yield f"Likely cause: {cause}"


def register(app: typer.Typer) -> None:
    # Options after the script's name belong to the script.
    app.command("check", context_settings={"allow_interspersed_args": False})(check)
