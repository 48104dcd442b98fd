"""``shoal doctor [RUN]``: diagnose this machine and a run."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal._support.console import echo

if TYPE_CHECKING:
    from collections.abc import Sequence

    from shoal.check.doctor.diagnose import Check, Outlook

TRAP_EXIT = 2
_LABELS = {"ok": ("ok", None), "warn": ("warn", "yellow"), "trap": ("TRAP", "red")}


def doctor(
    run: Annotated[
        Path | None, typer.Argument(metavar="[RUN]", help="A run directory or a name under runs/.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON document.")] = False,
) -> None:
    """Check this machine and a run for problems. Exits with 2 if a check fails (TRAP).

    Covers versions, threads, ports, batch sizes and BatchNorm, and shows the learning rate with one
    worker more or fewer.
    """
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
        raise typer.Exit(TRAP_EXIT)


def _print_checks(checks: Sequence[Check]) -> None:
    width = max(len(check.name) for check in checks)
    for check in checks:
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
