"""Advice from imported tables and from a small real study."""

import json
import math
import re
import shlex
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from shoal.cli import main
from shoal.papers.advice.recipe import format_recipe, plan_command_steps
from shoal.papers.recipes.config import parse_command
from shoal.papers.recipes.training import open_workload, train
from shoal.scaling import Measured
from shoal.study import CurveSpec, load_spec, run_study
from shoal.study.advise.advice import advise_workers, format_options
from shoal.study.advise.step_time import StepTime, summarize_steps
from shoal.study.advise.steps import (
    SettingsPredictor,
    StepsPredictor,
    explain_unusable_curve,
    select_curve,
)
from shoal.study.analysis.boundaries import RangeLocation
from shoal.study.storage.user_results import import_results
from shoal.study.summary import summarize_archive

BATCHES = (16, 64, 256, 1024, 4096)
TABLE = "global_batch,steps,lr\n" + "".join(f"{b},{100 + 102400 // b},{b / 1e4}\n" for b in BATCHES)
TIMING = ("--local-batch", "16", "--step-seconds", "1")
WORKLOAD = """
import torch
from shoal.study import Workload

def make(bias=False):
    x = torch.randn(512, 16, generator=torch.Generator().manual_seed(0))
    data = (x, x.sum(1))
    return Workload(name="line", model=lambda: torch.nn.Linear(16, 1, bias=bias),
                    loss=lambda output, y: (output[:, 0] - y) ** 2, train=data, val=data)
"""
STUDY = """
name = "line"
workload = "line.py:make"
global_batches = [1, 8, 64]
repeats = 1
goals = [{ metric = "val/loss", value = 0.01 }]
budget = { trials = 8, max_steps = 400, kappa = 1.0 }
curves.sgd.space.lr = { scale = "log", min = 0.005, max = 2.0 }
"""


def import_table(directory, text):
    (directory / "table.csv").write_text(text)
    import_results(directory / "table.csv", directory)
    return directory


@pytest.fixture(scope="module")
def table(tmp_path_factory):
    return import_table(tmp_path_factory.mktemp("table"), TABLE)


@pytest.fixture(scope="module")
def analysis(table):
    return summarize_archive(table, goals=()).analysis


@pytest.fixture
def advise(capsys):
    def run(*arguments, code=0):
        capsys.readouterr()
        result = main(["advise", "--json", "--no-report", *map(str, arguments)])
        out, error = capsys.readouterr()
        assert result == code and bool(out) == (code == 0), error
        return error if code else json.loads(out)

    return run


@pytest.mark.parametrize(("local", "c"), [(16, 1e-3), (32, 5e-3), (4, 2e-4)])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_fastest_worker_count_has_the_closed_form(analysis, local, c):
    a, g = 0.02, 1e-3
    time = StepTime(compute_seconds=a + g * local + c, worker_seconds=c)
    advice = advise_workers(select_curve(analysis), time, local)
    assert advice.fastest_workers == round(math.sqrt(1024 * (a + g * local) / (c * local)))
    assert "DiLoCo" in advice.notes[-1]


def test_free_communication_advises_the_critical_batch(analysis):
    advice = advise_workers(select_curve(analysis), StepTime(compute_seconds=9), 16, price=2)
    assert advice.chosen.global_batch == 1024
    assert advice.chosen.cost.value == pytest.approx(200 * 9 * 64 / 3600 * 2, rel=1e-3)
    assert advice.options[1].settings == {"lr": pytest.approx(32e-4)}
    assert [o.global_batch for o in advice.options if o.is_extrapolated] == [8192, 16384]


def test_headline_names_its_baseline_and_model(analysis):
    advice = advise_workers(select_curve(analysis), StepTime(compute_seconds=0.5), 16)
    assert advice.headline.startswith("64 workers reach the goal 32.5x sooner than 1, for 2.0x")
    assert "2.0x the samples" in advice.headline
    assert "modeled from one-worker steps of 0.5 s" in advice.headline
    assert advice.chosen.samples.value == pytest.approx(200 * 1024, rel=1e-3)


def test_nothing_is_predicted_below_the_measured_batches(analysis):
    predictor, time = select_curve(analysis), StepTime(compute_seconds=1)
    advice = advise_workers(predictor, time, 3)
    assert [option.workers for option in advice.options[:2]] == [6, 8]
    assert "sooner than 6," in advice.headline and "--local-batch 16" in " ".join(advice.notes)
    assert advise_workers(predictor, time, 3, deadline_seconds=1e9).workers == 6


def test_confirmed_steps_replace_the_search_minimum(analysis):
    confirmed = [SimpleNamespace(curve="imported", global_batch=1024, steps=300)]
    study = replace(analysis, goals=(replace(analysis.main, confirmed=confirmed),))
    assert StepsPredictor(study, "imported").predict_steps(256) == pytest.approx(750, rel=1e-3)


def test_step_time_from_a_run_ignores_resizes_and_pauses():
    workers = np.array([1.0] * 5 + [3.0] * 3)
    local, measured = summarize_steps(np.cumsum([9, 1, 1, 7, 1, 9, 2, 2]), workers, 8 * workers)
    assert local == 8
    assert StepTime(compute_seconds=0).calibrate(measured).seconds(5) == pytest.approx(3)


def test_step_time_is_a_mean():
    _, measured = summarize_steps(np.cumsum([9, 1, 1, 4]), np.ones(4), np.ones(4))
    assert measured == {1: 2}


def test_deadline_takes_the_cheapest_and_budget_the_fastest(table, advise):
    assert advise(table, *TIMING, "--deadline", "16m")["workers"] == 8
    assert advise(table, *TIMING, "--budget", "4.02", "--price", "2")["workers"] == 8


@pytest.mark.parametrize("limit", [("--deadline", "1s"), ("--budget", "0.1")])
@pytest.mark.slow
@pytest.mark.release_check
def test_impossible_limit_names_one_that_works(table, advise, limit):
    error = advise(table, *TIMING, *limit, code=2)
    assert advise(table, *TIMING, *re.search(r"(--\w+) ([\d.]*\w+)", error).groups())["workers"]


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        ("global_batch,steps\n8,100\n", (), "Add smaller and larger"),
        ("global_batch,steps\n8,410\n16,210\n32,110\n", (), "Add larger"),
        (TABLE + "16,9000,0.0001\n", (), "Run a larger"),
        ("global_batch,step,val/loss\n8,10,2\n", ("--goal", "val/loss<1"), "easier goal"),
    ],
)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_inconclusive_study_says_what_to_run(tmp_path, advise, text, options, message):
    assert message in advise(import_table(tmp_path, text), *TIMING, *options, code=3)


def test_optimum_at_a_boundary_asks_to_recenter(analysis):
    edges = {("imported", 16): [SimpleNamespace(place=RangeLocation.BOUNDARY)]}
    study = replace(analysis, goals=(replace(analysis.main, edges=edges),))
    assert "shoal study recenter" in explain_unusable_curve(study, "imported")


@pytest.mark.slow
@pytest.mark.release_check
def test_table_and_page_without_learning_rates(tmp_path, capsys):
    import_table(tmp_path, TABLE.replace("lr", "note"))
    assert main(["advise", str(tmp_path), *TIMING]) == 0
    lines = capsys.readouterr().out.splitlines()
    workers = re.match(r"This command: \S+ on (\d+) workers", lines[1])[1]
    assert lines[2] == f"shoal run --workers {workers} train.py"
    assert f"{workers} workers reach the goal" in (tmp_path / "report.html").read_text()
    (tmp_path / "report.html").unlink()
    assert main(["study", "curve", str(tmp_path)]) == 0
    page = (tmp_path / "report.html").read_text()
    assert f"{workers} workers reach the goal" in page
    assert all(line.partition(":")[2].strip(" .") in page for line in lines[:2])


@pytest.fixture
def spec(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "line.py").write_text(WORKLOAD)
    (tmp_path / "study.toml").write_text(STUDY)
    return load_spec("study.toml")


def train_recipe(path, **options):
    recipe = parse_command(str(path))
    with open_workload(recipe) as workload:
        return train(recipe, workload, workload.build(0), **options)["loss"]


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.release_check
def test_measure_advise_train(spec, tmp_path, advise, capsys):
    run_study(spec, tmp_path / "study", processes=1, confirm_seeds=3)
    advice = advise("study", "--local-batch", 8, "--deadline", "1d")
    assert any("measured on this machine" in note for note in advice["notes"])
    path = tmp_path / shlex.split(advice["command"])[-1]
    assert main(shlex.split(advice["command"])[1:]) == 0
    summary = json.loads(next(tmp_path.glob("runs/*/summary.json")).read_text())
    assert summary["steps"] == advice["options"][0]["max_steps"]
    assert train_recipe(path, run_dir="run") < 0.01
    assert advise("study", "--run", "run", "--recipe", path)["local_batch"] == 8
    path.write_text(path.read_text().replace("{}", "{bias = true}"))
    assert re.search("bias=False.*bias=True", advise("study", "--recipe", path, code=2))
    assert main(["run", "--advice", "study", str(path)]) == 2
    assert re.search("bias=False.*bias=True", capsys.readouterr().err)


@pytest.mark.parametrize(
    ("options", "most"), [((), None), (("--deadline", "16m"), 8), (("--budget", "2.01"), 8)]
)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_worker_limit_follows_the_constraint(table, advise, options, most):
    printed = advise(table, *TIMING, "--link", "local", *options)
    stored = Measured(table).advice
    if not options:
        time = {w: (100 + 6400 / w) * (1 + 2e-5 * (w - 1)) for w in range(1, 1025)}
        most = min(w for w in time if time[w] <= 1.05 * min(time.values()))
    assert stored.max_workers == printed["max_workers"] == pytest.approx(most, rel=0.01)
    assert stored.predict_steps(256) == pytest.approx(500, rel=1e-3)
    assert stored.optimizer == {"lr": pytest.approx(printed["workers"] * 16e-4)}


def test_learning_rate_falls_below_the_measured_batches(analysis):
    assert select_curve(analysis).predict_settings(4) == {"lr": pytest.approx(4e-4)}


def test_recipe_translates_betas_and_schedules(spec, analysis, tmp_path):
    fixed = {"beta1": 0.5, "warmup_steps": 2, "decay_steps": 200, "clip": 5.0}
    curve = CurveSpec(
        optimizer="adamw", space=spec.curves["sgd"].space, schedule="cosine", fixed=fixed
    )
    advice = advise_workers(select_curve(analysis), StepTime(compute_seconds=1), 512)
    advice.chosen.settings.update(fixed)
    (tmp_path / "r.toml").write_text(
        format_recipe(replace(spec, curves={"imported": curve}), advice)
    )
    settings = parse_command("r.toml").settings
    assert settings["optimizer"]["betas"] == [0.5, 0.999]
    assert settings["schedule"]["total_samples"] == 202 * 1024
    assert train_recipe("r.toml") < 0.01


@pytest.mark.parametrize("limit", [{"budget": 12_000}, {"deadline_seconds": 1000}])
def test_limits_and_quotes_are_for_the_steps_of_the_recipe(spec, analysis, tmp_path, limit):
    spec, predictor = replace(spec, curves={"imported": spec.curves["sgd"]}), select_curve(analysis)
    count_steps = plan_command_steps(spec, None, predictor)
    advice = advise_workers(
        predictor, StepTime(compute_seconds=1), 16, price=3600, count_steps=count_steps, **limit
    )
    (tmp_path / "r.toml").write_text(format_recipe(spec, advice))
    steps = parse_command("r.toml").settings["max_steps"]
    cost = steps * advice.workers
    assert advice.chosen.command_seconds == steps <= limit.get("deadline_seconds", math.inf)
    assert advice.chosen.command_cost == cost <= limit.get("budget", math.inf)
    lines = format_options(advice, "shoal run")
    assert lines[1].endswith(f"on {advice.workers} workers, for a cost of {cost:,}.")
    assert lines[2] == "shoal run" and max(map(len, lines)) <= 80
    assert sum(line.startswith("workers") for line in lines) == 1


@pytest.mark.parametrize("buckets", [1, 2, 7000])
@pytest.mark.parametrize("transfer_share", [0.1, 0.6, 5])
def test_step_time_is_that_of_buckets_sent_during_the_backward_pass(buckets, transfer_share):
    link = StepTime(compute_seconds=0).with_link("1gbit,0ms", buckets * 2**22)
    compute, end = link.transfer_seconds / transfer_share, 0
    for filled in np.linspace(0.45 * compute, compute, buckets + 1)[1:]:
        end = max(end, filled) + link.transfer_seconds / buckets
    assert link.calibrate({1: compute}).seconds(2) == pytest.approx(end)
    assert link.calibrate({2: end}).compute_seconds == pytest.approx(compute)


def test_a_model_of_one_tensor_hides_no_transfer():
    step_time = StepTime(compute_seconds=1).with_link("1gbit,0ms", 2**26, 2**26)
    assert step_time.seconds(2) == pytest.approx(1 + step_time.transfer_seconds)


def make_table(steps):
    return "global_batch,steps\n" + "".join(f"{b},{round(s)}\n" for b, s in steps)


CURVE = [(2**i, 500 * (1 + 128 / 2**i)) for i in range(4, 10)]


def test_steps_that_rise_again_limit_the_advice(tmp_path, capsys, advise):
    import_table(tmp_path, make_table([*CURVE, (1024, 1100)]))
    advice = advise(tmp_path, *TIMING)
    assert advice["fastest_workers"] == 32 and advice["workers"] == 8
    assert main(["advise", str(tmp_path), "--no-report", *TIMING]) == 0
    assert re.search(
        "shoal warning: .*rise again.*1,100 at 1,024", " ".join(capsys.readouterr().out.split())
    )


def test_advice_at_the_edge_of_a_study_says_so(tmp_path, advise):
    import_table(tmp_path, make_table([*CURVE, (1024, 1100)]))
    assert "more workers may pay" not in str(advise(tmp_path, *TIMING)["warnings"])
    assert "more workers may pay" in str(advise(tmp_path, *TIMING, "--budget=1e6")["warnings"])
    largest = advise(tmp_path, *TIMING, "--budget=1e6")["options"][-1]
    budget = 1.000001 * largest["workers"] * largest["command_seconds"] / 3600
    spent = advise(tmp_path, *TIMING, f"--budget={budget}")
    assert spent["workers"] == largest["workers"]
    assert "more workers may pay" not in str(spent["warnings"])


def test_poor_fit_widens_the_intervals_and_ends_extrapolation(tmp_path, advise):
    steps = [(b, s * (1.25 if b == 64 else 1) + repeat) for b, s in CURVE for repeat in range(5)]
    advice = advise(import_table(tmp_path, make_table(steps)), *TIMING)
    (option,) = (o for o in advice["options"] if o["global_batch"] == 64)
    assert option["steps"][2] >= 1875 and advice["fastest_workers"] == 32
    assert "fits poorly" in advice["warnings"][0]


def test_wide_interval_is_in_the_headline(tmp_path, advise):
    advice = advise(
        import_table(tmp_path, make_table([(16, 5000), (64, 1100), (1024, 600)])), *TIMING
    )
    assert advice["headline"].startswith("Uncertain") and "too wide" in advice["warnings"][-1]


def test_unconverged_tuning_names_the_trials_to_run(analysis):
    settings = replace(analysis.settings, grid=(0, 1))
    study = replace(analysis, settings=settings, still_falls=(("imported", 64),))
    (warning,) = select_curve(study).warnings
    assert "batch 64" in warning and "budget.trials to 2" in warning
    assert not select_curve(analysis).warnings


def test_uneven_sweep_uses_every_run_and_stores_the_goal(tmp_path, advise):
    rows = [
        f"b{b}k{k},{b},{0.004 * 2**k},{t},{2 * 0.5 ** (t / s / (1 + k * k))}\n"
        for b, s in CURVE
        for k in ((0,) if b == 512 else (-1, 0, 1))
        for t in range(100, 5000, 100)
    ]
    import_table(tmp_path, "run,batch_size,lr,step,val_loss\n" + "".join(rows))
    advice = advise(tmp_path, *TIMING, "--goal", "val/loss<1")
    assert advice["options"][0]["settings"]["lr"] == pytest.approx(0.004)
    assert "batch 512 has 1 of up to 3" in advice["warnings"][0]
    assert Measured(tmp_path).advice.goal == "val/loss<1.0"
    assert "histories" in advise(tmp_path, *TIMING, "--goal", "val/loss<3", code=3)


@pytest.mark.parametrize("seconds", ["1e308", "1e-323"])
def test_absurd_step_time_is_refused(table, advise, seconds):
    assert "1e-12" in advise(table, "--local-batch", 16, "--step-seconds", seconds, code=2)


def test_huge_batches_and_tiny_times_stay_readable(tmp_path, analysis):
    import_table(tmp_path, make_table([(b * 10**9, s) for b, s in CURVE]))
    predictor = select_curve(summarize_archive(tmp_path, goals=()).analysis)
    advice = advise_workers(predictor, StepTime(compute_seconds=1), 1)
    assert advice.workers == pytest.approx(128e9, rel=0.01)
    advice = advise_workers(select_curve(analysis), StepTime(compute_seconds=1e-6), 256, price=1)
    text = "\n".join(format_options(advice, "shoal run"))
    assert "worker time" in text and not re.search(r"\de-|0\.00 ", text)


def test_curve_json_has_the_fit(table):
    document = summarize_archive(table, goals=()).to_dict(table)
    fit = json.loads(json.dumps(document, allow_nan=False))["goals"][0]["fits"]["imported"]
    assert fit["b_crit"] == pytest.approx([1024] * 3, rel=0.02) and fit["is_usable"]
    assert fit["s_min"][1] < fit["s_min"][0] < fit["s_min"][2]


@pytest.mark.parametrize(("batch", "decay"), [(32, 8192), (4, 64_600), (4096, 138)])
def test_decay_is_interpolated_and_outlasts_the_predicted_steps(
    analysis, monkeypatch, batch, decay
):
    lengths = {16: 16384, 64: 4096, 256: 1024, 1024: 256, 4096: 64}
    monkeypatch.setattr(
        SettingsPredictor, "_get_best_settings", lambda _, b: {"decay_steps": lengths[b]}
    )
    settings = select_curve(analysis).predict_settings(batch)
    assert settings["decay_steps"] == pytest.approx(decay, rel=0.01)
