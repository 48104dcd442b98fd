"""``python -m benchmarks.advice.judge [--out DIR] [--only SCRIPT]``: judge ``shoal advise TRAIN.PY``.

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
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.advice import criteria
from benchmarks.advice.truth import find_length, open_reference
from benchmarks.advice.verdicts import format_results, guess_steps, read_by_batch
from shoal._support.fs import write_json
from shoal._support.journal import read
from shoal.launcher.outputs.summary import list_reports

SCRIPTS = Path("benchmarks/advice/scripts")


def call_shoal(*arguments: object) -> Any:
    """Return a command's JSON output, or None if its result is inconclusive."""
    command = [sys.executable, "-m", "shoal", *map(str, arguments)]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if done.returncode not in (0, 3):
        raise SystemExit(f"{shlex.join(command)} exited with {done.returncode}.")
    return None if done.returncode else json.loads(done.stdout)


def measure_truth(script: Path, directory: Path) -> dict[str, Any]:
    """Measure all that does not depend on the advice."""
    with open_reference(script, directory) as reference:
        reference.tune_past_best()
        guessed = round(criteria.GUESS_MARGIN * guess_steps(reference.steps, criteria.GUESS))
        return {
            "global_batch": reference.batch,
            "own_steps": reference.steps,
            "target": reference.target,
            "steps": reference.true_steps,
            "rates": reference.rates,
            "guess_loss": reference.measure_loss(
                criteria.GUESS * reference.batch, guessed, math.sqrt(criteria.GUESS)
            ),
        }


def measure_offers(script: Path, directory: Path, truth: Any, advice: Any) -> dict[str, Any]:
    """Measure the true steps of the other printed batches, and of the growing one."""
    with open_reference(script, directory) as reference:
        reference.true_steps = read_by_batch(truth["steps"])
        reference.rates = read_by_batch(truth["rates"])
        for option in advice["options"]:
            if option["global_batch"] / reference.batch in criteria.BATCH_FACTORS:
                reference.tune(option["global_batch"])
        found: dict[str, Any] = {"steps": reference.true_steps}
        if offer := advice["growing"]:
            batch, growth = offer["global_batch"], tuple(offer["batch_growth"])
            found["mean_batch"] = compute_mean_batch(batch, growth)
            found["growing_steps"] = find_length(
                lambda n: reference.measure_loss(batch, n, offer["lr_factor"], growth=growth),
                truth["target"],
                offer["max_steps"],
            )
        return found


def compute_mean_batch(final_batch: int, growth: tuple[float, ...]) -> float:
    """Return samples over steps, for a batch that doubles at these shares of the samples."""
    shares = [end - start for start, end in pairwise((0, *growth, 1))]
    return final_batch / sum(share * 2**halvings for halvings, share in enumerate(reversed(shares)))


def follow_command(command: str) -> list[float]:
    """Return the final losses of the printed command on the fresh seeds."""
    words = shlex.split(command)[2:]
    words[words.index("--workers") + 1] = "1:1"
    losses: list[float] = []
    for seed in criteria.FRESH_SEEDS:
        with TemporaryDirectory() as scratch:
            run = Path(scratch, "run")
            options = ["--json", "--no-report", f"--seed={seed}", f"--run-dir={run}"]
            steps = call_shoal("run", *options, *words)["steps"]
            logs = [run / "events.jsonl", *run.glob("logged/*")]
            reports = list_reports(row for log in logs for row in read(log))
            losses.append({(step, name): v for step, name, v in reports}[steps, "val/loss"])
    return losses


def judge_script(name: str, directory: Path, *, only_truth: bool) -> dict[str, Any]:
    script, file = SCRIPTS / f"{name}.py", directory / "result.json"
    result = json.loads(file.read_text()) if file.exists() else {}

    def keep(stage: str, measure: Callable[..., Any], *arguments: object) -> Any:
        if stage not in result:
            result[stage] = measure(*arguments)
            write_json(file, result)
        return result[stage]

    truth = keep("truth", measure_truth, script, directory)
    if only_truth:
        return result
    options = ["--json", f"--out={directory}", *criteria.OPTIONS]
    if advice := keep("advice", call_shoal, "advise", script, *options):
        keep("offers", measure_offers, script, directory, truth, advice)
        keep("command", follow_command, advice["command"])
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("results/advice"))
    parser.add_argument("--only", choices=criteria.SCRIPTS, action="append")
    parser.add_argument("--truth", action="store_true", help="train only the tuned runs")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    results = {
        name: judge_script(name, arguments.out / name, only_truth=arguments.truth)
        for name in arguments.only or criteria.SCRIPTS
    }
    if not arguments.truth:
        print("\n".join(format_results(results)))


if __name__ == "__main__":
    main()
