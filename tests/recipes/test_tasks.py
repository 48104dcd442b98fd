"""Built-in recipes, trained on generated data."""

import math
import subprocess
import sys

import pytest
import torch

import shoal.recipes
from shoal.cli import main
from shoal.recipes import tasks
from shoal.recipes.config import parse_command, read_catalog
from shoal.recipes.smoke_data import write_smoke_data
from shoal.recipes.training import open_workload, train
from shoal.testing.threads import ThreadScript, run_workers
from shoal.workloads.metrics import MetricAccumulator

pytestmark = pytest.mark.slow
# A variant that several recipes inherit runs with the first of them.
VARIANTS = {
    repr(entry): f"{name} --variant {variant}"
    for name, recipe in reversed(read_catalog().items())
    for variant, entry in recipe.variants.items()
}


def smoke_recipe(command):
    name, *options = command.split()
    return parse_command(name, ["--smoke", *options])


@pytest.mark.parametrize(
    "command",
    [
        "resnet8-cifar10",
        "resnet50-open-images --set workload_parameters.model=resnet20 --set workload_parameters.image_size=16",
        "ssd-coco --variant lite",
        "fcn-ade20k",
        "transformer-lm1b --variant narrow-shallow",
    ],
    ids=["classification", "multilabel", "detection", "segmentation", "language"],
)
def test_replicas_stay_equal_through_a_resize(command):
    recipe = smoke_recipe(command)
    with open_workload(recipe) as workload:
        models = [workload.build(seed) for seed in range(2)]
        scores = run_workers(
            2,
            lambda world: train(recipe, workload, models[world.number], world=world),
            ThreadScript(joins={1: 2}),
            timeout_seconds=110,
        )
        assert scores[0] == scores[1] == pytest.approx(workload.evaluate(models[0]), rel=1e-3)
    torch.testing.assert_close(*(model.state_dict() for model in models), rtol=0, atol=0)


@pytest.mark.nightly
@pytest.mark.parametrize("command", [*read_catalog(), *VARIANTS.values()])
def test_smoke_run(command):
    recipe = smoke_recipe(command)
    with open_workload(recipe) as workload:
        model = workload.build(0)
        weight = next(p for p in model.parameters() if p.dim() > 1)
        before = weight.detach().clone()
        scores = train(recipe, workload, model, device="cpu")
    assert scores.keys() == workload.metrics.keys()
    assert all(map(math.isfinite, scores.values()))
    assert not torch.equal(before, weight)


@pytest.mark.nightly
@pytest.mark.processes
def test_run_command_trains_a_recipe_by_name(tmp_path):
    arguments = "-m shoal run --no-report --workers 2 cnn7-cifar10 --smoke --set num_workers=1"
    subprocess.run([sys.executable, *arguments.split()], cwd=tmp_path, check=True)
    assert (tmp_path / "runs/cnn7-cifar10-1/model.safetensors").is_file()


STUDY = """
global_batches = [2, 4]
budget = { trials = 2, max_steps = 4 }
goals = [{ metric = "val/cross_entropy_error", value = 2.0 }]
[curves.sgd.space]
lr = { scale = "log", min = 1e-3, max = 0.1 }
"""
SIMULATION = """
workers = 2
local_batch = 2
samples = 16
probe_samples = 4
rule = { name = "leader", sync_every = 2 }
"""


@pytest.mark.parametrize(
    ("command", "settings"),
    [pytest.param("study run", STUDY, marks=pytest.mark.nightly), ("simulate", SIMULATION)],
    ids=["study", "simulate"],
)
def test_other_commands_take_a_recipe(command, settings, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_smoke_data("cifar10", tmp_path)
    (tmp_path / "spec.toml").write_text(
        'name = "spec"\nworkload = "shoal.recipes:workload"\n'
        'workload_parameters = { recipe = "cnn7-cifar10", data = ".", verify = false, width = 2 }'
        + settings
    )
    assert main([*command.split(), "spec.toml"]) in (0, 3)  # Random labels may miss the goal.


def test_a_study_gets_ghost_batch_norm_and_tunable_options(tmp_path):
    data = write_smoke_data("imagenet", tmp_path) | {"model": "resnet20", "image_size": 8}
    workload = shoal.recipes.workload("resnet50-imagenet", ["batch-size"], **data)
    assert {"width", "label_smoothing"} <= set(workload.tunable)
    assert "GhostBatchNorm(4, ghost_batch=32" in repr(workload.tuned({"width": 4}).build(0))
    other = shoal.recipes.workload("resnet50-imagenet", ["batch-size"], **data, label_smoothing=0.2)
    assert other.fingerprint != workload.fingerprint


def score(task, output, target):
    accumulator = MetricAccumulator(task["metrics"])
    accumulator.update(output, target)
    return pytest.approx(accumulator.compute(), abs=1e-5)


def test_metrics_match_values_computed_by_hand():
    t = torch.tensor
    top5 = tasks._classification(6)["metrics"]["top5_error"]
    assert top5(torch.arange(6.0).repeat(2, 1), t([0, 1])).tolist() == [1, 0]
    assert score(tasks._multilabel(3), t([[2.0, 1, -1]]), t([[1.0, 0, 1]])) == {
        "average_precision_error": 1 / 6
    }
    pixels = {"out": torch.eye(3)[[0, 0, 1, 2]].T[None]}
    assert score(tasks._segmentation(3), pixels, t([[0, 1, 1, -1]])) == {
        "pixel_error": 1 / 3,
        "miou_error": 0.5,
    }
    truth = {"boxes": t([[0.0, 0, 100, 100]]), "labels": t([1])}
    found = truth | {"boxes": t([[0.0, 0, 100, 62]]), "scores": t([0.9])}  # 3 of 10 IoU thresholds
    assert score(tasks._detection(2), [found], [truth]) == {"map_error": 0.7}
    text = tasks._language_modeling(4)
    inputs, targets = text["collate"]([t([3, 1, 3]), t([3, 3])])
    assert (inputs[0].tolist(), targets.tolist()) == ([3, 1], [[1, 3], [3, -1]])
    assert score(text, torch.zeros(2, 2, 4), targets) == {
        "cross_entropy_error": math.log(4),
        "perplexity": 4,
    }


def test_detection_fingerprint_is_reproducible(tmp_path):
    data = write_smoke_data("coco", tmp_path) | {"train_samples": 2}
    first, second = (shoal.recipes.workload("ssd-coco", ["lite"], **data) for _ in range(2))
    assert first.fingerprint == second.fingerprint
