"""The ``shoal study`` commands for running, analyzing, importing and exporting studies."""

from __future__ import annotations

import contextlib
import json
import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from shoal._support.console import echo
from shoal.cli.options import CommandT, with_options
from shoal.cli.run import RayAddress, RayResources, check_ray_options
from shoal.errors import ShoalError, UsageError

if TYPE_CHECKING:
    from shoal.study.spec import StudySpec
    from shoal.study.summary import StudySummary

NOT_TO_BE_USED = 3
INTERRUPTED = 75

study = typer.Typer(
    name="study",
    help="Measure steps to a goal against batch size, tuning each batch size separately.",
    no_args_is_help=True,
)

PILOT_SECONDS = 60.0


@contextlib.contextmanager
def one_line(verb: str) -> Iterator[None]:
    """Turn usage errors, interrupts and I/O errors into a one-line message and an exit code."""

    def fail(message: str, code: int = 1) -> typer.Exit:
        echo(f"shoal study {verb}: {message}", err=True)
        return typer.Exit(code)

    try:
        yield
    except ShoalError as error:
        raise fail(str(error), error.exit_code) from None
    except KeyboardInterrupt:
        raise fail("interrupted. Run the same command to resume.", INTERRUPTED) from None
    except OSError as error:
        raise fail(f"{error}. Everything measured so far is kept.") from None
    except Exception as error:
        # DuckDB's I/O errors do not derive from OSError.
        duckdb = sys.modules.get("duckdb")
        if not (duckdb and isinstance(error, duckdb.IOException | duckdb.InvalidInputException)):
            raise
        message = str(error).partition("\n")[0]
        raise fail(
            f"{message}. If a file in tables/ is corrupt, remove the folder tables/ and run the "
            "command again to rebuild it from rows/, which is unchanged."
        ) from None


def _command(verb: str) -> Callable[[CommandT], CommandT]:
    """Register ``shoal study VERB``, with its options and its one-line errors."""
    return lambda function: study.command(verb)(
        one_line(verb)(with_options(f"study-{verb}")(function))
    )


@_command("plan")
def plan(
    study: Path,
    processes: int | None = None,
    full: bool = False,
    as_json: bool = False,
    pilot_seconds: float = PILOT_SECONDS,
) -> None:
    """Estimate a study's time and disk use, and check its design."""
    from shoal.study.execution.device import count_runner_slots
    from shoal.study.planning.plan import StudyMeasurements, format_plan, read_measurements
    from shoal.study.planning.plan import plan as planned
    from shoal.study.planning.probe import run_pilots

    spec, there = _spec(study, full=full)
    known = StudyMeasurements() if there is None else read_measurements(there)
    found = planned(
        spec,
        steps=known.steps,
        validation_noise=known.validation_noise,
        pilots=run_pilots(spec, pilot_seconds),
        runners=count_runner_slots("cpu") if processes is None else processes,
    )
    _print(found.to_dict(), format_plan(found), as_json=as_json)


@_command("run")
def run(
    context: typer.Context,
    study: Path,
    arguments: list[str] | None = None,
    out: Path | None = None,
    processes: int | None = None,
    device: str | None = None,
    full: bool = False,
    confirm: int = 10,
    open_page: bool = False,
    as_json: bool = False,
    ray: RayAddress = None,
    ray_resource: RayResources = None,
    goal: str | None = None,
    max_steps: int | None = None,
    trials: int | None = None,
    time_limit: str | None = None,
) -> None:
    """Run a study. Repeat the command to resume after an interruption.

    A script's trials replay its recorded learning rates over 1.5 times the pilot's steps to the goal,
    without its scaling rule, early stopping or trackers. If shoal cannot repeat the script's evaluation,
    steps are rounded up to its next report. Write train/loss for a logged loss.
    """
    with contextlib.ExitStack() as cleanup:
        from shoal.study.advise.advice import parse_duration
        from shoal.study.directory import StudyDirectory
        from shoal.study.execution.device import count_runner_slots, resolve_device
        from shoal.study.execution.runner import confirm_seeds
        from shoal.study.execution.runner_pool import RunnersStopped
        from shoal.study.progress import StudyProgressDisplay
        from shoal.study.run import Running, run_study
        from shoal.study.scripts.originals import undoing_writes
        from shoal.study.scripts.pilot import CONFIRM_SEEDS, extend_batches, prepare_study
        from shoal.study.summary import summarize_study

        limit = math.inf if time_limit is None else parse_duration(time_limit, "--time-limit")
        deadline = time.monotonic() + limit

        def check_time() -> None:
            if time.monotonic() > deadline:
                raise RunnersStopped(
                    f"The time limit of {time_limit} is over. Run the same command to resume."
                )

        check_ray_options(ray, ray_resource)
        if study.suffix == ".py":
            if goal is None or full:
                raise UsageError(
                    "A script needs a goal such as --goal 'loss<2.5', and takes no --full."
                )
            directory = out or Path("studies") / study.stem
            device = device or "auto"  # As the script itself would choose
            cleanup.enter_context(undoing_writes(Path.cwd()))
            spec = prepare_study(
                study,
                arguments or (),
                goal,
                directory,
                max_steps=max_steps,
                trials=trials,
                device=resolve_device(device, StudyDirectory(directory)) if ray is None else "cuda",
                log=partial(echo, err=True),
                check=check_time,
            )
        elif arguments or goal or max_steps or trials:
            raise UsageError(
                "--goal, --max-steps, --trials and further arguments are for scripts. Omit them."
            )
        else:
            spec, there = _spec(study, full=full)
            directory = out or there or Path("studies") / spec.name
            if spec.script:
                cleanup.enter_context(undoing_writes(spec.script.directory))
        source = context.get_parameter_source("confirm")
        if spec.script and source is not None and source.name == "DEFAULT":
            has_begun = (directory / "study.json").exists()
            confirm = confirm_seeds(StudyDirectory(directory)) if has_begun else CONFIRM_SEEDS
        if ray is None:
            on = resolve_device(device, StudyDirectory(directory))
            start, slots = partial(run_study, device=on), count_runner_slots(on)
        else:
            from shoal.study.ray import run_study_on_ray

            start = partial(
                run_study_on_ray, address=ray, resources=ray_resource or (), device=device
            )
            slots = len(spec.searches())
        processes = slots if processes is None else processes
        # Ray prints node failures to standard output, which is for the results.
        output = contextlib.redirect_stdout(sys.stdout if ray is None else sys.stderr)
        with output, StudyProgressDisplay() as display:

            def look(running: Running) -> None:
                check_time()
                display.look(running)

            while True:
                done = start(spec, directory, processes=processes, confirm_seeds=confirm, look=look)
                summary = summarize_study(done)
                # A pilot only guesses which batch sizes resolve the curve.
                wider = extend_batches(spec, summary.analysis) if study.suffix == ".py" else None
                if wider is None:
                    break
                spec = wider
            display.look(Running(directory=done, spec=spec, processes=processes), at_once=True)
        _report(summary, done.path, as_json=as_json, open_page=open_page)


@_command("status")
def status(study: Path, as_json: bool = False) -> None:
    """Show the progress of a study. Safe to use while it runs."""
    from shoal.study.progress import format_lines
    from shoal.study.run import open_study
    from shoal.study.status import read_status, seconds_left

    directory, spec = open_study(study)
    rows = read_status(directory, spec.searches())
    busy = sum(row.running for row in rows)
    if busy > 1:
        rows = read_status(directory, spec.searches(), processes=busy)
    document: dict[str, object] = {
        "study": spec.name,
        "searches": sum(row.searches for row in rows),
        "done": sum(row.done for row in rows),
        "seconds_left": seconds_left(rows),
        "batches": [asdict(row) for row in rows],
    }
    _print(document, format_lines(rows, spec.name), as_json=as_json)


@_command("curve")
def curve(
    study: Path,
    goal: list[str] | None = None,
    name: str | None = None,
    trials: int | None = None,
    split_by: str | None = None,
    train_samples: int | None = None,
    out: Path | None = None,
    noise_scale: bool = False,
    as_json: bool = False,
) -> None:
    """Analyze the measurements so far and write the report, figures and tables."""
    from shoal.study.run import open_study
    from shoal.study.summary import is_archive, parse_goal, summarize_archive, summarize_study

    goals = [parse_goal(text) for text in goal or ()]
    if is_archive(study):
        summary = summarize_archive(
            study,
            goals=goals,
            study=name,
            trials=trials,
            split_by=split_by,
            train_samples=train_samples,
        )
    elif any(given is not None for given in (name, trials, split_by, train_samples, out)):
        raise UsageError(
            "--study, --trials, --split-by, --train-samples and --out are for imported "
            f"archives, and {study} is not one. Omit them."
        )
    else:
        summary = summarize_study(open_study(study)[0], goals=goals, noise_scale=noise_scale)
    _report(summary, out or study, as_json=as_json)


@_command("export")
def export(study: Path, out: Path, as_csv: bool = False, as_json: bool = False) -> None:
    """Export a study's measurements in the archive layout of Shallue et al. (2019), or as CSV."""
    from shoal.study.analysis.tables import read_study
    from shoal.study.archive.export import export as export_archive
    from shoal.study.run import open_study
    from shoal.study.storage.plain_csv import export_csv

    directory, _ = open_study(study)
    if as_csv:
        export_csv(directory.path, out)
        _print({"directory": str(out)}, [str(out)], as_json=as_json)
    else:
        trials = export_archive(read_study(directory.path), out)
        lines = [f"{out}: {trials:,} trials"]
        _print({"directory": str(out), "trials": trials}, lines, as_json=as_json)


@_command("import")
def import_(
    archive: Path,
    out: Path,
    processes: int = 2,
    as_json: bool = False,
    columns: list[str] | None = None,
    run_pattern: str | None = None,
    runs: Path | None = None,
    drop_column: list[str] | None = None,
    step_scale: float | None = None,
    epoch_samples: int | None = None,
) -> None:
    """Import a table of steps, sweep logs or an archive, and list what was skipped or renamed.

    In a table, rows with equal settings are repeats. In logs, each run is a trial. The columns of --runs
    are run and any of global_batch, lr, momentum, curve, study, repeat and step_scale. W&B's Step counts
    log calls, so it may need --step-scale. TensorBoard's HParams plugin is not read.
    """
    from shoal.study.storage.user_results import import_results

    report = import_results(
        archive,
        out,
        columns=columns or (),
        run_pattern=run_pattern,
        processes=processes,
        runs=runs,
        drop=drop_column or (),
        step_scale=step_scale,
        epoch_samples=epoch_samples,
    )
    lines = [f"{problem.path}: {problem.reason}" for problem in report.problems]
    counts = f"{report.searches:,} searches, {report.trials:,} trials, {report.values:,} values"
    _print(
        {"directory": str(out), **report.to_dict()}, [*lines, f"{out}: {counts}"], as_json=as_json
    )


@_command("recenter")
def recenter(
    study: Path,
    out: Path | None = None,
    widen: bool = False,
    name: str | None = None,
    as_json: bool = False,
) -> None:
    """Propose new search ranges for a study whose best trials lie at a range boundary."""
    from shoal.study.planning.recenter import apply_proposals, as_toml, propose_spaces
    from shoal.study.summary import load_analysis

    directory, spec, analysis = load_analysis(study)
    found = propose_spaces(spec, analysis, how="widen" if widen else "move")
    descriptions = [
        f"{p.curve} at batch {p.global_batch:,}: {line}"
        for p in found
        for line in (*p.changes, *(f"kept: {reason}" for reason in p.kept))
    ]
    fresh = apply_proposals(spec, found, name=name or f"{spec.name}-recentred")
    text = as_toml(fresh, Path() if out is None else out.parent)
    if out is not None:
        if out.exists():
            raise UsageError(f"{out} already exists. Pass another file to --out.")
        out.write_text(text)
    if as_json:
        echo(json.dumps({"study": str(directory.path), "changes": descriptions, "toml": text}))
        return
    for line in descriptions:
        echo(line, err=True)
    echo(str(out) if out is not None else text)


@_command("compare")
def compare(
    studies: list[Path],
    out: Path = Path("study-comparison"),
    goal: str | None = None,
    name: list[str] | None = None,
    trials: int | None = None,
    train_samples: list[int] | None = None,
    as_json: bool = False,
) -> None:
    """Test whether the curves of several studies differ, and write a comparison report."""
    from shoal.study.analysis.compare import compare_studies
    from shoal.study.pages.study import write_comparison
    from shoal.study.summary import load_for_comparison, parse_goal

    found = load_for_comparison(
        studies,
        goals=[parse_goal(goal)] if goal is not None else (),
        studies=name or (),
        trials=trials,
        train_samples=train_samples or (),
    )
    page = write_comparison(found, out)
    pairs = compare_studies(found)
    document = {"report": str(page), "comparisons": [asdict(pair) for pair in pairs]}
    _print(
        document, [*(line for pair in pairs for line in pair.lines()), str(page)], as_json=as_json
    )


def _report(summary: StudySummary, out: Path, *, as_json: bool, open_page: bool = False) -> None:
    """Write the report, print the summary, and exit with code 3 if it is unreliable."""
    from shoal.study.pages.study import write_study_report

    report = write_study_report(summary.analysis, out, noise_scales=summary.noise_scales)
    _print(summary.to_dict(report), summary.lines(report), as_json=as_json)
    if open_page and has_screen():
        typer.launch(str(report))
    if summary.not_to_be_used:
        raise typer.Exit(NOT_TO_BE_USED)


def _spec(path: Path, *, full: bool) -> tuple[StudySpec, Path | None]:
    """Load a spec from a TOML file or a study directory; also return the directory, if any."""

    from shoal.study.run import open_study
    from shoal.study.spec_file import load_spec

    directory, spec = open_study(path) if path.is_dir() else (None, load_spec(path))
    if full:
        spec = replace(spec, budget=replace(spec.budget, full=True))
    return spec, directory and directory.path


def has_screen() -> bool:
    """Return whether a display exists. Without one, a text browser would take over the terminal."""
    is_x = sys.platform.startswith(("linux", "freebsd"))
    return not is_x or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))


def _print(document: object, lines: list[str], *, as_json: bool) -> None:
    echo(json.dumps(document) if as_json else "\n".join(lines))


def register(app: typer.Typer) -> None:
    """Add the study commands to the application."""
    app.add_typer(study)
