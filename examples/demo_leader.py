"""`make demo-leader`: compare Leader SGD with averaging, with and without a faulty worker.

Trains a small CNN on Fashion-MNIST (or scikit-learn's digits if it is unavailable) once for each of
``SCENARIOS``, on four workers and the same sample order. Takes about 4 minutes on two cores.

``runs/demo-leader/summary.json`` holds the settings, the ``samples`` per run, the total ``seconds``, and:

``runs``, by scenario
    ``rule, lr, exit_code``
    ``message``             the last error of a failed run, otherwise null
    ``seconds``             wall time, including process startup
    ``train_seconds``       time from the first step to the last, averaged over workers
    ``steps``               the largest step count of any worker
    ``accuracy``            test accuracy by model: ``leader``, ``mean``, ``near`` (the mean of workers
                            that score close to the leader), or ``own`` under all-reduce
    ``delivered_accuracy``  test accuracy of the rule's output model; null if the run failed
    ``validation``          validation accuracy of that model after each finished epoch
    ``rounds``              number of Leader rounds; null for other rules, which do not log rounds
    ``payload_bytes``       computed size of all weights, scores and gradients sent, with validation
    ``socket_bytes``        the kernel's count of that traffic, without joins, quorum requests and the
                            gradients that all-reduce sums in shared memory
    ``waiting_seconds``     mean time per worker spent synchronizing: waiting, transfer and arithmetic
    ``waiting_share``       that time as a fraction of ``train_seconds``
    ``workers``             number of workers that finished and reported measurements
    ``report``              path of the HTML report
``flipped``, about the worker with negated gradients
    ``worker``              its name
    ``rounds_present``      rounds of ``leader_flipped`` that it took part in
    ``rounds_led``          rounds that it led
    ``times_replaced``      how often its non-finite weights were replaced with the leader's
    ``accuracy_change``     accuracy of ``leader_flipped`` minus that of ``leader``
    ``noise``               1.96 standard errors of that difference, given the test set's size
    ``is_within_noise``     whether accuracy dropped by at most ``noise``
    ``averaging_accuracy_change``  ``local_sgd_flipped`` minus ``allreduce``; null if it failed
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from typing import Any

HERE = Path(__file__).parent
WORKERS = 4
FLIPPED = "w4"  # The fifth worker.
JOIN_AT = 0.02  # Fraction of the run after which its process starts.
EPOCHS = {"fashion-mnist": 4, "digits": 80}
# Chosen by validation accuracy after 3 epochs: for Leader from 0.025, 0.05 and 0.1, for all-reduce from
# 0.05, 0.1 and 0.2 (which did not learn). The other rules use Leader's rate.
LEARNING_RATES = {"leader": 0.05, "allreduce": 0.05, "independent": 0.05, "local_sgd": 0.05}
# The key of each rule's output model in `accuracy`.
OUTPUT_MODEL = {
    "leader": "near",
    "allreduce": "own",
    "independent": "leader",
    "local_sgd": "mean",
}


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """One run. ``rule`` is a key of ``demo_leader_worker.RULES``; ``flipped`` adds the faulty worker."""

    name: str
    rule: str
    description: str
    flipped: bool = False


SCENARIOS = (
    Scenario(
        name="leader",
        rule="leader",
        description="every 16 steps, workers move a tenth of the way to the one with the lowest loss",
    ),
    Scenario(
        name="allreduce", rule="allreduce", description="gradients are averaged in every step"
    ),
    Scenario(name="independent", rule="independent", description="workers never communicate"),
    Scenario(
        name="leader_flipped",
        rule="leader",
        description="Leader SGD, and a fifth worker with negated gradients joins",
        flipped=True,
    ),
    Scenario(
        name="local_sgd_flipped",
        rule="local_sgd",
        description="weights are averaged every 16 steps, and the same fifth worker joins",
        flipped=True,
    ),
)


def join_script(samples: int) -> str:
    """Return an event script that adds one worker."""
    return f"[[event]]\nat_samples = {int(JOIN_AT * samples)}\njoin = 1\n"


def run_scenario(
    scenario: Scenario, run_dir: Path, *, data: str, epochs: int, samples: int
) -> dict[str, Any]:
    """Launch one run and return its exit code, error message and duration."""
    run_dir.mkdir(parents=True)
    command = [sys.executable, "-m", "shoal", "run", "--workers", str(WORKERS)]
    command += ["--run-dir", str(run_dir)]
    arguments = ["--rule", scenario.rule, "--epochs", str(epochs), "--data", data]
    arguments += ["--lr", str(LEARNING_RATES[scenario.rule])]
    if scenario.flipped:
        script = run_dir.with_name(f"{scenario.name}.toml")
        script.write_text(join_script(samples))
        command += ["--script", str(script)]
        arguments += ["--flipped", FLIPPED]
    command += [str(HERE / "demo_leader_worker.py"), *arguments]
    number = f"{SCENARIOS.index(scenario) + 1} of {len(SCENARIOS)}"
    print(
        f"shoal demo: {number}, {scenario.name}: {scenario.description}",
        file=sys.stderr,
        flush=True,
    )
    started = time.monotonic()
    log = run_dir.with_name(f"{scenario.name}.log")
    with log.open("wb") as out:
        code = subprocess.run(command, stdout=out, stderr=subprocess.STDOUT, check=False).returncode
    return {
        "rule": scenario.rule,
        "lr": LEARNING_RATES[scenario.rule],
        "exit_code": code,
        "message": find_last_error(log.read_text(errors="replace")) if code else None,
        "seconds": round(time.monotonic() - started, 1),
    }


def find_last_error(log: str) -> str:
    lines = [line for line in log.splitlines() if line.strip()]
    errors = [line[line.index("shoal: ") + 7 :] for line in lines if "shoal: " in line]
    return (errors or lines or ["The log is empty."])[-1]


def read_events(run_dir: Path) -> list[dict[str, Any]]:
    text = (run_dir / "events.jsonl").read_text()
    return [json.loads(line) for line in text.splitlines() if line.strip()]


def read_results(scenario: Scenario, run_dir: Path) -> dict[str, Any]:
    events = read_events(run_dir)
    rounds = [event for event in events if event["kind"] == "round"]
    tested, validation = {}, []
    for event in events:
        if event["kind"] != "evaluate":
            continue
        if event["name"] == "validation":
            validation.append(event["scores"]["accuracy"])
        else:
            tested[event["name"].removeprefix("test_")] = event["scores"]["accuracy"]
    measured = {
        path.stem: json.loads(path.read_text())
        for path in sorted((run_dir / "measured").glob("*.json"))
    }
    found = {
        "accuracy": tested,
        "delivered_accuracy": tested.get(OUTPUT_MODEL[scenario.rule]),
        "validation": validation,
        "rounds": len(rounds) if scenario.rule == "leader" else None,
        "report": str(run_dir / "report.html"),
        "workers": len(measured),
    }
    return found | aggregate_measurements(measured)


def count_payload_bytes(rows: list[Mapping[str, Any]]) -> int:
    """Return the bytes sent by all workers. A ring all-reduce sends 2 (p - 1) N per step."""
    if rows[0]["rule"] == "allreduce":
        return max(2 * (WORKERS - 1) * 4 * row["parameters"] * row["steps"] for row in rows)
    return max(row["payload_bytes"] for row in rows)


def aggregate_measurements(measured: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Combine the workers' measurements. All values are None if no worker finished."""
    rows = list(measured.values())
    if not rows:
        return dict.fromkeys(
            (
                "steps",
                "train_seconds",
                "payload_bytes",
                "socket_bytes",
                "waiting_seconds",
                "waiting_share",
            )
        )
    seconds = mean(row["train_seconds"] for row in rows)
    waiting = mean(row["waiting_seconds"] for row in rows)
    return {
        "steps": max(row["steps"] for row in rows),
        "train_seconds": round(seconds, 2),
        "payload_bytes": count_payload_bytes(rows),
        "socket_bytes": sum(row["sent_group_bytes"] + row["sent_weights_bytes"] for row in rows),
        "waiting_seconds": round(waiting, 2),
        "waiting_share": round(waiting / seconds, 3),
    }


def margin_of_error(accuracy: float, tested: int) -> float:
    """Return 1.96 standard errors of the difference of two accuracies on ``tested`` samples each."""
    return 1.96 * math.sqrt(2 * accuracy * (1 - accuracy) / tested)


def summarize_flipped_worker(
    runs: Mapping[str, Mapping[str, Any]], events: list[dict[str, Any]], tested: int
) -> dict[str, Any]:
    present = [
        event for event in events if event["kind"] == "round" and len(event["scores"]) > WORKERS
    ]
    replaced = [e for e in events if e["kind"] == "replaced" and e.get("worker") == FLIPPED]
    with_it = runs["leader_flipped"]["delivered_accuracy"]
    without = runs["leader"]["delivered_accuracy"]
    averaged = runs["local_sgd_flipped"]["delivered_accuracy"]
    change = None if with_it is None or without is None else with_it - without
    noise = None if without is None else margin_of_error(without, tested)
    reduced = runs["allreduce"]["delivered_accuracy"]
    return {
        "worker": FLIPPED,
        "rounds_present": len(present),
        "rounds_led": sum(event["leader"] == FLIPPED for event in present),
        "times_replaced": len(replaced),
        "accuracy_change": change,
        "noise": noise,
        "is_within_noise": None if change is None or noise is None else change >= -noise,
        "averaging_accuracy_change": None
        if averaged is None or reduced is None
        else averaged - reduced,
    }


def format_summary(summary: Mapping[str, Any]) -> str:
    runs = summary["runs"]
    head = ["", *(name.replace("_flipped", " + flipped") for name in runs)]
    rows = [head]
    for label, model in (
        ("test accuracy", None),
        ("  of the leader's model", "leader"),
        ("  of the mean of all", "mean"),
        ("  of the mean near the leader", "near"),
    ):
        values = [
            run["delivered_accuracy"] if model is None else run["accuracy"].get(model)
            for run in runs.values()
        ]
        rows.append([label, *(_format_number(value, "{:.4f}") for value in values)])
    last = [run["validation"][-1] if run["validation"] else None for run in runs.values()]
    rows.append(["validation, last epoch", *(_format_number(value, "{:.4f}") for value in last)])
    for label, key, scale, form in (
        ("rounds", "rounds", 1, "{:.0f}"),
        ("MB sent, computed", "payload_bytes", 1e-6, "{:.1f}"),
        ("MB sent, on the sockets", "socket_bytes", 1e-6, "{:.1f}"),
        ("seconds of training", "train_seconds", 1, "{:.1f}"),
        ("  waiting and exchanging", "waiting_seconds", 1, "{:.1f}"),
    ):
        values = [run[key] for run in runs.values()]
        rows.append([label, *(_format_number(value, form, scale) for value in values)])
    widths = [max(len(row[column]) for row in rows) for column in range(len(head))]
    lines = [
        "  ".join(
            cell.ljust(width) if column == 0 else cell.rjust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        )
        for row in rows
    ]
    title = f"\nshoal demo-leader on {summary['dataset']}, {summary['seconds']:.0f} s"
    return "\n".join([title, *(f"  {line}".rstrip() for line in lines), *_format_findings(summary)])


def _format_findings(summary: Mapping[str, Any]) -> list[str]:
    flipped, runs = summary["flipped"], summary["runs"]
    lines = ["", *_compare_with_allreduce(runs, flipped["noise"])]
    lines += [
        f"  The fifth worker, whose gradients have the wrong sign, took part in {flipped['rounds_present']} "
        f"rounds of the leader rule and led {flipped['rounds_led']}."
    ]
    if flipped["accuracy_change"] is not None:
        lines += [
            f"  With it the leader's accuracy changed by {flipped['accuracy_change']:+.4f}. The test "
            f"set's margin of error is {flipped['noise']:.4f}."
        ]
    averaged = runs["local_sgd_flipped"]
    if averaged["message"] is not None:
        lines.append(
            f"  Weight averaging exited with code {averaged['exit_code']}: {averaged['message']}"
        )
    lines += ["", *(f"  report of {name}: {run['report']}" for name, run in runs.items())]
    return lines


def _compare_with_allreduce(
    runs: Mapping[str, Mapping[str, Any]], noise: float | None
) -> list[str]:
    leader, reduced = runs.get("leader"), runs.get("allreduce")
    if leader is None or reduced is None or noise is None or not leader["payload_bytes"]:
        return []
    saving = reduced["payload_bytes"] / leader["payload_bytes"]
    change = leader["delivered_accuracy"] - reduced["delivered_accuracy"]
    return [
        f"  Following the best worker sent {saving:.0f} times fewer "
        f"bytes than all-reduce, and spent {leader['waiting_share']:.0%} of its time waiting and exchanging "
        f"instead of {reduced['waiting_share']:.0%}.",
        "  That is the computed size. On one machine, all-reduce uses shared memory instead of sockets.",
        f"  Its accuracy is {abs(change):.4f} {'higher' if change > 0 else 'lower'}. The test set's "
        f"margin of error is {noise:.4f}.",
    ]


def _format_number(value: float | None, form: str, scale: float = 1) -> str:
    return "-" if value is None else form.format(value * scale)


def run_demo(out: Path, data: str, epochs: int | None) -> int:
    """Run the demo and return its exit code."""
    from shoal.data import image_task

    started = time.monotonic()
    task = image_task(data)  # Download once, before the workers start.
    epochs = epochs or EPOCHS[task.name]
    samples = epochs * len(task.train[0])
    print(
        f"shoal demo: {len(SCENARIOS)} runs of {WORKERS} workers on {samples:,} samples of {task.name}, "
        "one after the other; about 4 minutes on two cores",
        file=sys.stderr,
        flush=True,
    )
    shutil.rmtree(out, ignore_errors=True)
    runs: dict[str, dict[str, Any]] = {}
    for scenario in SCENARIOS:
        outcome = run_scenario(
            scenario, out / scenario.name, data=task.name, epochs=epochs, samples=samples
        )
        # The faulty worker is expected to make averaging diverge.
        if outcome["exit_code"] and scenario.name != "local_sgd_flipped":
            print(
                f"shoal demo: {scenario.name} failed: {outcome['message']}; see "
                f"{out / scenario.name}.log",
                file=sys.stderr,
            )
            return outcome["exit_code"]
        runs[scenario.name] = outcome | read_results(scenario, out / scenario.name)
    sys.path.insert(0, str(HERE))
    from demo_leader_worker import LOCAL_BATCH, RULES, SYNC_EVERY, strided_cnn

    model = strided_cnn(task.train[0][0], task.classes)
    summary = {
        "dataset": task.name,
        "workers": WORKERS,
        "local_batch": LOCAL_BATCH,
        "sync_every": SYNC_EVERY,
        "pull": RULES["leader"]().pull,
        "epochs": epochs,
        "parameters": sum(p.numel() for p in model.parameters()),
        "samples": samples,
        "seconds": round(time.monotonic() - started, 1),
        "runs": runs,
        "flipped": summarize_flipped_worker(
            runs, read_events(out / "leader_flipped"), len(task.test[0])
        ),
    }
    path = out / "summary.json"
    part = path.with_suffix(".part")
    part.write_text(json.dumps(summary, indent=1))
    os.replace(part, path)
    print(format_summary(summary))
    if summary["flipped"]["rounds_present"] == 0:
        print(
            "shoal demo: Training finished before the fifth worker joined. Increase --epochs.",
            file=sys.stderr,
        )
        return 1
    return 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0] if __doc__ else None)
    parser.add_argument("--run-dir", type=Path, default=Path("runs/demo-leader"))
    parser.add_argument("--epochs", type=int, help="default: 4, or 80 for digits")
    parser.add_argument("--data", default="auto", help="auto, fashion-mnist or digits")
    arguments = parser.parse_args()
    # The workers share the cores, so each gets one thread.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    sys.exit(run_demo(arguments.run_dir, arguments.data, arguments.epochs))


if __name__ == "__main__":
    main()
