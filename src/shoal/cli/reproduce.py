"""``shoal reproduce NAME``: test a paper's claims at small scale."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal._support.console import echo

if TYPE_CHECKING:
    from rich.console import Console

    from shoal.reproduce.harness import Paper, ReproductionOptions
    from shoal.reproduce.result import ReproductionResult, ResultTable

NOT_SHOWN = 3

OutOption = Annotated[Path, typer.Option("--out", metavar="DIR", help="Where results are written.")]
JsonOption = Annotated[
    bool, typer.Option("--json", help="Print one JSON document; logs go to stderr.")
]
StrictOption = Annotated[
    bool, typer.Option("--strict", help="Exit 3 if a claim that was run is not shown.")
]

ProcessesOption = Annotated[
    int | None,
    typer.Option(
        "--processes", metavar="N", help="Number of parallel runs. Default: one per core."
    ),
]
OnlyOption = Annotated[
    list[str] | None,
    typer.Option("--only", metavar="ID", help="Run only this claim's experiment. Repeatable."),
]

reproduce = typer.Typer(
    name="reproduce",
    help="Test a paper's claims at small scale and report a verdict for each.",
    no_args_is_help=True,
)


@reproduce.callback()
def _reproduce() -> None:
    """Test a paper's claims at small scale and report a verdict for each."""


@reproduce.command("dynamic")
def dynamic(
    quick: Annotated[
        bool, typer.Option("--quick", help="Run the noisy quadratic and a 4-seed smoke test.")
    ] = False,
    long: Annotated[
        bool,
        typer.Option("--long", help="Add the Fashion-MNIST runs (resumable)."),
    ] = False,
    out: OutOption = Path("reproduce-out/dynamic"),
    as_json: JsonOption = False,
    strict: StrictOption = False,
    seed_base: Annotated[
        int | None,
        typer.Option("--seed-base", metavar="N", help="Use seeds N, N+1, ... for the digits runs."),
    ] = None,
    long_cells: Annotated[
        int | None,
        typer.Option("--long-cells", metavar="N", help="With --long, stop after N new runs."),
    ] = None,
    processes: ProcessesOption = None,
) -> None:
    """Dynamic Mini-batch SGD (Lin et al. 2019): ramp the learning rate when workers join."""
    from shoal.reproduce.dynamic.run import PAPER
    from shoal.reproduce.harness import ReproductionOptions

    options = ReproductionOptions(
        directory=out,
        is_quick=quick,
        is_long=long,
        seed_base=seed_base,
        long_limit=long_cells,
        processes=processes,
    )
    _run(PAPER, options, as_json=as_json, strict=strict)


@reproduce.command("batch-size")
def data_parallelism(
    quick: Annotated[
        bool, typer.Option("--quick", help="Run the noisy quadratic and a small digits study.")
    ] = False,
    long: Annotated[
        bool,
        typer.Option("--long", help="Add the Fashion-MNIST studies (hours, resumable)."),
    ] = False,
    out: OutOption = Path("reproduce-out/batch-size"),
    as_json: JsonOption = False,
    strict: StrictOption = False,
    long_searches: Annotated[
        int | None,
        typer.Option(
            "--long-searches", metavar="N", help="With --long, stop after N new searches."
        ),
    ] = None,
) -> None:
    """Measuring the Effects of Data Parallelism (Shallue et al. 2019): steps against batch size."""
    from shoal.reproduce.batch_size.run import PAPER
    from shoal.reproduce.harness import ReproductionOptions

    options = ReproductionOptions(
        directory=out, is_quick=quick, is_long=long, long_limit=long_searches
    )
    _run(PAPER, options, as_json=as_json, strict=strict)


@reproduce.command("leader")
def leader(
    quick: Annotated[bool, typer.Option("--quick", help="Run only E1-E6 and E12-E14.")] = False,
    long: Annotated[
        bool,
        typer.Option("--long", help="Add the Fashion-MNIST runs (resumable)."),
    ] = False,
    out: OutOption = Path("reproduce-out/leader"),
    as_json: JsonOption = False,
    strict: StrictOption = False,
    long_cells: Annotated[
        int | None,
        typer.Option("--long-cells", metavar="N", help="With --long, stop after N new runs."),
    ] = None,
    processes: ProcessesOption = None,
    only: OnlyOption = None,
) -> None:
    """Leader SGD (Teng et al. 2019): pull workers toward the one with the lowest loss."""
    from shoal.reproduce.harness import ReproductionOptions
    from shoal.reproduce.leader.run import PAPER

    options = ReproductionOptions(
        directory=out,
        is_quick=quick,
        is_long=long,
        long_limit=long_cells,
        processes=processes,
        only=tuple(only or ()),
    )
    _run(PAPER, options, as_json=as_json, strict=strict)


@reproduce.command("models")
def models(
    out: OutOption = Path("reproduce-out/models"),
    as_json: JsonOption = False,
    strict: StrictOption = False,
    processes: ProcessesOption = None,
    only: OnlyOption = None,
) -> None:
    """Claims of all three papers on narrow versions of their architectures (resumable)."""
    from shoal.reproduce.harness import ReproductionOptions
    from shoal.reproduce.models.run import PAPER

    options = ReproductionOptions(directory=out, processes=processes, only=tuple(only or ()))
    _run(PAPER, options, as_json=as_json, strict=strict)


@reproduce.command("cifar10")
def cifar10(
    data: Annotated[
        Path | None,
        typer.Option(
            "--data", metavar="DIR", help="CIFAR-10. Without it, only stored runs are judged."
        ),
    ] = None,
    out: OutOption = Path("reproduce-out/cifar10"),
    as_json: JsonOption = False,
    strict: StrictOption = False,
    only: OnlyOption = None,
) -> None:
    """Claims of all three papers on CIFAR-10 at full width (many CPU-hours, resumable)."""
    from shoal.reproduce.cifar10.run import build_paper
    from shoal.reproduce.harness import ReproductionOptions

    options = ReproductionOptions(directory=out, processes=1, only=tuple(only or ()))
    _run(build_paper(data), options, as_json=as_json, strict=strict)


@reproduce.command("loop")
def loop(
    out: OutOption = Path("reproduce-out/loop"),
    as_json: JsonOption = False,
    strict: StrictOption = False,
    seed_base: Annotated[
        int | None, typer.Option("--seed-base", metavar="N", help="Use seeds N, N+1, ...")
    ] = None,
    processes: ProcessesOption = None,
) -> None:
    """Measure, advise, train: test the advised batch policy and the predicted time (resumable)."""
    from shoal.reproduce.harness import ReproductionOptions
    from shoal.reproduce.loop.criteria import LoopDesign
    from shoal.reproduce.loop.run import build_paper

    design = LoopDesign() if seed_base is None else LoopDesign(seed_base=seed_base)
    options = ReproductionOptions(directory=out, seed_base=seed_base, processes=processes)
    _run(build_paper(design), options, as_json=as_json, strict=strict)


def _run(paper: Paper, options: ReproductionOptions, *, as_json: bool, strict: bool) -> None:
    from shoal.errors import ShoalError
    from shoal.launcher.rundir import check_writable
    from shoal.reproduce.harness import run_paper

    try:
        check_writable(options.directory, "--out")  # fail before hours of training
        result = run_paper(paper, options, sys.stderr)
    except (ShoalError, OSError) as error:
        echo(f"shoal reproduce {paper.name}: {error}", err=True)
        raise typer.Exit(error.exit_code if isinstance(error, ShoalError) else 1) from None
    if as_json:
        echo(json.dumps(result.to_dict(), allow_nan=False, ensure_ascii=False))
    else:
        _show(result, options.directory)
    if strict and not result.all_tested_shown:
        raise typer.Exit(NOT_SHOWN)


def _show(result: ReproductionResult, directory: Path) -> None:
    from rich.console import Console

    console = Console()
    for table in result.tables:
        _print_table(console, table)
    for head, texts in (
        ("Caveats", result.caveats),
        ("Choices not taken from the paper", result.choices),
    ):
        console.print(f"[bold]{head}[/bold]")
        for text in texts:
            console.print(f"- {text}", markup=False, highlight=False)
        console.print()
    _print_claims(console, result)
    console.print(f"report: {directory / 'report.html'}", markup=False, soft_wrap=True)


def _print_table(console: Console, table: ResultTable) -> None:
    from rich.table import Table

    from shoal.reproduce.result import format_value

    grid = Table(title=table.title, title_justify="left", caption=table.note or None)
    for column, head in enumerate(table.columns):
        numeric = all(isinstance(row[column], int | float | None) for row in table.rows)
        grid.add_column(
            head, justify="right" if numeric else "left", no_wrap=column > 0 and not numeric
        )
    for row in table.rows:
        grid.add_row(*(format_value(cell) for cell in row))
    console.print(grid)
    console.print()


def _print_claims(console: Console, result: ReproductionResult) -> None:
    from rich.table import Table

    from shoal.reproduce.result import ClaimVerdict, format_value

    colors = {
        ClaimVerdict.SHOWN: "green",
        ClaimVerdict.NOT_SHOWN: "red",
        ClaimVerdict.NOT_RUN: "dim",
    }
    grid = Table(title=result.title, title_justify="left", show_lines=True)
    for head in ("id", "criterion", "measured", "verdict"):
        grid.add_column(head, no_wrap=head in ("id", "verdict"))
    for claim in result.claims:
        measured = format_value(claim.value) or result.not_run.get(claim.id, "")
        verdict = f"[{colors[claim.verdict]}]{claim.verdict}[/]"
        grid.add_row(claim.id, claim.criterion, measured, verdict)
    console.print(grid)


def register(app: typer.Typer) -> None:
    """Add the command to ``app``."""
    app.add_typer(reproduce)
