"""The ``shoal simulate`` command."""

from __future__ import annotations

import json
import math
import signal
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal._support.console import LiveDisplay, echo
from shoal._support.foreign_files import has_signature, list_taken, refuse_taken
from shoal._support.names import safe_filename
from shoal.cli.options import JsonFlag

if TYPE_CHECKING:
    from shoal.papers.simulation.config import SimulationConfig
    from shoal.papers.simulation.record import SimulatedRun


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
    from shoal.papers.simulation.checkpoint import SimulationCheckpoint
    from shoal.papers.simulation.config import read_recipe
    from shoal.papers.simulation.page import summarize_simulation, write_simulation
    from shoal.report.html import require_packages

    recipe = read_recipe(path)
    directory = out if out is not None else Path("simulations") / safe_filename(recipe.name)
    check_writable(directory, "--out")
    if not has_signature(directory / "result.json", rb'"simulated":'):
        refuse_taken(directory, list_taken(directory, ["result.json"]), "simulation", "--out")
    require_packages()  # fail before the simulation, which can take minutes
    checkpoints = {SimulationCheckpoint(directory, setup).path for setup in recipe.setups.values()}
    for other in sorted(set(directory.glob("simulation-*.pt")) - checkpoints):
        echo(f"Not resuming from {other}, because its settings or code differ.", err=True)
    found: dict[str, SimulatedRun] = {}
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # the matrices are too small to benefit from threads
    try:
        for name, setup in recipe.setups.items():
            with interrupt_on(signal.SIGTERM):
                found[name] = _simulate_with_progress(name, setup, directory)
            _report_missed_target(name, found[name])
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


def _simulate_with_progress(name: str, setup: SimulationConfig, directory: Path) -> SimulatedRun:
    from shoal.papers.simulation.simulate import simulate as simulated

    def show(samples: int, *, force: bool = False) -> None:
        percent = min(100 * samples // setup.samples, 100)  # The last round may exceed the budget.
        display.update(f"simulating {name}: {percent}% of {setup.samples:,} samples", force=force)

    with closing(LiveDisplay()) as display:
        display.update(f"simulating {name} ...", force=True)
        record = simulated(setup, directory, on_progress=show)
        show(record.used, force=True)
    if "center" in setup.models and not any("center" in e.scores for e in record.evaluations):
        echo(f"{name} has no center to evaluate, because its rule keeps none.", err=True)
    return record


def _report_missed_target(name: str, record: SimulatedRun) -> None:
    """Name each evaluated model that never met the target, with its best value."""
    if record.target is None:
        return
    metric, target = record.target
    missed = f"{name} missed its target of {metric} <= {target:g}"
    if not record.reached:
        echo(f"{missed}: no model was evaluated.", err=True)
    for model, cost in record.reached.items():
        if cost.samples is None:
            values = [e.scores[model][metric] for e in record.evaluations if model in e.scores]
            lowest = min(filter(math.isfinite, values), default=math.nan)
            echo(f"{missed} with the {model} model, whose lowest was {lowest:.4g}.", err=True)
