"""`make demo`: train on real images while workers join, leave and are killed.

Runs ``fashion_mnist.py`` with the events in ``demo.toml``, then two baselines on virtual workers: one
worker throughout, and the same events with immediate linear learning-rate scaling. The results are
written to ``runs/demo/summary.json``.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
SAMPLES = 385_000  # The events in demo.toml are placed for a run of this length.


def count_epochs(samples: int) -> int:
    return max(1, round(SAMPLES / samples))


def run_fleet(run_dir: Path, epochs: int, data: str) -> int:
    """Train on worker processes and return the exit code of ``shoal run``."""
    command = [sys.executable, "-m", "shoal", "run", "--workers", "1"]
    command += ["--script", str(HERE / "demo.toml"), "--run-dir", str(run_dir)]
    command += [str(HERE / "fashion_mnist.py"), "--epochs", str(epochs), "--data", data]
    return subprocess.run(command, check=False).returncode


def start_baseline(kind: str, run_dir: Path, epochs: int, data: str) -> subprocess.Popen[str]:
    command = [sys.executable, __file__, "--compare", kind, "--run-dir", str(run_dir)]
    command += ["--epochs", str(epochs), "--data", data]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def train_baseline(kind: str, run_dir: Path, epochs: int, data: str) -> None:
    """Train on virtual workers and print the test accuracy as JSON."""
    sys.path.insert(0, str(HERE))
    import shoal
    from fashion_mnist import train

    task = shoal.data.image_task(data, may_fetch=False)
    events: list[shoal.VirtualEvent] = []
    scaling: Any = shoal.scaling.Dynamic(reference_batch=64)
    if kind == "linear_at_once":
        scaling = shoal.scaling.Linear(reference_batch=64)
        for row in json.loads((run_dir / "summary.json").read_text())["events"]:
            workers = abs(row["workers_after"] - row["workers_before"])
            # A kill event records the step that was retried without the dead worker.
            events.append(
                shoal.VirtualEvent(kind=row["kind"], workers=workers, at_step=row["step"])
            )
    world = shoal.VirtualWorld(1, events)
    _, tested = train(task, epochs=epochs, scaling=scaling, world=world)
    print(json.dumps({"accuracy": tested}))


def format_summary(summary: dict[str, Any], report: Path) -> str:
    gaps = ", ".join(
        f"{row['kind']} {row['seconds_without_progress']:.2f}" for row in summary["events"]
    )
    used = (
        f"{summary['samples_used']:,} / {summary['samples_repeated']} / {summary['samples_missed']}"
    )
    rows = [
        ("test accuracy, this run (elastic)", f"{summary['accuracy']:.4f}"),
        ("test accuracy, one worker throughout (virtual)", f"{summary['accuracy_static']:.4f}"),
        (
            "test accuracy, immediate linear lr scaling, same events (virtual)",
            f"{summary['accuracy_linear_at_once']:.4f}",
        ),
        (f"samples used / repeated / missed, of {summary['samples_expected']:,}", used),
        ("restarts of surviving workers", str(summary["restarts_of_survivors"])),
        ("seconds without progress at each event", gaps),
        ("report", str(report)),
    ]
    width = max(len(name) for name, _ in rows)
    lines = [f"  {name:<{width}}  {value}" for name, value in rows]
    return "\n".join([f"\nshoal demo on {summary['dataset']}, {summary['seconds']:.0f} s", *lines])


def write_report(run_dir: Path) -> None:
    """Rewrite the report with the baselines, and save its overview figure."""
    from shoal.report import write_run_report
    from shoal.report.figures import overview
    from shoal.report.run import load_run

    write_run_report(run_dir)
    overview(load_run(run_dir)).savefig(run_dir / "overview.png", dpi=100)


def run_demo(run_dir: Path, epochs: int | None, data: str) -> int:
    """Run the demo and return its exit code."""
    from shoal.data import image_task

    started = time.monotonic()
    task = image_task(data)  # Download once, before the workers start.
    epochs = epochs or count_epochs(len(task.train[0]))
    shutil.rmtree(run_dir, ignore_errors=True)
    status = run_fleet(run_dir, epochs, task.name)
    if status != 0:
        print(f"shoal demo: The run exited with code {status}. See {run_dir}/logs", file=sys.stderr)
        return status
    print(
        "shoal demo: Training two baselines on virtual workers: one worker throughout, "
        "and the same events with immediate linear scaling.",
        file=sys.stderr,
        flush=True,
    )
    runs = {
        kind: start_baseline(kind, run_dir, epochs, task.name)
        for kind in ("static", "linear_at_once")
    }
    scores = {}
    for kind, process in runs.items():
        out, _ = process.communicate()
        if process.returncode != 0:
            return process.returncode
        scores[kind] = json.loads(out.splitlines()[-1])["accuracy"]
    path = run_dir / "summary.json"
    summary = json.loads(path.read_text())
    tested = [row for row in summary["evaluations"] if row["name"] == "test"]
    summary |= {
        "dataset": task.name,
        "accuracy": tested[-1]["scores"]["accuracy"],
        "accuracy_static": scores["static"],
        "accuracy_linear_at_once": scores["linear_at_once"],
        "seconds": round(time.monotonic() - started, 1),
    }
    part = path.with_suffix(".part")
    part.write_text(json.dumps(summary, indent=1))
    os.replace(part, path)
    write_report(run_dir)
    print(format_summary(summary, run_dir / "report.html"))
    return 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--run-dir", type=Path, default=Path("runs/demo"))
    parser.add_argument("--epochs", type=int, help="default: enough for 385,000 samples")
    parser.add_argument("--data", default="auto")
    parser.add_argument("--compare", choices=("static", "linear_at_once"))
    arguments = parser.parse_args()
    # The workers share the cores, so each gets one thread.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    if arguments.compare:
        train_baseline(arguments.compare, arguments.run_dir, arguments.epochs, arguments.data)
        return
    sys.exit(run_demo(arguments.run_dir, arguments.epochs, arguments.data))


if __name__ == "__main__":
    main()
