"""The ``shoal simulate`` command."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal._support.console import echo
from shoal._support.names import safe_filename
from shoal.cli.options import JsonFlag

if TYPE_CHECKING:
    from shoal.study.simulation.record import SimulatedRun


def simulate(
    recipe: Annotated[Path, typer.Argument(metavar="FILE", help="A simulation file, in TOML.")],
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            metavar="DIR",
            help=(
                "Directory for the report and the checkpoints to resume from (default: "
                "simulations/NAME)."
            ),
        ),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Simulate a cluster and its sync rules on a virtual clock, and write a report."""
    from shoal.errors import ShoalError

    try:
        document, lines = _run(recipe, out)
    except (ShoalError, OSError) as error:
        echo(f"shoal simulate: {error}", err=True)
        raise typer.Exit(error.exit_code if isinstance(error, ShoalError) else 1) from None
    echo(json.dumps(document, allow_nan=False) if as_json else "\n".join(lines))


def _run(path: Path, out: Path | None) -> tuple[dict[str, object], list[str]]:
    """Run a recipe, write its report, and return the JSON result and summary lines."""
    import torch

    from shoal._support.processes import interrupt_on
    from shoal.errors import ResumableStop
    from shoal.launcher.rundir import check_writable
    from shoal.report.html import require_packages
    from shoal.study.pages.simulation import summarize_simulation, write_simulation
    from shoal.study.simulation.checkpoint import SimulationCheckpoint
    from shoal.study.simulation.config import read_recipe
    from shoal.study.simulation.simulate import simulate as simulated

    recipe = read_recipe(path)
    directory = out if out is not None else Path("simulations") / safe_filename(recipe.name)
    check_writable(directory, "--out")
    require_packages()  # fail before the simulation, which can take minutes
    checkpoints = {SimulationCheckpoint(directory, setup).path for setup in recipe.setups.values()}
    for other in sorted(set(directory.glob("simulation-*.pt")) - checkpoints):
        echo(f"Not resuming from {other}, because its settings or code differ.", err=True)
    found: dict[str, SimulatedRun] = {}
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # the matrices are too small to benefit from threads
    try:
        for name, setup in recipe.setups.items():
            echo(f"simulating {name} ...", err=True)
            with interrupt_on(signal.SIGTERM):
                found[name] = simulated(setup, directory)
            found[name].settings = dict(recipe.settings[name])
    except KeyboardInterrupt:
        raise ResumableStop("Stopped. The same command resumes from the last checkpoint.") from None
    finally:
        torch.set_num_threads(threads)
    report = write_simulation(recipe.name, found, directory)
    for checkpoint in checkpoints:
        checkpoint.unlink(missing_ok=True)
    runs = {name: record.to_dict() for name, record in found.items()}
    document = {"name": recipe.name, "simulated": True, "report": str(report), "runs": runs}
    lines = [f"{name}: {summary}" for name, summary in summarize_simulation(found).items()]
    return document, [*lines, f"report: {report}"]
