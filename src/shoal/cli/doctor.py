"""``shoal doctor [RUN]``: diagnose this machine and a run."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import shutil
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal._support.console import echo

if TYPE_CHECKING:
    from collections.abc import Sequence

    from shoal.check.doctor.diagnose import Check, Outlook

FAILED_EXIT = 2
_LABELS = {
    "ok": ("ok", None),
    "skip": ("skip", "yellow"),
    "warn": ("warn", "yellow"),
    "trap": ("FAIL", "red"),
}


def doctor(
    run: Annotated[
        Path | None, typer.Argument(metavar="[RUN]", help="A run directory or a name under runs/.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON document.")] = False,
    gpus: Annotated[
        bool,
        typer.Option(
            "--gpus",
            help="Instead, train on this machine's GPUs through kills, a join and sharding, and "
            "compare with plain PyTorch. Prints a summary for a bug report.",
        ),
    ] = False,
) -> None:
    """Check this machine and a run for problems. Exits with 2 if a check fails.

    Covers versions, threads, ports, batch sizes and BatchNorm, and shows the learning rate with one
    worker more or fewer.
    """
    if gpus:
        return _qualify_gpus(run, as_json=as_json)
    from shoal.check.doctor.diagnose import examine, outlook, read_run, worst
    from shoal.errors import UsageError
    from shoal.report.run import find_run

    run = find_run(run) if run is not None else None
    rates: list[Outlook] = []
    try:
        checks = examine(run)
        config = read_run(run)[0] if run is not None else {}
    except UsageError as error:
        echo(f"shoal doctor: {error}", err=True)
        raise typer.Exit(error.exit_code) from None
    if config:
        with contextlib.suppress(UsageError):  # already reported as a failed check
            rates = outlook(config)
    level = worst(checks)
    if as_json:
        document = {
            "level": level,
            "checks": [dataclasses.asdict(check) for check in checks],
            "learning_rate": [dataclasses.asdict(entry) for entry in rates],
        }
        echo(json.dumps(document))
    else:
        _print_checks(checks)
        _print_rates(rates, config.get("workers"))
    if level == "trap":
        raise typer.Exit(FAILED_EXIT)


def _qualify_gpus(run: Path | None, *, as_json: bool) -> None:
    from shoal.check.doctor.findings import worst
    from shoal.check.doctor.gpus import check_gpus, inspect_gpus, list_scenarios
    from shoal.errors import UsageError

    if run is not None:
        raise UsageError(f"--gpus checks this machine, not a run. Omit {run} or --gpus.")
    directory = Path(tempfile.mkdtemp(prefix="shoal-doctor-"))
    machine = inspect_gpus(directory)
    if not as_json:
        for name, value in machine.facts.items():
            echo(f"{name:<10} {value}")
        echo("")
    checks: list[Check] = []
    width = max(len(scenario.name) for scenario in list_scenarios(machine.gpus))
    for check in check_gpus(machine, directory):
        checks.append(check)
        if not as_json:
            _print_check(check, width)
    level = worst(checks)
    if level != "trap":
        shutil.rmtree(directory, ignore_errors=True)
    logs = str(directory) if level == "trap" else None
    if as_json:
        rows = [dataclasses.asdict(check) for check in checks]
        echo(json.dumps({"level": level, "checks": rows, "machine": machine.facts, "logs": logs}))
    else:
        levels = [check.level for check in checks]
        passed, failed, skipped = map(levels.count, ("ok", "trap", "skip"))
        echo(f"\n{passed} passed, {failed} failed, {skipped} skipped.")
        if logs:
            echo(f"The logs are in {logs}. For a bug report, attach them and paste this output.")
    if level == "trap":
        raise typer.Exit(FAILED_EXIT)


def _print_checks(checks: Sequence[Check]) -> None:
    width = max(len(check.name) for check in checks)
    for check in checks:
        _print_check(check, width)


def _print_check(check: Check, width: int) -> None:
    label, colour = _LABELS[check.level]
    mark = typer.style(f"{label:<4}", fg=colour, bold=check.level == "trap")
    typer.echo(mark, nl=False)
    echo(f"  {check.name:<{width}}  {check.line()}")


def _print_rates(rates: Sequence[Outlook], now: object) -> None:
    if not rates:
        return
    echo("\nworkers  global batch  lr of the next step  lr target  ramp ends at step")
    for entry in rates:
        mark = "  <- now" if entry.workers == now else ""
        end = "-" if entry.ramp_end_step is None else f"{entry.ramp_end_step:,}"
        echo(
            f"{entry.workers:>7}  {entry.global_batch:>12,}  {entry.lr:>19.6g}  "
            f"{entry.lr_target:>9.6g}  {end:>17}{mark}"
        )
