"""The probe's search on a known trade-off curve, and its branches against plain PyTorch."""

import json
import math
import re
from pathlib import Path

import pytest
import torch

from shoal.cli import main
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.papers.advice.probe import BranchTrainer, choose_branch_samples, search_batches
from shoal.papers.recipes.config import parse_command
from shoal.papers.recipes.training import open_workload, train
from shoal.scaling.schedules import linear_decay
from shoal.study.advise.steps import InconclusiveStudyError

WORKLOAD = """
import torch
from shoal.study import Workload

def make(bias=False):
    x = torch.randn(128, 16, generator=torch.Generator().manual_seed(0))
    data = (x, x.sum(1))
    return Workload(name="line", model=lambda: torch.nn.Linear(16, 1, bias=bias),
                    loss=lambda output, y: (output[:, 0] - y) ** 2, train=data, val=data)
"""
RECIPE = """
workload = "line.py:make"
local_batch = 4
max_steps = 3
optimizer = { name = "heavy_ball", lr = 0.01 }
"""


def search(b_crit, **options):
    def loss(batch, steps, lr):
        best_lr = 1 / (1 + b_crit / batch)
        if lr > 3 * best_lr:
            return math.nan
        return 1 / (1 + steps * best_lr / (1 + math.log(lr / best_lr) ** 2 / 10))

    defaults = {"global_batch": 16, "lr": 0.1, "samples": 2**16, "max_batch": 10**6}
    return search_batches(loss, **defaults | {"initial_loss": 1.0} | options)


@pytest.mark.parametrize("b_crit", [20, 300, 3000])
@pytest.mark.parametrize("global_batch", [1, 12, 1024])
@pytest.mark.parametrize("lr", [1e-3, 0.5])
def test_search_finds_the_critical_batch_from_any_start(b_crit, global_batch, lr):
    found = search(b_crit, global_batch=global_batch, lr=lr)
    assert b_crit / 2 <= found.global_batch <= 2 * b_crit
    assert not found.is_lower_bound


@pytest.mark.parametrize("limit", [{"samples": 512}, {"max_batch": 200}])
def test_search_that_runs_out_of_room_gives_a_lower_bound(limit):
    found = search(3000, **limit)
    assert (found.global_batch, found.is_lower_bound) == (128, True)


def test_search_ends_at_its_limit_and_counts_the_samples_of_its_losses():
    whole = search(3000, loss_samples=1000)
    assert whole.trained_samples > search(3000).trained_samples and not whole.is_limited
    limit = whole.trained_samples // 2
    found = search(3000, loss_samples=1000, limit_samples=limit)
    assert limit - 2**16 - 1000 < found.trained_samples <= limit
    assert found.is_limited and found.is_lower_bound and found.global_batch < whole.global_batch


def test_branches_are_shorter_than_the_run_and_fit_the_limit():
    assert [choose_branch_samples(1, n, math.inf) for n in (3, 1000, 10**5)] == [128, 256, 1024]
    assert [choose_branch_samples(2, 1000, limit) for limit in (1, 4000)] == [16, 128]


def test_converged_run_gets_no_number():
    with pytest.raises(InconclusiveStudyError, match="--probe-samples"):
        search(300, initial_loss=0.0)


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("line.py").write_text(WORKLOAD)
    Path("line.toml").write_text(RECIPE)


@pytest.fixture
def trained():
    recipe = parse_command("line.toml")
    with open_workload(recipe) as workload:
        model = workload.build(0)
        train(recipe, workload, model, run_dir="run")
        yield recipe, workload, model


def test_branch_continues_like_plain_pytorch(trained):
    recipe, workload, model = trained
    state = Checkpointer(Path("run/checkpoints"), every_seconds=1).load_newest()
    losses = [BranchTrainer(recipe, workload, state).train(128, 4, 0.05) for _ in range(2)]
    optimizer = torch.optim.SGD(model.parameters())
    optimizer.load_state_dict(state["optimizer"])
    x, y = workload.train
    for step in range(4):
        optimizer.param_groups[0]["lr"] = 0.05 * linear_decay(64, 512)(128 * step)
        optimizer.zero_grad()
        workload.loss(model(x), y).mean().backward()
        optimizer.step()
    assert losses == pytest.approx([workload.loss(model(x), y).mean().item()] * 2, rel=1e-4)


def test_the_options_that_a_limited_probe_suggests_search_further(trained, capsys, monkeypatch):
    def loss(_trainer, batch, steps, lr):
        return 1 / (1 + batch * steps / (1 + math.log(lr / 0.01) ** 2))

    monkeypatch.setattr(BranchTrainer, "train", loss)
    command = ["advise", "run", "--probe", "--recipe=line.toml", "--json"]
    assert main([*command, "--probe-samples=512", "--max-trainings=384"]) == 0
    out, log = capsys.readouterr()
    assert main([*command, *re.search(r"pass (.*)\. That trains all", log)[1].split()]) == 0
    first, second = json.loads(out), json.loads(capsys.readouterr().out)
    assert first["reference"] == second["reference"]
    assert first["global_batch"] < second["global_batch"]


@pytest.mark.slow
@pytest.mark.release_check
def test_probe_recovers_from_diverging_branches(capsys):
    recipe = parse_command("line.toml", ["--set=optimizer.lr=4.0", "--set=max_steps=1"])
    with open_workload(recipe) as workload:
        train(recipe, workload, workload.build(0), run_dir="run")
    assert main(["advise", "run", "--probe", "--recipe=line.toml", "--probe-samples=256"]) == 0
    out, log = capsys.readouterr()
    assert "loss inf" in log and "reference" in out and "inf" not in out


@pytest.mark.parametrize(
    ("options", "recipe", "message"),
    [
        ("--deadline 1h", RECIPE, "add --probe"),
        ("--probe", RECIPE, "not started by `shoal run`"),
        ("--probe --recipe line.toml --max-trainings 2", RECIPE, "at least 24 for this probe"),
        ("--probe --deadline 1h", RECIPE, "takes only"),
        ("--probe --recipe line.toml --probe-samples 9", RECIPE, "at least 32"),
        ("--probe --recipe line.toml", RECIPE + "workload_parameters.bias = true", "bias"),
        ("--probe --recipe line.toml", RECIPE.replace("heavy_ball", "adam"), "heavy_ball"),
        ("--probe --recipe line.toml", RECIPE + "rule.name = 'diloco'", "all-reduce"),
    ],
)
@pytest.mark.fast_cases(2)
@pytest.mark.ci_cases()
def test_bad_input_is_explained(trained, capsys, options, recipe, message):
    Path("line.toml").write_text(recipe)
    assert main(["advise", "run", *options.split()]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.processes
def test_probe_finds_a_launched_recipe_and_leaves_the_run_untouched(capsys):
    def list_files():
        return {path: path.stat().st_mtime_ns for path in Path("runs").rglob("*")}

    assert main(["run", "--no-report", "line.toml", "--set=workload_parameters.bias=true"]) == 0
    before = list_files()
    capsys.readouterr()
    assert main(["advise", "line-1", "--probe", "--probe-samples=128", "--json"]) == 0
    out, log = capsys.readouterr()
    result = json.loads(out)
    assert log.startswith("The probe trains at most 3,072 samples, which is 256 times")
    assert result["trained_samples"] <= result["announced_samples"] == 3072
    assert result["step"] == 3 and result["reference"]["loss"] < result["initial_loss"]
    assert list_files() == before
