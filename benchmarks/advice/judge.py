"""``python -m benchmarks.advice.judge [--out DIR] [--probe]``: judge advice from shortened runs.

:mod:`benchmarks.advice.criteria` has the method. Run it from the repository's root. It resumes, so with
the stored results it only prints them, and with another ``--out`` it trains everything again.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.advice import criteria
from shoal._support.fs import write_json
from shoal._support.journal import read
from shoal.launcher.outputs.summary import list_reports
from shoal.study.advise.short_runs import find_minimum
from shoal.study.rate_search import search_rate
from shoal.study.scripts.originals import undoing_writes
from shoal.study.scripts.pilot import inspect_script
from shoal.study.scripts.process import TrialServer
from shoal.study.scripts.whole_runs import WholeRun, WholeRuns

SCRIPTS = Path("benchmarks/advice/scripts")
_MOST_LENGTHS = 6
_GUESS = 4  # B_crit over the script's batch, for a baseline that trains nothing


def call_shoal(*arguments: object) -> Any:
    """Return a command's JSON output, or None if its result is inconclusive."""
    command = [sys.executable, "-m", "shoal", *map(str, arguments)]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if done.returncode not in (0, 3):
        raise SystemExit(f"{shlex.join(command)} exited with {done.returncode}.")
    return None if done.returncode else json.loads(done.stdout)


def read_loss(run: WholeRun) -> float:
    assert run.value is not None
    return run.value if math.isfinite(run.value) else math.inf


def find_true_steps(
    train: Callable[[int, float, int], float], target: float, steps: int, rate: float
) -> tuple[float | None, float]:
    """Return the steps at which a tuned run ends at ``target``, if found, and the last tuned rate.

    ``train`` maps steps, a rate and a seed to the final loss. The search starts at ``steps`` and ``rate``.
    """
    losses: dict[int, float] = {}
    for _ in range(_MOST_LENGTHS):
        tried = search_rate(
            lambda r, n=steps: train(n, r, criteria.TUNING_SEED), rate / math.sqrt(2), most=8
        )
        rate = float(f"{find_minimum(tried)[0]:.3g}")
        losses[steps] = fmean(train(steps, rate, seed) for seed in criteria.FRESH_SEEDS)
        short = max((n for n in losses if losses[n] > target), default=None)
        long = min((n for n in losses if losses[n] <= target), default=None)
        if short and long:
            weight = (target - losses[long]) / (losses[short] - losses[long])
            return (long**-0.5 + weight * (short**-0.5 - long**-0.5)) ** -2, rate
        steps = round(steps * criteria.LENGTH_RATIO ** (1 if short else -1))
    return None, rate


def measure_truth(script: Path, directory: Path, factors: Sequence[int]) -> dict[str, Any]:
    """Return the target, and the true steps by batch factor. This does not look at the advice."""
    with undoing_writes(Path.cwd()), closing(TrialServer()) as server:
        studied, facts = inspect_script(server, script, [], None)
        runs = WholeRuns(server, studied, directory / "reference.jsonl", "val/loss")
        batch, steps = facts["global_batch"], facts["steps"]
        own = [runs.train_own(batch, steps, seed=seed) for seed in criteria.FRESH_SEEDS]
        target = fmean(map(read_loss, own))

        def train(times: int, steps: int, rate: float, seed: int) -> float:
            return read_loss(runs.train(own[0], times * batch, steps, rate, seed))

        found: dict[str, float | None] = {}
        start, rate = steps / (factors[0] + 0.25), 1.0
        for times in factors:
            true, rate = find_true_steps(partial(train, times), target, round(start), rate)
            print(f"{script.stem}: {true} steps at batch {times * batch}", file=sys.stderr)
            found[str(times)] = true
            start = 0.6 * (true or start)
    return {"global_batch": batch, "own_steps": steps, "target": target, "steps": found}


def follow_command(command: str) -> list[float]:
    """Return the final losses of the printed command on the fresh seeds."""
    losses: list[float] = []
    for seed in criteria.FRESH_SEEDS:
        with TemporaryDirectory() as scratch:
            run = Path(scratch, "run")
            options = ["--json", "--no-report", f"--seed={seed}", f"--run-dir={run}"]
            steps = call_shoal("run", *options, *shlex.split(command)[2:])["steps"]
            logs = [run / "events.jsonl", *run.glob("logged/*")]
            reports = list_reports(row for log in logs for row in read(log))
            losses.append({(step, name): v for step, name, v in reports}[steps, "val/loss"])
    return losses


def probe(script: Path) -> dict[str, Any] | None:
    with TemporaryDirectory() as scratch:
        run = Path(scratch, "run")
        call_shoal("run", "--json", "--no-report", "--seed=0", f"--run-dir={run}", script)
        found = call_shoal("advise", run, "--probe", "--json")
    return found and {key: found[key] for key in ("global_batch", "trained_samples")}


def judge_script(name: str, directory: Path, *, probes: bool) -> dict[str, Any]:
    script, file = SCRIPTS / f"{name}.py", directory / "result.json"
    result = json.loads(file.read_text()) if file.exists() else {}
    stages: dict[str, Callable[[], Any]] = {
        "advice": lambda: call_shoal("advise", script, "--json", f"--out={directory}"),
        "truth": lambda: measure_truth(script, directory, criteria.BATCH_FACTORS),
        "command": lambda: result["advice"] and follow_command(result["advice"]["command"]),
    }
    if probes:
        stages["own batch"] = lambda: measure_truth(script, directory, [1])["steps"]["1"]
        stages["probe"] = lambda: probe(script)
    for stage, measure in stages.items():
        if stage not in result:
            result[stage] = measure()
            write_json(file, result)
    return result


def is_right(predicted: float | None, true: float | None) -> bool:
    return bool(
        predicted and true and max(predicted / true, true / predicted) <= criteria.TOLERANCE
    )


def format_results(results: dict[str, Any]) -> list[str]:
    """Return a table of predicted / true steps, and the verdicts."""
    lines = [
        "| Script | 2x | 4x | 8x | Trainings | Advised workers | Script's loss | Command's loss |",
        "|---" * 8 + "|",
    ]
    right = reached = probe_right = guess_right = 0
    costs: list[float] = []
    probe_costs: list[float] = []
    for name, result in results.items():
        advice, truth = result["advice"], result["truth"]
        batch, true = truth["global_batch"], truth["steps"]
        for k in criteria.BATCH_FACTORS:
            guess = truth["own_steps"] * (_GUESS / k + 1) / (_GUESS + 1)
            guess_right += is_right(guess, true[str(k)])
        if found := result.get("probe"):
            # The probe gives no steps. It gets the true ones at the script's batch as its start.
            critical = found["global_batch"]
            for k in criteria.BATCH_FACTORS:
                steps = (result["own batch"] or 0) * (critical / k + batch) / (critical + batch)
                probe_right += is_right(steps, true[str(k)])
            probe_costs.append(found["trained_samples"] / (batch * truth["own_steps"]))
        if advice is None:
            lines.append(f"| `{name}` | No advice |")
            continue
        predicted = {o["global_batch"] // batch: o["steps"][0] for o in advice["options"]}
        pairs = [(predicted[k], true[str(k)]) for k in criteria.BATCH_FACTORS]
        right += sum(is_right(*pair) for pair in pairs)
        reached += fmean(result["command"]) <= truth["target"]
        costs.append(advice["trainings"])
        cells = [
            *(f"{ours:.0f} / {theirs or math.nan:.0f}" for ours, theirs in pairs),
            f"{advice['trainings']:.2f}",
            str(advice["workers"]),
            f"{truth['target']:.4g}",
            f"{fmean(result['command']):.4g}",
        ]
        lines.append(f"| `{name}` | {' | '.join(cells)} |")
    count, cost = len(results) * len(criteria.BATCH_FACTORS), max(costs, default=math.inf)
    verdicts = {
        f"{right} of {count} step counts are right": right >= criteria.RIGHT_SHARE * count,
        f"The highest cost is {cost:.2f} trainings": cost <= criteria.MAX_TRAININGS,
        f"{reached} of {len(results)} commands reach the loss": reached >= criteria.MIN_REACHED,
    }
    lines += ["", *(f"{text}: {'met' if met else 'NOT met'}." for text, met in verdicts.items())]
    lines.append(f"Guessing B_crit = {_GUESS} B gets {guess_right} step counts right.")
    if probe_costs:
        lines.append(
            f"The probe answered for {len(probe_costs)} scripts, with {probe_right} right step counts, "
            f"for {min(probe_costs):.0f} to {max(probe_costs):.0f} trainings."
        )
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("results/advice"))
    parser.add_argument("--probe", action="store_true", help="also measure `shoal advise --probe`")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    results = {
        name: judge_script(name, arguments.out / name, probes=arguments.probe)
        for name in criteria.SCRIPTS
    }
    print("\n".join(format_results(results)))


if __name__ == "__main__":
    main()
