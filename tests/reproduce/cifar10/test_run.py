"""The CIFAR-10 experiments, reduced to a few steps on generated data."""

import json
import runpy
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from scipy.stats import mannwhitneyu, ttest_ind

from shoal.errors import ResumableStop, UsageError
from shoal.migrate.modules import upgrade_references
from shoal.papers.recipes.models import cnn7
from shoal.papers.recipes.smoke_data import write_smoke_data
from shoal.papers.reproduce.cifar10 import criteria, precision, training
from shoal.papers.reproduce.cifar10.run import _TRAINERS, select_recorded
from shoal.papers.reproduce.models import workloads
from shoal.papers.reproduce.paper import load_paper, merge
from shoal.papers.reproduce.result import describe_environment
from shoal.papers.reproduce.statistics import estimate_censored_shift
from tests.reproduce.support import run, select, shown

PAPER = load_paper("cifar10")
TABLES = {experiment.name: experiment.settings for experiment in PAPER.experiments}
STORED = Path(__file__).parents[3] / "results" / "cifar10"
SPEEDUPS = ("leader-16-center", "leader-16-mean")
NARROW = {
    "added_seeds": [],
    "settings": {"workload_parameters": {"verify": False, "width": 2, "holdout": 16}},
}
SIMULATED = {
    "seeds": [1, 2],
    "settings": {"local_batch": 1, "samples": 64, "evaluate_every_samples": 32, "probe_samples": 4},
}
SHORT_RULE = {"rule": {"sync_every": 2}}
LEADER = merge(
    SIMULATED,
    {
        "timing": {"samples": 64},
        "tuning": {"samples": 16, "workload_parameters": {"holdout": 64}},
        "methods": {"leader": SHORT_RULE, "easgd": SHORT_RULE},
    },
)
REDUCED = {
    "elastic": {
        "events": [{"at_samples": 64, "join": 1}, {"at_samples": 128, "kill": 1, "name": "w0"}],
        "settings": {"epochs": 2, "local_batch": 4},
    },
    "dynamic-resnet8": {
        "workers": [2, 8],
        "grow_at_samples": 304,
        "seeds": [1],
        "settings": {"epochs": 2, "local_batch": 16},
    },
    "batch-size": {
        "searches": {"2048": {"confirm_seeds": 2, "budget": {"trials": 2, "max_steps": 8}}},
        "settings": {
            "workload_parameters": {"val_samples": 16},
            "confirm_seeds": 2,
            "goals": [{"metric": "val/cross_entropy_error", "value": 2.32}],
            "budget": {"max_steps": 8},
        },
    },
    "leader-4": LEADER,
    "leader-control": merge(
        SIMULATED,
        {
            "methods": {
                "leader": SHORT_RULE,
                "no-pull": SHORT_RULE,
                "single": {"samples": 4, "evaluate_every_samples": 2},
            }
        },
    ),
    "leader-16": merge(
        LEADER,
        {
            "methods": {
                "leader": {"rule": {"global_sync_every": 4}},
                "single": {"samples": 64, "timing": {"samples": 64}, "tuning": {"samples": 64}},
            }
        },
    ),
}


@pytest.fixture
def reproduce(tmp_path, monkeypatch):
    write_smoke_data("cifar10", tmp_path / "data")
    monkeypatch.setattr(criteria, "COLLAPSED_ERROR", 100.0)  # The labels are random.
    monkeypatch.setattr(training, "_PATIENT_OPTIONS", ())

    def reproduce(name, data=tmp_path / "data", **changes):
        paper = select("cifar10", {name: merge(NARROW, REDUCED[name], changes)})
        if searches := paper.experiments[0].settings.get("searches"):
            paper.experiments[0].settings["searches"] = {"2": searches["8"], "4": searches["2048"]}
        return run(paper, tmp_path / "out", data=data)

    reproduce.out = tmp_path / "out"
    return reproduce


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "dynamic-resnet8",
        "leader-4",
        "leader-control",
        pytest.param("leader-16", marks=pytest.mark.release_check),
        pytest.param("elastic", marks=[pytest.mark.release_check, pytest.mark.processes]),
        pytest.param("batch-size", marks=[pytest.mark.release_check, pytest.mark.processes]),
    ],
)
@pytest.mark.release_check
def test_verdicts_follow_from_the_stored_runs_alone(reproduce, name, tmp_path):
    assert {claim.verdict for claim in reproduce(name, None).claims} == {"not run"}
    trained = reproduce(name).to_dict()
    assert "not run" not in {claim["verdict"] for claim in trained["claims"]}
    assert trained["raw"][name]["cpu_hours"] > 0
    judged = reproduce(name, None).to_dict()
    assert (judged["claims"], judged["tables"]) == (trained["claims"], trained["tables"])

    stored = sorted((tmp_path / "out" / name).glob("*.json"))
    assert not any(str(tmp_path) in path.read_text() for path in stored)
    with pytest.raises(UsageError, match="other settings"):
        reproduce(name, None, settings={"seed": 5})
    stored[0].unlink()
    assert {claim.verdict for claim in reproduce(name, None).claims} == {"not run"}


@pytest.mark.slow
@pytest.mark.release_check
def test_an_interrupted_experiment_repeats_only_the_missing_run(reproduce, monkeypatch, capsys):
    simulate, calls = training.simulate, []

    def interrupt_second(setup, checkpoints, **options):
        calls.append((setup.rule.name, checkpoints.name))
        if len(calls) == 2:
            raise KeyboardInterrupt
        return simulate(setup, checkpoints, **options)

    monkeypatch.setattr(training, "simulate", interrupt_second)
    with pytest.raises(ResumableStop, match="1 of at least 12 runs"):
        reproduce("leader-4", seeds=[1])
    reproduce("leader-4", seeds=[1])
    assert len(calls) == 13 and len(set(calls)) == 12 and calls[1] == calls[2]
    assert "of this run's 64 samples" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.release_check
def test_a_rate_at_the_edge_of_its_grid_withholds_the_claims(reproduce, monkeypatch):
    def train(table, settings, work):
        error = {"linear": 30.0, "dynamic": 20.0}[settings["scaling"]["name"]]
        return {"curves": {"val": [(1, error)]}, "test_error": error, "spike": error}

    monkeypatch.setitem(_TRAINERS, "dynamic", train)
    inside = reproduce("dynamic-resnet8", seeds=[1, 2])
    assert {claim.verdict for claim in inside.claims if "resnet8" in claim.id} == {"shown"}
    shutil.rmtree(reproduce.out)
    at_edge = reproduce("dynamic-resnet8", seeds=[1, 2], tuned={"static": 0.4})
    assert {claim.verdict for claim in at_edge.claims if "resnet8" in claim.id} == {"not shown"}
    assert any("static is at the edge" in caveat for caveat in at_edge.caveats)


@pytest.mark.slow
@pytest.mark.release_check
def test_the_grid_grows_while_its_largest_rate_is_the_best(tmp_path, monkeypatch):
    errors = {0.025: 8.9, 0.05: 7.7, 0.1: 7.8, 0.2: 7.5, 0.4: 8.0}

    def train(table, settings, work):
        error = errors[settings["optimizer"]["lr"]]
        return {"error": error, "test_error": error}

    monkeypatch.setitem(_TRAINERS, "budget", train)
    rates = {method: [0.05, 0.1, 0.2] for method in TABLES["budgets"]["methods"]}
    result = run(select("cifar10", {"budgets": {"rates": rates}}), tmp_path, data=tmp_path)
    assert [lr for _, lr, _ in result.tables[0].values] == [0.2] * 4


@pytest.mark.slow
@pytest.mark.release_check
def test_a_growing_fleet_ramps_its_rate_and_normalizes_whole_batches(tmp_path, monkeypatch):
    data = write_smoke_data("cifar10", tmp_path) | {"holdout": 64, "width": 2}
    table = TABLES["dynamic-resnet8"] | {"workers": [4, 8]}
    table |= {"grow_at_samples": [256, 448], "shrink_at_samples": [384]}
    data["precision"] = "float32"
    own = {"workload_parameters": data, "epochs": 2, "optimizer": {"lr": 0.01}, "seed": 0}
    settings = merge(table["settings"], own, {"grows": True})
    settings |= {
        "scaling": {"name": "dynamic", "reference_batch": 16},
        "schedule": {"name": "constant"},
    }
    sizes, normalize = [], torch.nn.functional.batch_norm

    def record(x, mean, var, weight, bias, is_training, *rest):
        sizes.extend([len(x)] * is_training)
        return normalize(x, mean, var, weight, bias, is_training, *rest)

    monkeypatch.setattr(torch.nn.functional, "batch_norm", record)
    training.train_growing(table, settings, tmp_path)
    (path,) = (tmp_path / "run/metrics").iterdir()
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    workers = [4] * 16 + [8] * 4 + [4] * 4 + [8] * 2
    assert [row["workers"] for row in rows] == workers
    ramp = [0.01 * (1 + t / 16) for t in range(4)]
    assert [row["lr"] for row in rows[16:]] == pytest.approx(ramp + [0.01] * 4 + ramp[:2])
    assert sizes == [4 * count for count in workers for _ in range(7)]


def test_a_ramped_batch_takes_its_new_workers_step_by_step():
    table = {"workers": [2, 8], "grow_at_samples": 100, "shrink_at_samples": [400]}

    def list_events(ramp_steps):
        events = training.list_resizes(table, 10, ramp_steps)
        return [(event.at_samples, event.kind, event.workers) for event in events]

    leave = (400, "leave", 6)
    assert list_events(0) == [(100, "join", 6), leave]
    assert list_events(3) == [(120, "join", 2), (160, "join", 2), (220, "join", 2), leave]


@pytest.mark.slow
def test_the_manual_follows_from_the_stored_runs():
    script = runpy.run_path(str(STORED.parents[1] / "docs" / "verdicts.py"))
    result = script["judge_stored_runs"]()
    assert all(len(line) <= 80 for table in result.tables for line in table.lines(80))
    for path, text in script["render_pages"](result).items():
        assert path.read_text("utf-8") == text, "Run python docs/verdicts.py."


def test_every_stored_run_comes_from_the_command():
    """A run that other code made says so in its environment, as those with `kernels` did."""
    paths = sorted(STORED.glob("*/*.json"))
    assert paths
    for path in paths:
        stored = json.loads(path.read_text())
        settings = upgrade_references(stored["settings"])
        assert settings == select_recorded(TABLES[path.parent.name]), path
        environment = stored["values"]["environment"]
        expected = set(describe_environment())
        if environment["shoal"] in ("0.3.0", "0.4.0"):
            expected.remove("processor")
        assert environment.keys() == expected, path


@pytest.mark.slow
@pytest.mark.release_check
def test_added_seeds_reuse_the_stored_runs_and_count_only_together(reproduce, monkeypatch):
    trained = []

    def train(table, settings, work):
        trained.append(settings["seed"])
        return {"curves": {"val": [(1, 20.0)]}, "test_error": 20.0, "spike": 0.0}

    def list_seeds(result):
        return {claim.seeds for claim in result.claims if "resnet8" in claim.id}

    monkeypatch.setitem(_TRAINERS, "dynamic", train)
    reproduce("dynamic-resnet8")
    assert list_seeds(reproduce("dynamic-resnet8", added_seeds=[2])) == {(1, 2)}
    assert trained == [1, 1, 1, 2, 2, 2]
    incomplete = reproduce("dynamic-resnet8", None, added_seeds=[2, 3])
    assert list_seeds(incomplete) == {(1,)}
    assert any("on 1 of its 3 seeds" in caveat for caveat in incomplete.caveats)


def test_a_resumed_run_still_kills_its_first_worker():
    table = TABLES["elastic"]
    log = [{"kind": "worker_started"}] * 4 + [{"kind": "script", "action": "join", "names": []}]
    workers, (kill, *others) = training.continue_script(table, log)
    assert (workers, kill["name"], others) == (4, "w4", table["events"][2:])
    assert training.continue_script(table, []) == (2, table["events"])


@pytest.mark.parametrize(
    ("errors", "rate"),
    [
        ({0.1: 30, 0.2: 29, 0.4: 90}, 0.1),
        ({0.1: 30, 0.2: 29, 0.4: None}, 0.1),
        ({0.1: 30, 0.2: 29, 0.4: 20}, 0.2),
        ({0.1: 30, 0.2: 88}, None),
    ],
)
def test_a_rate_whose_double_collapses_is_rejected(errors, rate):
    assert criteria.choose_rate(errors) == rate


@pytest.mark.parametrize(
    ("easgd_steps", "verdicts"),
    [
        ((160, 161, 162), [True, True]),
        ((120, 121, 122), [False, True]),
        ((140, 160, 180), [False, True]),
        ((105, 400, 400), [False, False]),
    ],
)
def test_a_speedup_is_judged_by_its_interval(easgd_steps, verdicts):
    def run(steps):
        curve = [(steps, 40.0), (500, 34.0 if steps == 100 else 38.0)]
        return {"curves": {"mean": curve, "center": curve}, "step_seconds": {"1 Gbit/s": 0.02}}

    runs = {"leader": [run(100)] * 3, "easgd": [run(steps) for steps in easgd_steps]}
    judged = [PAPER.claims[id].judge(runs) for id in SPEEDUPS]
    assert [claim.verdict == "shown" for claim in judged] == verdicts
    assert judged[0].value["level"] == 40


def test_a_speedup_over_a_baseline_that_misses_the_level_is_a_lower_bound():
    def run(error):
        curve = [(100, error), (200, error)]
        return {"curves": {"mean": curve, "center": curve}, "step_seconds": {"1 Gbit/s": 0.02}}

    for id in SPEEDUPS:
        claim = PAPER.claims[id].judge({"leader": [run(45.0)] * 3, "easgd": [run(46.0)] * 3})
        assert claim.value["speedup_at_least"] == pytest.approx(2)


@pytest.mark.parametrize(
    ("curve", "ended"),
    [([], "diverged"), ([(100, 30.0)], "diverged"), ([(100, 30.0), (900, 100.0)], "finished")],
)
def test_a_diverged_run_does_not_count_with_its_last_good_value(curve, ended):
    def run(curve, **more):
        curves = {"mean": curve, "center": curve}
        return {"curves": curves, "step_seconds": {"1 Gbit/s": 0.02}, **more}

    fast, slow, diverged = run([(100, 30.0)]), run([(900, 30.0)]), run(curve, ended=ended)
    for id in ("leader-4-tie", *SPEEDUPS):
        assert shown(PAPER, id, {"leader": [fast] * 3, "easgd": [slow] * 3})
        assert not shown(PAPER, id, {"leader": [fast, fast, diverged], "easgd": [slow] * 3})
        assert not shown(PAPER, id, {"leader": [fast] * 3, "easgd": [slow, slow, diverged]})


@pytest.mark.parametrize(
    ("losses", "is_shown"),
    [([0.7, 0.72, 0.74], True), ([0.44, 0.72, 1.0], False), ([0.0], False)],
)
def test_a_difference_is_judged_by_its_interval(losses, is_shown):
    runs = {"dynamic": [{"test_error": 20 + loss} for loss in losses]}
    runs["static"] = [{"test_error": 20}] * len(losses)
    assert shown(PAPER, "dynamic-resnet8-static", runs) == is_shown


def test_runs_that_all_collapse_do_not_match():
    runs = [{"curves": {"mean": [(1, 90.0)], "center": [(1, 90.0)]}, "test_error": 90.0}] * 3
    for id in ("leader-4-tie", "dynamic-resnet8-static"):
        claim = PAPER.claims[id].judge(
            dict.fromkeys(("leader", "easgd", "dynamic", "static"), runs)
        )
        assert (claim.verdict, claim.value) == ("not shown", "a run collapsed")


def test_batch_sizes_are_judged_on_the_fresh_seeds():
    def judge(small, large):
        searches = [
            {"global_batch": 128, "steps": 374, "steps_of_seeds": small},
            {"global_batch": 512, "steps": 260, "steps_of_seeds": large},
        ]
        return PAPER.claims["batch-size-curve"].judge({"nesterov": searches})

    small, large = [447, 537, 537, 644], [181, 217, 260]
    claim = judge(small, large)
    welch = ttest_ind(np.log(large), np.log(small), equal_var=False).confidence_interval()
    assert claim.value["interval"] == pytest.approx(np.array(welch) / np.log(4))
    assert claim.verdict == "not shown"
    assert judge(small, small).verdict == "shown"
    assert judge(small, [*small, None]).verdict == "shown"
    assert judge([*small, None], small).reason == "too few seeds"
    assert "2 of 7 fresh seeds missed" in judge(small, [447, None, None]).value
    assert judge(small, []).verdict == "not shown"


def test_the_censored_interval_inverts_the_rank_test_for_any_censored_values():
    random = np.random.default_rng(0)
    before, after = np.sort(random.normal(size=10)), np.sort(random.normal(size=5))
    low, high = estimate_censored_shift(before, after)
    shifts = (low - 1e-9, low + 1e-9, high - 1e-9, high + 1e-9)
    rejected = [mannwhitneyu(after - s, before, method="exact").pvalue <= 0.05 for s in shifts]
    assert rejected == [True, False, False, True]
    before[-1] = after[-1] = np.nan
    wider = estimate_censored_shift(before, after)
    assert -np.inf < wider[0] <= low and wider[1] == np.inf


@pytest.mark.parametrize(
    ("id", "differences", "reason"),
    [
        ("dynamic-fcn-linear", [-2.0, -2.1, -2.2], ""),
        ("dynamic-fcn-linear", [2.0, 2.1, 2.2], "contradicted"),
        ("dynamic-fcn-linear", [-0.1, 0.0, 0.1], "no such effect at this scale"),
        ("dynamic-fcn-linear", [-1.0, 0.0, 1.0], "too few seeds"),
        ("dynamic-fcn-linear", [2.0], "too few seeds"),
        ("dynamic-fcn-linear", [70.0], "no valid measurement"),
        ("leader-4-tie", [-1.0, 0.0, 1.0], "too few seeds"),
        ("leader-4-tie", [-2.0, -2.1, -2.2], "better than claimed"),
        ("leader-4-tie", [2.0, 2.1, 2.2], "contradicted"),
        ("leader-control-pull", [-2.0, -2.1, -2.2], ""),
        ("budgets-long", [0.8, 0.9, 1.0], "contradicted"),
    ],
)
def test_a_claim_that_is_not_shown_has_a_reason(id, differences, reason):
    def run(error):
        curves = {model: [(1, error)] for model in ("mean", "center")}
        return {"curves": curves, "test_error": error, "ended": "finished"}

    baselines = ("static", "linear", "easgd", "no-pull", "single", "small-long")
    runs = {name: [run(20)] * len(differences) for name in baselines}
    for name in ("dynamic", "leader", "large-long"):
        runs[name] = [run(20 + difference) for difference in differences]
    assert PAPER.claims[id].judge(runs).reason == reason


@pytest.mark.slow
@pytest.mark.release_check
def test_seeds_train_apart_and_share_their_baseline_and_precision(tmp_path, monkeypatch):
    trained = []

    def train(table, settings, work):
        trained.append((settings["seed"], settings["workload_parameters"]["precision"]))
        return {"curves": {"val": [(1, 20.0)]}, "test_error": 20.0, "spike": 0.0}

    def run_seed(name, seed, is_native):
        monkeypatch.setattr(precision, "has_native_bf16", lambda: is_native)
        return run(paper, tmp_path, data=tmp_path, only=[name], seeds=[seed])

    monkeypatch.setitem(_TRAINERS, "dynamic", train)
    once, repeated = "dynamic-resnet8", "dynamic-resizing"
    paper = select("cifar10", {n: {"seeds": [1, 2], "added_seeds": []} for n in (once, repeated)})
    assert f"--only {once}" in run_seed(repeated, 1, False).not_run[f"{repeated}-static"]
    run_seed(once, 1, True)
    run_seed(once, 2, False)
    result = run_seed(repeated, 2, True)
    assert trained == [(1, "float32")] * 2 + [(1, "bf16")] * 3 + [(2, "float32")] * 5
    assert result.raw[repeated]["precision"] == (
        "float32 for linear and dynamic but bf16 for static in 1 of 2 seeds; float32 in 1 of 2 seeds"
    )
    with pytest.raises(UsageError, match="has no seed 3"):
        run_seed(once, 3, True)
    with pytest.raises(UsageError, match="--seed needs --only"):
        run(paper, tmp_path, data=tmp_path, seeds=[1])


@pytest.mark.slow
@pytest.mark.release_check
def test_the_averaged_worker_takes_a_simulated_workers_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(training, "_ERROR", "cross_entropy_error")
    data = write_smoke_data("cifar10", tmp_path) | {"width": 2, "precision": "float32"}
    table = TABLES["leader-control"]
    own = {"local_batch": 1, "samples": 128, "evaluate_every_samples": 64, "models": ["mean"]}
    settings = merge(
        table["settings"], table["methods"]["single"], own, {"workload_parameters": data}
    )
    curves = training.train_control(table, settings, tmp_path)["curves"]
    del settings["average_decay"]
    simulated = training.train_control(table, settings, tmp_path)["curves"]["mean"]
    np.testing.assert_allclose(curves["last"], simulated, rtol=1e-4)
    assert curves["average"] != curves["last"]
    forgetful = training.train_control(table, settings | {"average_decay": 0.0}, tmp_path)["curves"]
    np.testing.assert_allclose(forgetful["average"], simulated, rtol=1e-4)


@pytest.mark.slow
def test_each_budget_is_tuned_and_judged(tmp_path, monkeypatch):
    split = torch.ones(8, 1, 28, 28), torch.zeros(8, dtype=torch.int64)
    task = SimpleNamespace(train=split, validation=split, test=split)
    monkeypatch.setattr(workloads, "image_task", lambda name: task)
    methods = {name: {"global_batch": 2, "steps": 8} for name in TABLES["budgets"]["methods"]}
    paper = select("cifar10", {"budgets": {"methods": methods, "seeds": [1, 2]}})
    monkeypatch.setattr(criteria, "COLLAPSED_ERROR", 100.0)
    result = run(paper, tmp_path, data=tmp_path)
    assert [claim.seeds for claim in result.claims] == [(1, 2)] * 3
    assert all(any(tmp_path.glob(f"budgets/tuning-{name}-*")) for name in methods)
    assert run(paper, tmp_path).to_dict()["claims"] == result.to_dict()["claims"]


@pytest.mark.parametrize("in_bf16", [False, True])
def test_pooling_first_changes_no_gradient(in_bf16):
    model, x = cnn7(10, 4, dropout=0.0), torch.randn(2, 3, 28, 28)

    def differentiate():
        with torch.autocast("cpu", torch.bfloat16, enabled=in_bf16):
            return torch.autograd.grad(model(x).square().sum(), list(model.parameters()))

    expected = differentiate()
    assert isinstance(workloads.pool_before_relu(model)[1], torch.nn.MaxPool2d)
    assert all(map(torch.equal, differentiate(), expected))
