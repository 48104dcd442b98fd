"""``shoal reproduce NAME``: test a paper's claims at small scale."""

from __future__ import annotations

import inspect
import json
import sys
import textwrap
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoal._support.console import echo

if TYPE_CHECKING:
    from shoal.reproduce.result import ReproductionResult

NOT_SHOWN = 3
_VERDICT_COLORS = {"shown": "green", "not shown": "red", "not run": "dim"}


_TYPES: dict[str | None, Any] = {
    None: bool,
    "DIR": Path | None,
    "N": int | None,
    "ID": list[str] | None,
}
"""A flag's type by its metavar."""
_DEFINITIONS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))

reproduce = typer.Typer(
    name="reproduce",
    help="Test a paper's claims at small scale and report a verdict for each.",
    no_args_is_help=True,
)


def _add_command(name: str, entry: dict[str, Any]) -> None:
    """Add a subcommand of ``reproduce.toml``. Typer reads its flags from the signature built here."""

    def command(**values: Any) -> None:
        _run(name, **{key: value for key, value in values.items() if value is not None})

    parameters: list[inspect.Parameter] = []
    for flag, option in _DEFINITIONS["flags"].items():
        if flag in ("--out", "--json", "--strict", *entry["flags"]):
            metavar = option.get("metavar")
            text = entry.get("help", {}).get(flag) or option["help"]
            default = None if metavar else False
            parameter = inspect.Parameter(
                option["parameter"],
                inspect.Parameter.KEYWORD_ONLY,
                default=Path("reproduce-out", name) if flag == "--out" else default,
                annotation=Annotated[
                    _TYPES[metavar], typer.Option(flag, metavar=metavar, help=text)
                ],
            )
            parameters.append(parameter)
    command.__signature__ = inspect.Signature(parameters)  # pyright: ignore[reportFunctionMemberAccess]
    reproduce.command(name, help=entry["summary"])(command)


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


for _name, _entry in _DEFINITIONS["commands"].items():
    _add_command(_name, _entry)


def register(app: typer.Typer) -> None:
    """Add the command to ``app``."""
    app.add_typer(reproduce)
