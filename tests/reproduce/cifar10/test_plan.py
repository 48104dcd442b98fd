"""The forecast of what more seeds decide, and the runs that are planned by it."""

import io
import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from shoal.errors import UsageError
from shoal.migrate.modules import upgrade_references
from shoal.papers.reproduce.cifar10 import forecast
from shoal.papers.reproduce.cifar10.forecast import Spread
from shoal.papers.reproduce.cifar10.plan import list_planned_runs, load_plan
from shoal.papers.reproduce.cifar10.run import (
    _TRAINERS,
    check_seeds,
    run_experiment,
    select_recorded,
)
from shoal.papers.reproduce.context import ExperimentContext, ReproductionOptions
from shoal.papers.reproduce.harness import run_paper
from shoal.papers.reproduce.paper import load_paper
from shoal.papers.reproduce.statistics import estimate_interval

RESULTS = Path(__file__).parents[3] / "results" / "cifar10"
PAPER = load_paper("cifar10")
EXPERIMENTS = {experiment.name: experiment for experiment in PAPER.experiments}


def test_the_chance_is_that_of_drawing_seeds_and_judging_them():
    claim, stored, added, draws = PAPER.claims["budgets-long"], np.array([0.1, 0.3, 0.5]), 4, 4000
    random = np.random.default_rng(0)
    deviations = np.sqrt(2 * stored.var(ddof=1) / random.chisquare(2, draws))
    means = random.normal(stored.mean(), deviations / np.sqrt(3))
    values = np.column_stack(
        [np.tile(stored, (draws, 1)), random.normal(means, deviations, (added, draws)).T]
    )
    halves = 2.4469 * values.std(axis=1, ddof=1) / np.sqrt(7)  # Student's t for 7 seeds
    decided = np.abs(values.mean(axis=1) - 0.5) > halves

    spread = Spread(interval=tuple(estimate_interval(stored)), seeds=3)
    assert forecast.estimate_chance(claim, spread, added) == pytest.approx(decided.mean(), abs=0.02)


def test_a_ratio_is_forecast_by_its_logarithm():
    ratio = Spread(interval=(1.5 * np.exp(-0.4), 1.5 * np.exp(0.1)), seeds=3, is_ratio=True)
    difference = Spread(interval=(0.5 - 0.4, 0.5 + 0.1), seeds=3)
    chance = forecast.estimate_chance(PAPER.claims["leader-16-center"], ratio, 4)
    assert chance == forecast.estimate_chance(PAPER.claims["budgets-long"], difference, 4)


def test_the_needed_seeds_are_the_fewest_with_the_chance():
    claim, spread = PAPER.claims["budgets-long"], Spread(interval=(0.02, 0.55), seeds=6)
    needed = forecast.count_needed_seeds(claim, spread)
    fewer, enough = (forecast.estimate_chance(claim, spread, n) for n in (needed - 1, needed))
    assert fewer < 0.8 <= enough
    assert forecast.count_needed_seeds(claim, Spread(interval=(0.0, np.inf), seeds=6)) is None


def test_the_planned_runs_are_new_and_within_the_budget():
    assert sum(entry.count * entry.hours_per_seed for entry in load_plan().values()) < 31
    for (name, seed), methods in list_planned_runs().items():
        table = EXPERIMENTS[name].settings
        assert seed not in [*table.get("seeds", ()), *table.get("added_seeds", ())]
        assert len(set(methods)) == len(methods)
        assert set(methods) <= set(table.get("methods") or table["searches"])


@pytest.mark.parametrize(
    ("name", "seed", "files"),
    [
        ("dynamic-resnet8", 81_006, ["static-lr-0.2"]),
        ("dynamic-ramped", 81_008, ["ramped-lr-0.2"]),
        ("leader-4", 84_010, ["leader-lr-0.1", "easgd-lr-0.1"]),
        ("batch-size", 83_100, ["batch-8", "batch-32"]),
    ],
)
def test_a_planned_seed_stores_each_of_its_methods_once(name, seed, files, tmp_path, monkeypatch):
    experiment = EXPERIMENTS[name]
    stored_before = []

    def train(table, settings, work):
        assert settings["seed"] == seed
        stored_before.append(len(list(tmp_path.glob(f"{name}/*.json"))))
        if len(stored_before) == len(files):
            raise KeyboardInterrupt
        return {"steps_confirmed": None}

    def run_seed(seed):
        options = ReproductionOptions(
            directory=tmp_path, data=tmp_path, only=[name], seeds=[seed], processes=1
        )
        context = ExperimentContext(PAPER, options, io.StringIO())
        context.experiment = experiment
        check_seeds(context)
        run_experiment(context)
        return context.unfinished

    monkeypatch.setitem(_TRAINERS, experiment.settings["kind"], train)
    assert run_seed(seed)
    assert run_seed(seed) is run_seed(seed) is None
    assert stored_before == [*range(len(files)), len(files) - 1]
    paths = set(tmp_path.glob(f"{name}/*.json"))
    assert {path.name for path in paths} == {f"{file}-seed-{seed}.json" for file in files}
    for path in paths:
        settings = upgrade_references(json.loads(path.read_text())["settings"])
        assert settings == select_recorded(experiment.settings)
    with pytest.raises(UsageError, match="has no seed"):
        run_seed(seed + 100)


def judge_with_new_runs(name, tmp_path, store):
    """Judge an experiment's first runs, and those that ``store`` derives from copies of them."""
    directory = tmp_path / name
    shutil.copytree(RESULTS / name, directory)
    planned = {seed for experiment, seed in list_planned_runs() if experiment == name}
    for seed in planned:
        for path in directory.glob(f"*-seed-{seed}.json"):
            path.unlink()

    def copy_run(source, target, **values):
        document = json.loads((directory / f"{source}.json").read_text())
        document["values"] |= values
        (directory / f"{target}.json").write_text(json.dumps(document))

    store(copy_run, sorted(planned))
    options = ReproductionOptions(directory=tmp_path, only=[name], processes=1)
    result = run_paper(PAPER, options, io.StringIO())
    return {claim.id: claim for claim in result.claims}, result.raw[name], result.tables


@pytest.mark.parametrize("missing", [0, 1])
def test_new_seeds_count_once_all_have_run_and_only_for_their_methods(tmp_path, missing):
    def store(copy_run, seeds):
        for method, error in (("small-long", 8), ("large-long", 10)):
            (first,) = (RESULTS / "budgets").glob(f"{method}-lr-*-seed-85000.json")
            for seed in seeds[missing:]:
                name = first.stem.replace("85000", str(seed))
                copy_run(first.stem, name, test_error=error + (error == 10) * (seed % 2))

    claims, raw, tables = judge_with_new_runs("budgets", tmp_path, store)
    assert len(claims["budgets-samples"].seeds) == 6
    assert len(claims["budgets-long"].seeds) == (6 if missing else 20)
    if missing:
        assert "new_seeds" not in raw
        assert "of 6 seeds." in tables[-1].note
        return
    assert "of 20 seeds, or 6 for small-short, or 6 for large-short." in tables[-1].note
    extension = raw["new_seeds"]["claims"]["budgets-long"]
    parts = {k: v["value"]["difference"] for k, v in extension.items()}
    assert parts["alone"] == pytest.approx(2.5)
    assert parts["together"] == pytest.approx((6 * parts["earlier"] + 14 * 2.5) / 20)
    assert claims["budgets-long"].reason == "contradicted"


def test_the_hours_count_a_chosen_seed_once(tmp_path):
    shutil.copytree(RESULTS / "batch-size", tmp_path / "batch-size")

    def read_hours(**options):
        options = ReproductionOptions(
            directory=tmp_path, only=["batch-size"], processes=1, **options
        )
        return run_paper(PAPER, options, io.StringIO()).raw["batch-size"]["cpu_hours"]

    assert read_hours(seeds=[83_100], data=tmp_path) == read_hours()


def test_a_studys_new_seeds_join_the_fresh_ones_of_their_batch(tmp_path):
    def store(copy_run, seeds):
        for seed in seeds:
            for batch in (8, 32):
                steps = 32_000 // batch * (1 + seed % 2)
                copy_run(f"batch-{batch}", f"batch-{batch}-seed-{seed}", steps_of_seeds=[steps])

    claims, raw, tables = judge_with_new_runs("batch-size", tmp_path, store)
    (extension,) = raw["new_seeds"]["claims"].values()
    parts = {k: v["value"]["slope"] for k, v in extension.items()}
    assert parts["alone"] == pytest.approx(-1)
    assert parts["together"] == pytest.approx((10 * parts["earlier"] - 23) / 33)
    assert claims["batch-size-start"].value["slope"] == parts["together"]

    first = RESULTS / "batch-size" / "batch-8.json"
    earlier = json.loads(first.read_text())["values"]["steps_of_seeds"]
    median = np.median([*earlier, *[4000] * 12, *[8000] * 11])
    assert list(tables[-1].values[0][-2:]) == ["33 of 33", median]
    assert f"nesterov,8,{median:.0f}," in (tmp_path / "batch-size" / "steps.csv").read_text()


def test_a_new_seed_that_diverged_and_was_redrawn_has_missed_the_goal(tmp_path):
    def store(copy_run, seeds):
        for seed in seeds:
            for batch in (8, 32):
                steps = [None if (seed, batch) == (seeds[0], 8) else 32_000 // batch]
                name = f"batch-{batch}-seed-{seed}"
                copy_run(f"batch-{batch}", name, steps=32_000 // batch, steps_of_seeds=steps)

    claims, _, _ = judge_with_new_runs("batch-size", tmp_path, store)
    assert claims["batch-size-start"].value["censored"] == 1
