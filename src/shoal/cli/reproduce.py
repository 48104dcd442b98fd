"""``shoal reproduce NAME``: test a paper's claims at small scale."""

from __future__ import annotations

import inspect
import json
import sys
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from shoal._support.console import echo

if TYPE_CHECKING:
    from shoal.reproduce.result import ReproductionResult

NOT_SHOWN = 3
_VERDICT_COLORS = {"shown": "green", "not shown": "red", "not run": "dim"}


class _Option(NamedTuple):
    """A flag. ``parameter`` is a field of ``ReproductionOptions``, ``as_json`` or ``strict``."""

    parameter: str
    type: Any
    metavar: str | None = None
    help: str = ""


_OPTIONS = {
    "--quick": _Option("is_quick", bool),
    "--long": _Option("is_long", bool, help="Add the Fashion-MNIST runs (resumable)."),
    "--data": _Option(
        "data", Path | None, "DIR", "CIFAR-10. Without it, only stored runs are judged."
    ),
    "--out": _Option("directory", Path, "DIR", "Where results are written."),
    "--json": _Option("as_json", bool, help="Print one JSON document; logs go to stderr."),
    "--strict": _Option("strict", bool, help="Exit 3 if a claim that was run is not shown."),
    "--seed-base": _Option("seed_base", int | None, "N", "Use seeds N, N+1, ..."),
    "--long-cells": _Option("long_limit", int | None, "N", "With --long, stop after N new runs."),
    "--long-searches": _Option(
        "long_limit", int | None, "N", "With --long, stop after N new searches."
    ),
    "--processes": _Option(
        "processes", int | None, "N", "Number of parallel runs. Default: one per core."
    ),
    "--only": _Option(
        "only", list[str] | None, "ID", "Run only this claim's experiment. Repeatable."
    ),
}

# Each subcommand's help, and its flags besides --out, --json and --strict. A flag's value replaces
# its help, unless it is empty.
_COMMANDS: dict[str, tuple[str, dict[str, str]]] = {
    "dynamic": (
        "Dynamic Mini-batch SGD (Lin et al. 2019): ramp the learning rate when workers join.",
        {
            "--quick": "Run the noisy quadratic and a 4-seed smoke test.",
            "--seed-base": "Use seeds N, N+1, ... for the digits runs.",
            **dict.fromkeys(("--long", "--long-cells", "--processes"), ""),
        },
    ),
    "batch-size": (
        "Measuring the Effects of Data Parallelism (Shallue et al. 2019): steps against batch size.",
        {
            "--quick": "Run the noisy quadratic and a small digits study.",
            "--long": "Add the Fashion-MNIST studies (hours, resumable).",
            "--long-searches": "",
        },
    ),
    "leader": (
        "Leader SGD (Teng et al. 2019): pull workers toward the one with the lowest loss.",
        {
            "--quick": "Run only E1-E6 and E12-E14.",
            **dict.fromkeys(("--long", "--long-cells", "--processes", "--only"), ""),
        },
    ),
    "models": (
        "Claims of all three papers on narrow versions of their architectures (resumable).",
        {"--processes": "", "--only": ""},
    ),
    "cifar10": (
        "Claims of all three papers on CIFAR-10 at full width (many CPU-hours, resumable).",
        {"--data": "", "--only": ""},
    ),
    "loop": (
        "Measure, advise, train: test the advised batch policy and the predicted time (resumable).",
        {"--seed-base": "", "--processes": ""},
    ),
}

reproduce = typer.Typer(
    name="reproduce",
    help="Test a paper's claims at small scale and report a verdict for each.",
    no_args_is_help=True,
)


def _add_command(name: str, summary: str, flags: dict[str, str]) -> None:
    """Add a subcommand. Typer reads its flags from the signature that is built here."""

    def command(**values: Any) -> None:
        _run(name, **{key: value for key, value in values.items() if value is not None})

    parameters: list[inspect.Parameter] = []
    for flag, option in _OPTIONS.items():
        if flag in ("--out", "--json", "--strict", *flags):
            info = typer.Option(flag, metavar=option.metavar, help=flags.get(flag) or option.help)
            parameter = inspect.Parameter(
                option.parameter,
                inspect.Parameter.KEYWORD_ONLY,
                default={bool: False, Path: Path("reproduce-out", name)}.get(option.type),
                annotation=Annotated[option.type, info],
            )
            parameters.append(parameter)
    command.__signature__ = inspect.Signature(parameters)  # pyright: ignore[reportFunctionMemberAccess]
    reproduce.command(name, help=summary)(command)


def _run(name: str, *, as_json: bool, strict: bool, **values: Any) -> None:
    from shoal.errors import ShoalError
    from shoal.launcher.rundir import check_writable
    from shoal.reproduce.context import ReproductionOptions
    from shoal.reproduce.harness import run_paper
    from shoal.reproduce.paper import load_paper

    if name == "cifar10":  # Each of its runs takes the whole machine.
        values["processes"] = 1
    options = ReproductionOptions(**values)
    try:
        check_writable(options.directory, "--out")  # fail before hours of training
        result = run_paper(load_paper(name), options, sys.stderr)
    except (ShoalError, OSError) as error:
        echo(f"shoal reproduce {name}: {error}", err=True)
        raise typer.Exit(error.exit_code if isinstance(error, ShoalError) else 1) from None
    if as_json:
        echo(json.dumps(result.to_dict(), allow_nan=False, ensure_ascii=False))
    else:
        _show(result, options.directory)
    if strict and not result.all_tested_shown:
        raise typer.Exit(NOT_SHOWN)


def _show(result: ReproductionResult, directory: Path) -> None:
    from rich.console import Console

    console = Console(markup=False, highlight=False, emoji=False, soft_wrap=True)

    def print_item(text: str, prefix: str) -> None:
        lines = textwrap.fill(text, console.width, initial_indent=prefix, subsequent_indent="  ")
        console.print(lines)

    for table in result.tables:
        console.print("\n".join(table.lines(console.width)), end="\n\n")
    choices = ("Choices not taken from the paper", result.paper.choices)
    for head, texts in (("Caveats", result.all_caveats), choices):
        console.print(head, style="bold")
        for text in texts:
            print_item(text, "- ")
        console.print()
    console.print(result.paper.title, style="bold")
    for claim in result.claims:
        console.print(f"{claim.id}: {claim.verdict}", style=_VERDICT_COLORS[claim.verdict])
        print_item(claim.criterion, "  criterion: ")
        print_item(result.describe_value(claim) or "nothing", "  measured: ")
    console.print(f"report: {directory / 'report.html'}")


for _name, (_summary, _flags) in _COMMANDS.items():
    _add_command(_name, _summary, _flags)


def register(app: typer.Typer) -> None:
    """Add the command to ``app``."""
    app.add_typer(reproduce)
