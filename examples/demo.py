"""`make demo`: measure how many workers pay, then train by that advice through a kill -9.

Runs ``demo_study.toml``, ``shoal advise``, and ``demo_recipe.toml`` with the events in ``demo.toml``.
Two baselines follow on virtual workers: one worker throughout, and the same events with immediate
linear learning-rate scaling. The results are in ``runs/demo/report.html`` and ``summary.json``.
"""

from __future__ import annotations

import argparse
import io
import json
import math
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import shoal
from shoal import cli
from shoal._support.console import LiveDisplay
from shoal.errors import DivergedError, install_excepthook

HERE = Path(os.path.relpath(Path(__file__).parent))
RECIPE = HERE / "demo_recipe.toml"
SAMPLES = 385_000  # The events in demo.toml are placed for a run of this length.
WORKERS = 3
LOCAL_BATCH = 32
BASELINES = ("static", "linear_at_once")
ROUTINE_OUTPUT = re.compile(
    r"shoal: (Every worker pays|Starting \d|Elastic mode|Finished)|step \d+:|(summary|model|logs): "
)
STATUS = re.compile(r"shoal: step \d+ ·")


def count_epochs(samples: int) -> int:
    return max(1, round(SAMPLES / samples))


def format_settings(epochs: int, data: str) -> list[str]:
    return [f"--set=epochs={epochs}", f"--set=workload_parameters.data={data}"]


def print_command(*arguments: object) -> list[str]:
    words = [str(argument) for argument in arguments]
    print(f"$ shoal {shlex.join(words)}", flush=True)
    return words


def run_fleet(run_dir: Path, epochs: int, data: str) -> int:
    """Train on worker processes and return the exit code of ``shoal run``."""
    options = ["--workers", WORKERS, "--advice", run_dir / "study", "--script", HERE / "demo.toml"]
    options += ["--run-dir", run_dir, "--no-report", RECIPE, *format_settings(epochs, data)]
    command = [sys.executable, "-m", "shoal", *print_command("run", *options)]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process,
        LiveDisplay(sys.stdout, line_seconds=None) as display,
    ):
        for line in map(str.rstrip, process.stdout or ()):
            if STATUS.match(line):
                display.update(line)  # Only a terminal shows it, in place.
            elif not ROUTINE_OUTPUT.match(line):
                display.print(line)
    return process.returncode


def measure(study: Path, data: str) -> Any:
    """Run the study, print its steps to the goal and return its analysis."""
    from shoal.study import load_spec, run_study
    from shoal.study.run import Running
    from shoal.study.status import read_status
    from shoal.study.summary import parse_goal, summarize_study

    spec = replace(load_spec(HERE / "demo_study.toml"), workload_parameters={"data": data})
    if data == "digits":  # They are easier, and stop scaling sooner.
        spec = replace(spec, goals=(parse_goal("val/loss<0.2"),), global_batches=(8, 16, 64, 320))
    shown = 0

    def show_progress(running: Running) -> None:
        """Add to one line, which takes the same room on a terminal and in a pipe."""
        nonlocal shown
        done = sum(row.done for row in read_status(running.directory, spec.searches()))
        if done > shown:
            shown = done
            print(f" {done}/{len(spec.searches())}", end="", flush=True)

    print("  Tuning the learning rate at each batch size:", end="", flush=True)
    directory = run_study(spec, study, processes=2, confirm_seeds=9, look=show_progress)
    print(" done", flush=True)
    analysis = summarize_study(directory).analysis
    for cell in analysis.main.cells_of("nesterov"):
        steps = f"{cell.centre:5.0f} steps" if cell.centre else "goal not reached"
        print(f"  global batch {cell.global_batch:3}: {steps}")
    return analysis


def advise(study: Path) -> None:
    """Print the advice and its warnings. The page at the end shows the alternatives."""
    options = ["--local-batch", LOCAL_BATCH, "--link", "100gbe", "--no-report"]
    words = print_command("advise", study, *options)
    with redirect_stdout(io.StringIO()) as output:
        if code := cli.main(words):
            sys.exit(code)
    answer, _, details = output.getvalue().partition("\n\n")
    print(answer, *re.findall(r"(?ms)^shoal warning: .*?\.$", details), sep="\n")
    print("These times are modeled, without start-up, for one core per worker.")


def train_baseline(kind: str, run_dir: Path, epochs: int, data: str) -> dict[str, float]:
    """Train on virtual workers, from the advised learning rate of one worker if there is a study."""
    from shoal.papers.recipes.config import parse_command
    from shoal.papers.recipes.training import open_workload, train
    from shoal.scaling.measured import interpolate_lr

    recipe = parse_command(str(RECIPE), format_settings(epochs, data))
    if (run_dir / "study").exists():
        advice = shoal.scaling.Measured(run_dir / "study").advice
        lr = interpolate_lr(advice.global_batches, advice.effective_lrs, LOCAL_BATCH)
        recipe = recipe.with_settings(
            {"optimizer": {"lr": lr * (1 - advice.optimizer["momentum"])}}
        )
    world = shoal.VirtualWorld(1)
    if kind == "linear_at_once":
        rows = json.loads((run_dir / "summary.json").read_text())["events"]
        # A kill event records the step that was retried without the dead worker.
        events = [
            shoal.VirtualEvent(
                kind=row["kind"],
                workers=abs(row["workers_after"] - row["workers_before"]),
                at_step=row["step"],
            )
            for row in rows
        ]
        world = shoal.VirtualWorld(rows[0]["workers_before"] if rows else WORKERS, events)
    scaling = shoal.scaling.Linear(reference_batch=LOCAL_BATCH)
    with open_workload(recipe) as workload, redirect_stdout(None):
        model = workload.build(0)
        # Linear scaling can diverge. That is a result, and the last weights are scored.
        with suppress(DivergedError):
            train(recipe, workload, model, world=world, scaling=scaling)
        return {"accuracy": 1 - workload.evaluate(model, "test")["error"]}


def run_baselines(run_dir: Path, epochs: int, data: str) -> dict[str, float]:
    def run(kind: str) -> tuple[str, float]:
        command = [sys.executable, __file__, "--compare", kind, "--run-dir", str(run_dir)]
        command += ["--epochs", str(epochs), "--data", data]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"The baseline {kind} exited with code {done.returncode}.\n{done.stderr}")
        return f"accuracy_{kind}", json.loads(done.stdout)["accuracy"]

    with ThreadPoolExecutor() as pool:
        return dict(pool.map(run, BASELINES))


def write_report(run_dir: Path, analysis: Any) -> Path:
    """Write one page with the study, the advice and the run, and save the run's overview figure."""
    from shoal.report.figures import overview
    from shoal.report.run import load_run
    from shoal.report.run_page import write_run_page
    from shoal.study.pages.figures import plot_saved_advice, plot_steps

    run = load_run(run_dir)
    overview(run).savefig(run_dir / "overview.png", dpi=100)
    figures = [*plot_steps(analysis), *plot_saved_advice(run_dir / "study", analysis)]
    return write_run_page(run_dir, run, figures)


def format_summary(summary: dict[str, Any]) -> str:
    pauses = ", ".join(
        f"{row['kind']} {row['seconds_without_progress']:.2f} s" for row in summary["events"]
    )
    return (
        "  This run:   test accuracy {accuracy:.3f} after {steps:,} steps\n"
        "  One worker: test accuracy {accuracy_static:.3f} after {steps_static:,} steps\n"
        "  Fewer steps save time only if each worker has its own processor and a fast link.\n"
        "  Samples: {samples_used:,} used, {samples_repeated} repeated, {samples_missed} missed\n"
        "  Restarts of surviving workers: {restarts_of_survivors}. Pauses: {pauses}\n"
        "  The run took {seconds:.0f} s of the demo's {demo_seconds:.0f} s."
    ).format(**summary, pauses=pauses or "none")


def run_demo(run_dir: Path, epochs: int, data: str, epoch_samples: int, started: float) -> None:
    shutil.rmtree(run_dir, ignore_errors=True)
    study = run_dir / "study"
    print(f"1. Measure the steps that a small CNN needs on {data}")
    analysis = measure(study, data)

    print("\n2. Advise for a cluster with a fast network")
    advise(study)

    print("\n3. Train here at the advised rates, past the goal, while workers fail, join and leave")
    if code := run_fleet(run_dir, epochs, data):
        print(f"The run exited with code {code}. See {run_dir}/logs", file=sys.stderr)
        sys.exit(code)

    print("\n4. Compare with one worker", flush=True)
    path = run_dir / "summary.json"
    summary = json.loads(path.read_text())
    tested = [row for row in summary["evaluations"] if row["name"] == "test"]
    summary |= {
        "dataset": data,
        "accuracy": 1 - tested[-1]["scores"]["error"],
        **run_baselines(run_dir, epochs, data),
        "steps_static": epochs * math.ceil(epoch_samples / LOCAL_BATCH),
        "demo_seconds": round(time.monotonic() - started, 1),
    }
    part = path.with_suffix(".part")
    part.write_text(json.dumps(summary, indent=1))
    part.replace(path)
    print(format_summary(summary), flush=True)
    print(f"\nThe study, the advice and the run: {write_report(run_dir, analysis)}")


def main() -> None:
    started = time.monotonic()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--run-dir", type=Path, default=Path("runs/demo"))
    parser.add_argument("--epochs", type=int, help="default: enough for 385,000 samples")
    parser.add_argument("--data", default="auto", help="auto, fashion-mnist or digits")
    parser.add_argument("--compare", choices=BASELINES, help="train only this baseline")
    arguments = parser.parse_args()
    # The workers share the cores, so each gets one thread.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    task = shoal.data.image_task(arguments.data)  # Download once, before the workers start.
    data, samples = task.name, len(task.train[0])
    epochs = arguments.epochs or count_epochs(samples)
    if arguments.compare:
        print(json.dumps(train_baseline(arguments.compare, arguments.run_dir, epochs, data)))
    else:
        run_demo(arguments.run_dir, epochs, data, samples, started)


if __name__ == "__main__":
    install_excepthook()
    main()
