"""The answer and cost of ``shoal advise --probe`` against those of a small study.

Each workload gets one study and three runs, which stop at half the steps that the study predicts
for the goal. The targets are median ratios of 0.5 to 2 for the probe's batch over the study's
B_crit, and of at most 0.1 for the cost, both in training samples and in CPU seconds.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from benchmarks.pairing import Row, paired
from shoal.papers.advice.probe import probe_run
from shoal.papers.recipes.config import parse_command
from shoal.papers.recipes.training import train
from shoal.report.run import load_run
from shoal.study import load_spec, run_study
from shoal.study.advise.steps import select_curve
from shoal.study.summary import summarize_study

SEED = 100  # The probe was developed on seed 0.
LOCAL_BATCH = 16
CNN = Path(__file__).parents[1] / "examples" / "demo_workload.py"
FASHION_MLP = '"fashion_fc"\nworkload_parameters = { widths = [32], val_samples = 1000 }'
# The workload, the goal, the optimizer, the run's untuned lr and the study's smallest batch.
CASES = {
    "digits_mlp": ('"digits_mlp"', "val/cross_entropy_error", 0.16, "sgd", 0.1, 2),
    "fashion_mlp": (FASHION_MLP, "val/cross_entropy_error", 0.52, "adamw", 0.003, 16),
    "fashion_cnn": (f'"{CNN}:workload"', "val/loss", 0.6, "nesterov", 0.03, 8),
}
GROUPS = tuple(CASES)


def compare(case: str, directory: Path, seeds: range) -> list[Row]:
    workload, metric, goal, optimizer, lr, smallest = CASES[case]
    (directory / "study.toml").write_text(f"""
        name = "{case}"
        workload = {workload}
        global_batches = {[smallest * 2**i for i in range(7)]}
        repeats = 1
        seed = {seeds[0]}
        goals = [{{ metric = "{metric}", value = {goal} }}]
        budget = {{ trials = 20, max_steps = 6000, kappa = 1.0 }}
        [curves.{optimizer}]
        fixed = {{ {"momentum = 0.9" if optimizer == "nesterov" else ""} }}
        space.lr = {{ scale = "log", min = {lr / 20}, max = {lr * 30} }}
    """)
    spec = load_spec(directory / "study.toml")
    spec = replace(spec, workload=spec.resolved, workload_parameters={})  # Run in this process.
    start = time.process_time()
    study = run_study(spec, directory / "study", confirm_seeds=5)
    study_seconds = time.process_time() - start
    analysis = summarize_study(study).analysis
    study_samples = sum(
        search.key.global_batch * trial.last
        for search in analysis.main.summaries
        for trial in search.trials
    )
    predictor = select_curve(analysis)
    batches, samples, seconds = [], [], []
    for seed in seeds:
        run_dir, file = directory / f"run-{seed}", directory / f"recipe-{seed}.toml"
        file.write_text(f"""
            workload = {workload}
            seed = {seed}
            local_batch = {LOCAL_BATCH}
            max_steps = {round(predictor.predict_steps(LOCAL_BATCH) / 2)}
            optimizer = {{ name = "{optimizer}", lr = {lr} }}
        """)
        with redirect_stdout(sys.stderr):
            model = spec.resolved.build(seed)
            train(parse_command(str(file)), spec.resolved, model, run_dir=run_dir)
        start = time.process_time()
        result = probe_run(run_dir, load_run(run_dir).config, recipe_file=str(file))
        seconds.append(time.process_time() - start)
        batches.append(result.global_batch)
        samples.append(result.trained_samples)
    return [
        paired(f"{case}_{name}", unit, ours, [theirs] * len(ours), peer="study")
        for name, unit, ours, theirs in (
            ("batch", f"samples per step {batches}", batches, predictor.fit.b_crit),
            ("samples", "training samples", samples, study_samples),
            ("time", "CPU seconds", seconds, study_seconds),
        )
    ]


def run(groups: Sequence[str], *, quick: bool) -> list[dict[str, object]]:
    torch.set_num_threads(1)
    rows: list[Row] = []
    for case in groups:
        with TemporaryDirectory() as directory:
            rows += compare(case, Path(directory), range(SEED, SEED + (1 if quick else 3)))
    return [row.as_dict() for row in rows]
