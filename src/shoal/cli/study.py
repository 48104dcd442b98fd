"""The ``shoal study`` commands for running, analyzing, importing and exporting studies."""

from __future__ import annotations

import contextlib
import json
import math
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from shoal._support.console import echo
from shoal.cli.options import AdaptOption, JsonFlag, ModuleFlag, check_framework, check_ray_options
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

StudyDirectory = Annotated[Path, typer.Argument(metavar="STUDY", help="The directory of a study.")]
FullFlag = Annotated[
    bool,
    typer.Option("--full", help="Train every trial to the budget, even after the goal is reached."),
]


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


@study.command("plan")
@one_line("plan")
def plan(
    study: Annotated[
        Path, typer.Argument(metavar="STUDY", help="A study's TOML file or directory.")
    ],
    processes: Annotated[
        int | None, typer.Option("--processes", help="Runner processes; one per core by default.")
    ] = None,
    full: FullFlag = False,
    as_json: JsonFlag = False,
    pilot_seconds: Annotated[
        float,
        typer.Option(
            "--pilot-seconds", min=0, help="CPU time limit for pilot searches; 0 skips them."
        ),
    ] = PILOT_SECONDS,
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


@study.command("run")
@one_line("run")
def run(
    context: typer.Context,
    study: Annotated[
        Path,
        typer.Argument(
            metavar="STUDY", help="A study's TOML file or directory, or a training script."
        ),
    ],
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="[-- ARGS]...", help="The arguments of a script.")
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out", metavar="DIR", help="The study's directory; studies/NAME by default."
        ),
    ] = None,
    processes: Annotated[
        int | None,
        typer.Option(
            "--processes",
            help="Runner processes; one per core or GPU by default, or per search with --ray.",
        ),
    ] = None,
    device: Annotated[
        str | None,
        typer.Option(
            "--device",
            metavar="auto|cpu|cuda",
            help="Training device. Defaults to the recorded device, or the CPU for a new study.",
        ),
    ] = None,
    full: FullFlag = False,
    confirm: Annotated[
        int,
        typer.Option(
            "--confirm",
            metavar="SEEDS",
            help="Fresh seeds per winner; 0 disables confirmation. 5 for a script.",
        ),
    ] = 10,
    open_page: Annotated[
        bool, typer.Option("--open", help="Open the report in a browser if a display is available.")
    ] = False,
    as_json: JsonFlag = False,
    ray: Annotated[
        str | None,
        typer.Option(
            "--ray",
            metavar="HOST:PORT|auto",
            help="Run on the Ray cluster that this machine is a node of.",
        ),
    ] = None,
    ray_resource: Annotated[
        list[str] | None,
        typer.Option(
            "--ray-resource",
            metavar="NAME=AMOUNT",
            help="With --ray: a resource of each process, such as CPU=4. Repeatable.",
        ),
    ] = None,
    goal: Annotated[
        str | None,
        typer.Option(
            "--goal", metavar="METRIC<VALUE", help="For a script: the value that a trial must beat."
        ),
    ] = None,
    max_steps: Annotated[
        int | None,
        typer.Option(
            "--max-steps",
            metavar="N",
            min=20,
            max=10**12,
            help="For a script: a trial's most steps. Default: 4 times its own.",
        ),
    ] = None,
    trials: Annotated[
        int | None,
        typer.Option(
            "--trials",
            metavar="N",
            min=1,
            max=10000,
            help="For a script: trials per batch size. Default: 4.",
        ),
    ] = None,
    time_limit: Annotated[
        str | None,
        typer.Option(
            "--time-limit", metavar="TIME", help="Stop after a time such as 90s, 30m or 2h."
        ),
    ] = None,
    is_module: ModuleFlag = False,
    adapt: AdaptOption = None,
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
        from shoal.study.studied_script import ScriptCommand
        from shoal.study.summary import summarize_study

        limit = math.inf if time_limit is None else parse_duration(time_limit, "--time-limit")
        deadline = time.monotonic() + limit

        def check_time() -> None:
            if time.monotonic() > deadline:
                raise RunnersStopped(
                    f"The time limit of {time_limit} is over. Run the same command to resume."
                )

        check_ray_options(ray, ray_resource)
        is_script = is_module or study.suffix == ".py"
        if is_script:
            if goal is None or full:
                raise UsageError(
                    "A script needs a goal such as --goal 'loss<2.5', and takes no --full."
                )
            check_framework(adapt)
            command = ScriptCommand.parse(study, arguments or (), is_module=is_module, adapt=adapt)
            directory = out or Path("studies") / command.name
            device = device or "auto"  # As the script itself would choose
            cleanup.enter_context(undoing_writes(Path.cwd()))
            spec = prepare_study(
                command,
                goal,
                directory,
                max_steps=max_steps,
                trials=trials,
                device=resolve_device(device, StudyDirectory(directory)) if ray is None else "cuda",
                log=partial(echo, err=True),
                check=check_time,
            )
        elif arguments or goal or max_steps or trials or adapt:
            raise UsageError(
                "--goal, --max-steps, --trials, --adapt and further arguments are for scripts. Omit them."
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
                wider = extend_batches(spec, summary.analysis) if is_script else None
                if wider is None:
                    break
                spec = wider
            display.look(Running(directory=done, spec=spec, processes=processes), at_once=True)
        _report(summary, done.path, as_json=as_json, open_page=open_page)


@study.command("status")
@one_line("status")
def status(study: StudyDirectory, as_json: JsonFlag = False) -> None:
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


@study.command("curve")
@one_line("curve")
def curve(
    study: StudyDirectory,
    goal: Annotated[
        list[str] | None,
        typer.Option(
            "--goal",
            metavar="METRIC<VALUE",
            help="Analyze a different goal within the measured range. Repeatable.",
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option("--study", metavar="NAME", help="The study to analyze in an archive."),
    ] = None,
    trials: Annotated[
        int | None,
        typer.Option("--trials", metavar="N", help="Trials per search to use from an archive."),
    ] = None,
    split_by: Annotated[
        str | None,
        typer.Option(
            "--split-by",
            metavar="PARAMETER",
            help="Split an archive into one curve per value of this parameter.",
        ),
    ] = None,
    train_samples: Annotated[
        int | None,
        typer.Option(
            "--train-samples",
            metavar="N",
            help="An archive's training set size, if it sampled without replacement.",
        ),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option("--out", metavar="DIR", help="Output directory for an archive's report."),
    ] = None,
    noise_scale: Annotated[
        bool,
        typer.Option(
            "--noise-scale",
            help="Measure the gradient noise scale of a plain SGD winner. Loads the workload.",
        ),
    ] = False,
    as_json: JsonFlag = False,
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


@study.command("export")
@one_line("export")
def export(
    study: StudyDirectory,
    out: Annotated[Path, typer.Argument(metavar="DIR", help="An empty or new directory.")],
    as_csv: Annotated[
        bool, typer.Option("--csv", help="Write three CSV files instead of an archive.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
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


@study.command("import")
@one_line("import")
def import_(
    archive: Annotated[
        Path,
        typer.Argument(
            metavar="ARCHIVE",
            help="A CSV file, a directory of logs, an MLflow database or an unpacked archive.",
        ),
    ],
    out: Annotated[Path, typer.Argument(metavar="DIR", help="Output directory for the tables.")],
    processes: Annotated[int, typer.Option("--processes", help="Number of reader processes.")] = 2,
    as_json: JsonFlag = False,
    columns: Annotated[
        list[str] | None,
        typer.Option(
            "--column", metavar="NAME=THEIRS", help="Read the column THEIRS as NAME. Repeatable."
        ),
    ] = None,
    run_pattern: Annotated[
        str | None,
        typer.Option(
            "--run-pattern", metavar="REGEX", help="Read columns from run names with named groups."
        ),
    ] = None,
    runs: Annotated[
        Path | None,
        typer.Option(
            "--runs", metavar="FILE", help="A CSV file with each run's global_batch, lr and so on."
        ),
    ] = None,
    drop_column: Annotated[
        list[str] | None,
        typer.Option(
            "--drop-column", metavar="PATTERN", help="Ignore the matching columns. Repeatable."
        ),
    ] = None,
    step_scale: Annotated[
        float | None,
        typer.Option("--step-scale", metavar="FACTOR", help="Optimizer steps per logged step."),
    ] = None,
    epoch_samples: Annotated[
        int | None,
        typer.Option(
            "--epoch-samples", metavar="N", help="The logs count epochs of N training samples."
        ),
    ] = None,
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


@study.command("recenter")
@one_line("recenter")
def recenter(
    study: StudyDirectory,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out", metavar="FILE", help="Write the new study to FILE instead of printing it."
        ),
    ] = None,
    widen: Annotated[
        bool,
        typer.Option(
            "--widen", help="Extend the range tenfold on the flagged side instead of moving it."
        ),
    ] = False,
    name: Annotated[
        str | None, typer.Option("--name", help="Name of the new study (default: NAME-recentred).")
    ] = None,
    as_json: JsonFlag = False,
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


@study.command("compare")
@one_line("compare")
def compare(
    studies: Annotated[
        list[Path],
        typer.Argument(metavar="STUDY...", help="Study directories or imported archives."),
    ],
    out: Annotated[
        Path, typer.Option("--out", metavar="DIR", help="Output directory for the report.")
    ] = Path("study-comparison"),
    goal: Annotated[
        str | None,
        typer.Option(
            "--goal", metavar="METRIC<VALUE", help="Goal for all studies. Required for archives."
        ),
    ] = None,
    name: Annotated[
        list[str] | None,
        typer.Option(
            "--study", metavar="NAME", help="Study to select from an archive. Can be repeated."
        ),
    ] = None,
    trials: Annotated[
        int | None,
        typer.Option("--trials", metavar="N", help="Trials to use from each search of an archive."),
    ] = None,
    train_samples: Annotated[
        list[int] | None,
        typer.Option(
            "--train-samples",
            metavar="N",
            help=(
                "Training set size of an archive that sampled without replacement. Give it once, "
                "or once per study."
            ),
        ),
    ] = None,
    as_json: JsonFlag = False,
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
