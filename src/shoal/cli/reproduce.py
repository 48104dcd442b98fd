"""``shoal reproduce NAME``: test a paper's claims at small scale."""

from __future__ import annotations

import json
import sys
import textwrap
from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal._support.console import echo
from shoal.cli.options import JsonFlag

if TYPE_CHECKING:
    from shoal.papers.reproduce.context import ReproductionOptions
    from shoal.papers.reproduce.result import ReproductionResult

NOT_SHOWN = 3
_VERDICT_COLORS = {"shown": "green", "not shown": "red"}

OutDirectory = Annotated[
    Path, typer.Option("--out", metavar="DIR", help="Where results are written.")
]
StrictFlag = Annotated[
    bool, typer.Option("--strict", help="Exit 3 if a claim that was run is not shown.")
]
LongCells = Annotated[
    int | None,
    typer.Option("--long-cells", metavar="N", help="With --long, stop after N new runs."),
]
Processes = Annotated[
    int | None,
    typer.Option(
        "--processes", metavar="N", help="Number of parallel runs. Default: one per core."
    ),
]
OnlyClaims = Annotated[
    list[str] | None,
    typer.Option(
        "--only",
        metavar="ID",
        help="Run only this experiment, or this claim's. docs/papers/claims.md lists the ids. Repeatable.",
    ),
]
LongFlag = Annotated[bool, typer.Option("--long", help="Add the Fashion-MNIST runs (resumable).")]

reproduce = typer.Typer(
    name="reproduce",
    help="Test a paper's claims at small scale and report a verdict for each.",
    no_args_is_help=True,
)


@reproduce.command("dynamic")
def dynamic(
    is_quick: Annotated[
        bool, typer.Option("--quick", help="Run the noisy quadratic and a 4-seed smoke test.")
    ] = False,
    is_long: LongFlag = False,
    directory: OutDirectory = Path("reproduce-out/dynamic"),
    as_json: JsonFlag = False,
    strict: StrictFlag = False,
    seed_base: Annotated[
        int | None,
        typer.Option("--seed-base", metavar="N", help="Use seeds N, N+1, ... for the digits runs."),
    ] = None,
    long_limit: LongCells = None,
    processes: Processes = None,
) -> None:
    """Dynamic Mini-batch SGD (Lin et al. 2019): ramp the learning rate when workers join."""
    from shoal.papers.reproduce.context import ReproductionOptions

    options = ReproductionOptions(
        is_quick=is_quick,
        is_long=is_long,
        directory=directory,
        seed_base=seed_base,
        long_limit=long_limit,
        processes=processes,
    )
    _run("dynamic", options, as_json=as_json, strict=strict)


@reproduce.command("batch-size")
def batch_size(
    is_quick: Annotated[
        bool, typer.Option("--quick", help="Run the noisy quadratic and a small digits study.")
    ] = False,
    is_long: Annotated[
        bool, typer.Option("--long", help="Add the comparison of nine workloads (resumable).")
    ] = False,
    directory: OutDirectory = Path("reproduce-out/batch-size"),
    as_json: JsonFlag = False,
    strict: StrictFlag = False,
    long_limit: Annotated[
        int | None,
        typer.Option(
            "--long-searches", metavar="N", help="With --long, stop after N new searches."
        ),
    ] = None,
    processes: Processes = None,
    only: OnlyClaims = None,
) -> None:
    """Measuring the Effects of Data Parallelism (Shallue et al. 2019): steps against batch size."""
    from shoal.papers.reproduce.context import ReproductionOptions

    options = ReproductionOptions(
        is_quick=is_quick,
        is_long=is_long,
        directory=directory,
        long_limit=long_limit,
        processes=processes,
        only=only or (),
    )
    _run("batch-size", options, as_json=as_json, strict=strict)


@reproduce.command("leader")
def leader(
    is_quick: Annotated[
        bool,
        typer.Option(
            "--quick", help="Run only the analytic problems and the checks on simulated workers."
        ),
    ] = False,
    is_long: LongFlag = False,
    directory: OutDirectory = Path("reproduce-out/leader"),
    as_json: JsonFlag = False,
    strict: StrictFlag = False,
    long_limit: LongCells = None,
    processes: Processes = None,
    only: OnlyClaims = None,
) -> None:
    """Leader SGD (Teng et al. 2019): pull workers toward the one with the lowest loss."""
    from shoal.papers.reproduce.context import ReproductionOptions

    options = ReproductionOptions(
        is_quick=is_quick,
        is_long=is_long,
        directory=directory,
        long_limit=long_limit,
        processes=processes,
        only=only or (),
    )
    _run("leader", options, as_json=as_json, strict=strict)


@reproduce.command("models")
def models(
    directory: OutDirectory = Path("reproduce-out/models"),
    as_json: JsonFlag = False,
    strict: StrictFlag = False,
    processes: Processes = None,
    only: OnlyClaims = None,
) -> None:
    """Claims of all three papers on narrow versions of their architectures (resumable)."""
    from shoal.papers.reproduce.context import ReproductionOptions

    options = ReproductionOptions(directory=directory, processes=processes, only=only or ())
    _run("models", options, as_json=as_json, strict=strict)


@reproduce.command("cifar10")
def cifar10(
    data: Annotated[
        Path | None,
        typer.Option(
            "--data", metavar="DIR", help="CIFAR-10. Without it, only stored runs are judged."
        ),
    ] = None,
    directory: OutDirectory = Path("reproduce-out/cifar10"),
    as_json: JsonFlag = False,
    strict: StrictFlag = False,
    only: OnlyClaims = None,
    seeds: Annotated[
        list[int] | None,
        typer.Option(
            "--seed",
            metavar="N",
            help="Train only this seed of the --only experiments. Repeatable.",
        ),
    ] = None,
) -> None:
    """Claims of all three papers in their longest runs, mostly on CIFAR-10 (many CPU-hours, resumable)."""
    from shoal.papers.reproduce.context import ReproductionOptions

    # Each of its runs takes the whole machine.
    options = ReproductionOptions(
        data=data, directory=directory, only=only or (), seeds=seeds or (), processes=1
    )
    _run("cifar10", options, as_json=as_json, strict=strict)


@reproduce.command("loop")
def loop(
    directory: OutDirectory = Path("reproduce-out/loop"),
    as_json: JsonFlag = False,
    strict: StrictFlag = False,
    seed_base: Annotated[
        int | None, typer.Option("--seed-base", metavar="N", help="Use seeds N, N+1, ...")
    ] = None,
    processes: Processes = None,
) -> None:
    """Measure, advise, train: test the advised batch policy and the predicted time (resumable)."""
    from shoal.papers.reproduce.context import ReproductionOptions

    options = ReproductionOptions(directory=directory, seed_base=seed_base, processes=processes)
    _run("loop", options, as_json=as_json, strict=strict)


def _run(name: str, options: ReproductionOptions, *, as_json: bool, strict: bool) -> None:
    from shoal.errors import ShoalError
    from shoal.launcher.rundir import check_writable
    from shoal.papers.reproduce.harness import run_paper
    from shoal.papers.reproduce.paper import load_paper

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
    not_run: dict[str, list[str]] = defaultdict(list)
    for claim in result.claims:
        if claim.outcome == "not run":
            not_run[result.describe_value(claim)].append(claim.id)
    for reason, ids in not_run.items():
        print_item(", ".join(ids) + (f" ({reason})" if reason else ""), "not run: ")
    for claim in result.claims:
        if claim.outcome == "not run":
            continue
        console.print(
            f"{claim.id}: {claim.describe_verdict()}", style=_VERDICT_COLORS.get(claim.outcome)
        )
        print_item(claim.criterion, "  criterion: ")
        print_item(result.describe_value(claim) or "nothing", "  measured: ")
    console.print(f"claims: {result.describe_counts()}")
    console.print(f"report: {directory / 'report.html'}")


def register(app: typer.Typer) -> None:
    """Add the command to ``app``."""
    app.add_typer(reproduce)
