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
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.advice import criteria
from benchmarks.advice.verdicts import format_results, keeps_script
from shoal._support.fs import write_json
from shoal._support.journal import read
from shoal.launcher.outputs.summary import list_reports, to_json
from shoal.study.scripts.originals import undoing_writes
from shoal.study.scripts.pilot import inspect_script
from shoal.study.scripts.process import TrialServer
from shoal.study.scripts.whole_runs import WholeRuns
from shoal.study.studied_script import ScriptCommand

SCRIPTS = Path("benchmarks/advice/scripts")


def call_shoal(*arguments: object) -> Any:
    """Return a command's JSON output, or None if its result is inconclusive."""
    command = [sys.executable, "-m", "shoal", *map(str, arguments)]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if done.returncode not in (0, 3):
        raise SystemExit(f"{shlex.join(command)} exited with {done.returncode}.")
    return None if done.returncode else json.loads(done.stdout)


def train_baselines(path: Path, directory: Path) -> dict[str, Any]:
    """Train the script as it is and the guess on the fresh seeds."""
    journal, seeds, guess = directory / "reference.jsonl", criteria.FRESH_SEEDS, criteria.GUESS
    with undoing_writes(Path.cwd()), closing(TrialServer()) as server:
        script, facts = inspect_script(server, ScriptCommand(os.path.relpath(path)), None)
        runs = WholeRuns(server, script, journal, "val/loss")
        own = [runs.train_own(facts["global_batch"], facts["steps"], seed=seed) for seed in seeds]
        batch = guess * facts["global_batch"]
        steps = round(criteria.GUESS_MARGIN * facts["steps"] * 2 / (guess + 1))
        script = replace(script, arguments=(f"--batch={batch}",))
        runs = WholeRuns(server, script, journal, "val/loss")
        guessed = [runs.train(own[0], batch, steps, math.sqrt(guess), seed) for seed in seeds]
    return {
        name: [{"loss": run.value, "steps": run.steps, "samples": run.samples} for run in trained]
        for name, trained in (("script", own), ("guess", guessed))
    }


def follow_command(command: str, workers: int) -> list[dict[str, float]]:
    """Run the printed command on the fresh seeds, with its global batch on ``workers``."""
    words = shlex.split(command)[2:]
    words[words.index("--workers") + 1] = f"{workers}:{workers}"
    results: list[dict[str, float]] = []
    for seed in criteria.FRESH_SEEDS:
        with TemporaryDirectory() as scratch:
            run = Path(scratch, "run")
            options = ["--json", "--no-report", f"--seed={seed}", f"--run-dir={run}"]
            summary = call_shoal("run", *options, *words)
            logs = [run / "events.jsonl", *run.glob("logged/*")]
            reports = list_reports(row for log in logs for row in read(log))
            loss = {(step, name): v for step, name, v in reports}[summary["steps"], "val/loss"]
        # A trainer's run does not count its samples.
        samples = summary["samples_used"] or summary["steps"] * summary["global_batch"]
        results.append({"loss": loss, "steps": summary["steps"], "samples": samples})
    return results


def judge_script(name: str, directory: Path) -> dict[str, Any]:
    script, file = SCRIPTS / f"{name}.py", directory / "result.json"
    result = json.loads(file.read_text()) if file.exists() else {}

    def keep(stage: str, measure: Callable[..., Any], *arguments: object) -> Any:
        if stage not in result:
            result[stage] = measure(*arguments)
            write_json(file, json.loads(to_json(result)))  # A loss may be infinite.
        return result[stage]

    keep("baselines", train_baselines, script, directory)
    options = ["--json", f"--out={directory}", *criteria.OPTIONS]
    advice = keep("advice", call_shoal, "advise", script, *options)
    if advice and not keeps_script(advice):
        workers = min(advice["workers"], 2 if name in criteria.ON_TWO_WORKERS else 1)
        keep("command", follow_command, advice["command"], workers)
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("results/advice"))
    parser.add_argument("--only", choices=criteria.SCRIPTS, action="append")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    results = {
        name: judge_script(name, arguments.out / name)
        for name in arguments.only or criteria.SCRIPTS
    }
    print("\n".join(format_results(results)))


if __name__ == "__main__":
    main()
