"""The noise scale that a run measures, against per-sample gradients from plain PyTorch."""

import copy
import json
import math
import re

import pytest
import torch
from torch import nn

import shoal
from shoal._support.journal import Journal, read
from shoal.cli import main
from shoal.launcher.outputs.noise_scale import (
    format_noise,
    format_options,
    is_faster_with_more,
    summarize_noise,
)
from shoal.launcher.outputs.summary import build_summary
from shoal.report import write_run_report
from shoal.report.run import load_run
from tests.support.threads import run_workers

X = torch.randn(4096, 40, generator=torch.Generator().manual_seed(0))
Y = X[:, 0] + 0.5 * torch.randn(4096, generator=torch.Generator().manual_seed(1))


def compute_loss(model, x, y):
    return (model(x)[:, 0] - y).square().mean()


def create_line():
    model = nn.Linear(40, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def train(model, optimizer, steps, *, micro_batch=8, local_batch=32, **options):
    with shoal.init(model, optimizer, **options) as fleet:
        sizes = {"local_batch": local_batch, "micro_batch": micro_batch}
        for x, y in fleet.steps((X, Y), max_steps=steps, **sizes):
            fleet.backward(compute_loss(model, x, y))
            fleet.clip_grad_norm_(0.01)
            fleet.step()


def read_rows(run):
    return [row for path in run.glob("metrics/*.jsonl") for row in read(path)]


@pytest.mark.parametrize("micro_batch", [8, 32])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_estimate_is_that_of_the_per_sample_gradients(tmp_path, capsys, micro_batch):
    model = create_line()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    train(model, optimizer, 128, micro_batch=micro_batch, run_dir=tmp_path)
    gradients = -2 * Y[:, None] * X
    expected = float(gradients.var(0).sum() / gradients.mean(0).square().sum())
    assert main(["advise", str(tmp_path), "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    value, low, high = result["samples"]
    assert low < expected < high and value == pytest.approx(expected, rel=0.2)
    (option,) = result["options"]
    assert (option["workers"], option["global_batch"]) == (2, 64)
    assert option["time"][0] == pytest.approx((1 + value / 64) / (1 + value / 32))
    assert build_summary(tmp_path, 0)["noise_scale"] == result


@pytest.mark.slow
@pytest.mark.release_check
def test_page_and_command_describe_the_estimate(tmp_path, capsys):
    model = create_line()
    train(model, torch.optim.SGD(model.parameters(), lr=0.1), 127, run_dir=tmp_path)
    assert main(["advise", str(tmp_path)]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert re.search("2 workers at global batch 64 .* same loss .* steps .* retuning", lines[0])
    assert "During training" in lines[2] and "modeled time" in lines[3]
    page = write_run_report(tmp_path).read_text()
    assert lines[0] in page and "<code>shoal study run</code>" in page
    assert main(["advise", str(tmp_path), "--budget=1"]) == 2

    with Journal(tmp_path / "events.jsonl") as events:
        events.append({"kind": "wanted_workers", "wanted": 2, "reason": "batch", "step": 64})
    assert main(["advise", str(tmp_path)]) == 0
    (line,) = capsys.readouterr().out.splitlines()
    assert "has a growing batch" in line
    assert "By the gradient noise" not in write_run_report(tmp_path).read_text()


def test_run_without_measurements_says_how_to_get_them(tmp_path, capsys):
    model = create_line()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    train(model, optimizer, 20, run_dir=tmp_path, noise_scale=False)
    assert not any("noise" in row for row in read_rows(tmp_path))
    assert main(["advise", str(tmp_path)]) == 3
    assert "noise_scale=True" in capsys.readouterr().err


@pytest.mark.parametrize("create", [torch.optim.SGD, torch.optim.Adam])
def test_comparing_consecutive_steps_leaves_training_unchanged(tmp_path, create):
    def run(name, **options):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(40, 1000), nn.Dropout(), nn.Linear(1000, 1))
        optimizer = create(model.parameters(), lr=0.01)
        train(model, optimizer, 12, micro_batch=32, run_dir=tmp_path / name, **options)
        return [*model.parameters(), torch.get_rng_state()]

    assert all(map(torch.equal, run("on"), run("off", noise_scale=False)))
    assert [row["step"] for row in read_rows(tmp_path / "on") if "noise" in row] == [
        4,
        6,
        8,
        10,
        12,
    ]


def test_consecutive_steps_of_plain_sgd_are_corrected_for_curvature(tmp_path):
    """At the optimum, a = 2 lr gives the noise scale B (2 - a) / a, and a negative product."""
    model = create_line()
    with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.2), run_dir=tmp_path) as fleet:
        for x, y in fleet.steps((X, Y), max_steps=256, local_batch=128):
            fleet.backward(compute_loss(model, x, y))
            fleet.step()
    noise = read_rows(tmp_path)[-15]["noise"]
    assert noise["rate"] == pytest.approx(0.2, rel=1e-3)
    last_third = build_summary(tmp_path, 0)["noise_scale"]["periods"][-1]
    assert last_third["samples"][0] == pytest.approx(128 * 1.6 / 0.4, rel=0.3)


@pytest.mark.parametrize("precision", ["fp32", "fp16"])
def test_adam_and_weights_give_the_preconditioned_norms(tmp_path, precision):
    model = create_line()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with shoal.init(model, optimizer, run_dir=tmp_path, precision=precision) as fleet:
        pieces = []
        for x, y in fleet.steps((X, Y), max_steps=12, local_batch=16, micro_batch=8):
            weight = 3 + 4 * (len(pieces) % 2)
            gradient = 2 * (x @ model.weight[0].detach() - y) @ x / len(x)
            pieces.append((weight / 10, gradient, copy.deepcopy(optimizer.state[model.weight])))
            fleet.backward(compute_loss(model, x, y), weight=weight)
            fleet.step()
    state = pieces[-1][2]
    moments = state["exp_avg_sq"][0] / (1 - 0.999 ** state["step"])
    moments += 0.01 * moments.mean()
    squares = sum(share * (g**2 / moments).sum() for share, g, _ in pieces[-2:])
    mean = sum(share * g for share, g, _ in pieces[-2:])
    noise = read_rows(tmp_path)[-1]["noise"]
    assert noise["squares"] == pytest.approx(float(squares), rel=0.01)
    assert noise["mean_square"] == pytest.approx(float((mean**2 / moments).sum()), rel=0.01)


@pytest.mark.slow
@pytest.mark.release_check
def test_workers_measure_what_one_does_and_training_is_unchanged(tmp_path):
    def run(name, workers, **options):
        def work(world):
            torch.manual_seed(0)
            # The middle layer is large enough to be sampled, and fills a bucket during backward.
            model = nn.Sequential(
                nn.Linear(40, 300), nn.Dropout(), nn.Linear(300, 300), nn.Linear(300, 1)
            )
            optimizer = torch.optim.Adam(model.parameters())
            sync = shoal.sync.AllReduce(bucket_bytes=1024)
            sizes = {"local_batch": 16 // workers, "micro_batch": 8}
            train(
                model,
                optimizer,
                20,
                world=world,
                sync=sync,
                run_dir=tmp_path / name,
                **sizes,
                **options,
            )
            return [*model.parameters(), torch.get_rng_state()]

        return run_workers(workers, work)[0]

    assert all(map(torch.equal, run("two", 2), run("off", 2, noise_scale=False)))
    run("one", 1)
    one, two = (build_summary(tmp_path / name, 0)["noise_scale"] for name in ("one", "two"))
    assert two["samples"] == pytest.approx(one["samples"], rel=0.01)
    assert [option["workers"] for option in two["options"]] == [1, 4]


def plant_rows(scales, *, ranks=range(4)):
    """Rows of 4 workers at global batch 64, whose steps take 1 s, of which they compute 0.8 s."""
    return [
        {"row": step, "step": step, "rank": rank, "workers": 4, "global_batch": 64, "time": step}
        | {
            "noise": {
                "squares": (1 + scale / 16) / 4,
                "pieces": 1,
                "share": 0.25,
                "mean_square": 1 + scale / 64,
                "compute_seconds": 0.8,
            }
        }
        for step, scale in enumerate(scales, 1)
        for rank in ranks
    ]


def test_prediction_follows_the_noise_through_training_from_one_workers_rows():
    scales = [8] * 16 + [64] * 16 + [512] * 16
    rows = plant_rows(scales, ranks=[0])
    result = summarize_noise(rows, rows)
    assert [period["samples"][0] for period in result["periods"]] == pytest.approx([8, 64, 512])
    half, twice = result["options"]
    for option in (half, twice):
        steps = sum((1 + s / option["global_batch"]) / (1 + s / 64) for s in scales) / len(scales)
        assert option["steps"][0] == pytest.approx(steps)
    value = result["samples"][0]
    steps = [(1 + scale / 128) / (1 + scale / 64) for scale in (5 * value, value / 5)]
    ends = [steps[0] * (0.8 + 0.2 * 7 / 6), steps[1] * (0.8 + 0.2 * 7 / 3)]
    assert twice["time"][1:] == pytest.approx(ends)


@pytest.mark.parametrize(("steps", "swing", "is_told"), [(99, 0, 0), (100, 0, 1), (100, 9, 0)])
def test_short_or_erratic_run_gets_no_prediction(steps, swing, is_told):
    rows = plant_rows([64] * steps, ranks=[0])
    for row in rows:
        row["noise"]["squares"] += swing * (-1) ** row["step"]
    result = summarize_noise(rows, rows)
    line = format_noise(result)[0]
    assert result["is_conclusive"] == is_told
    assert (
        "8 workers" in line and "0.75x the steps" in line and "1.5x the epochs" in line
    ) == is_told
    assert "2 workers" not in line and ("too short" in line) != is_told


def test_console_line_has_the_time_as_well_as_the_steps():
    rows = plant_rows([64] * 100, ranks=[0])
    result = summarize_noise(rows, rows)
    line = format_options(result)
    assert "0.75x the steps" in line and "time is 0.85x" in line
    assert format_noise(result)[0] == line


@pytest.mark.parametrize(("last_scale", "is_listed"), [(512, True), (1e30, False)])
def test_periods_are_listed_only_if_each_has_an_interval(last_scale, is_listed):
    rows = plant_rows([8] * 16 + [64] * 16 + [last_scale] * 16, ranks=[0])
    text = " ".join(format_noise(summarize_noise(rows, rows)))
    assert ("until step 48" in text) == is_listed


def test_summary_and_report_use_the_same_steps_after_a_takeover(tmp_path):
    rows = plant_rows([64] * 100, ranks=[0])
    for step, row in enumerate(rows):
        row |= {"commits": step + 1, "parent_row": step, "from": 64 * step, "to": 64 * step + 64}
    late = rows[50] | {"row": "late", "time": 102}  # from a worker that was cut off
    takeover = {"kind": "start", "time": 101, "adopted": ["w0"]}
    (tmp_path / "metrics").mkdir()
    for name, lines in {"metrics/w0": rows, "metrics/w1": [late], "events": [takeover]}.items():
        (tmp_path / f"{name}.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in lines))
    estimate = load_run(tmp_path).noise_scale
    assert estimate == build_summary(tmp_path, 0)["noise_scale"]
    assert estimate["measured_steps"] == 100


def test_pure_noise_has_no_upper_bound():
    rows = plant_rows([1e30] * 20, ranks=[0])
    result = summarize_noise(rows, rows)
    assert result["samples"][2] is None and result["options"][1]["steps"][0] == pytest.approx(0.5)
    assert "too large to measure" in format_noise(result)[1]
    assert math.isfinite(result["options"][0]["time"][2])


@pytest.mark.parametrize(("time", "is_advised"), [(0.75, True), (0.999, False), (1.23, False)])
def test_the_end_of_a_run_suggests_only_a_shorter_time(time, is_advised):
    result = {"is_conclusive": True, "options": [{"time": [time, 0.5, 2.0]}]}
    assert is_faster_with_more(result) == is_advised
