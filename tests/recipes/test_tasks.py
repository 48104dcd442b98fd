"""Built-in recipes, trained on generated data."""

import json
import math
import subprocess
import sys
from dataclasses import replace

import pytest
import torch
from PIL import Image
from safetensors.torch import load_file

import shoal.recipes
from shoal.cli import main
from shoal.errors import UsageError
from shoal.papers.recipes import tasks
from shoal.papers.recipes.config import match_checkpoint, parse_command, read_catalog
from shoal.papers.recipes.models import MODELS
from shoal.papers.recipes.smoke_data import write_smoke_data
from shoal.papers.recipes.training import SMOKE_EVALUATION_SAMPLES, open_workload, train
from shoal.study.workloads.metrics import MetricAccumulator
from tests.support.threads import ThreadScript, run_workers

pytestmark = [pytest.mark.slow, pytest.mark.release_check]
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
        expected = workload.evaluate(
            models[0], rows=workload.spread_rows("val", SMOKE_EVALUATION_SAMPLES)
        )
        assert scores[0] == scores[1] == pytest.approx(expected, rel=1e-3)
    torch.testing.assert_close(*(model.state_dict() for model in models), rtol=0, atol=0)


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
    [pytest.param("study run", STUDY, marks=pytest.mark.release_check), ("simulate", SIMULATION)],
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
        "miou_error": 2 / 3,  # The absent class counts, as in the benchmark.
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


def test_average_precision_is_exact_for_small_probabilities():
    from torchmetrics.functional.classification import binary_average_precision

    random = torch.Generator().manual_seed(0)
    target = (torch.rand(16, 19_995, generator=random) < 9 / 19_995).long()
    logits = 1.5 * torch.randn(target.shape, generator=random) - 11 + 5 * target
    accumulator = MetricAccumulator(tasks._multilabel(19_995)["metrics"])
    for pair in zip(logits.split(4), target.split(4), strict=True):
        accumulator.update(*pair)
    exact = float(binary_average_precision(logits.sigmoid(), target))
    assert 1 - accumulator.compute()["average_precision_error"] == pytest.approx(exact, abs=1e-3)


def test_segmentation_scores_every_pixel_of_images_of_any_size(tmp_path):
    data = write_smoke_data("ade20k", tmp_path) | {"image_size": 16, "train_samples": 2}
    for path in tmp_path.glob("*/validation/*2.*"):
        Image.open(path).resize((24, 56), Image.Resampling.NEAREST).save(path)
    workload = shoal.recipes.workload("fcn-ade20k", **data)
    model, val = workload.build(0).eval(), workload.dataset("val")
    assert [val[i][1].shape for i in range(2)] == [(40, 48), (56, 24)]
    with torch.no_grad():
        pairs = [(model(x[None])["out"][0].argmax(0), y) for x, y in (val[0], val[1])]
    right, labeled = sum((p == y).sum() for p, y in pairs), sum((y >= 0).sum() for _, y in pairs)
    assert workload.evaluate(model)["pixel_error"] == pytest.approx(float(1 - right / labeled))


def test_channels_last_changes_no_result(tmp_path):
    workload = shoal.recipes.workload("cnn7-cifar10", **write_smoke_data("cifar10", tmp_path))
    model, plain = workload.build(0).eval(), MODELS["cnn7"](10).eval()
    plain.load_state_dict(model.state_dict())
    ((x, _),) = workload.batches("val")
    layouts = []
    model[0].register_forward_pre_hook(lambda _, inputs: layouts.append(inputs[0].stride(1)))
    torch.testing.assert_close(model(x), plain(x))
    assert layouts == [1]


@pytest.mark.parametrize(
    ("has_bf16", "options", "dtype"),
    [
        (True, "", torch.bfloat16),
        (False, "", torch.float32),
        (True, "--set precision=fp32", torch.float32),
    ],
)
def test_bf16_follows_the_processor_and_only_in_training(
    has_bf16, options, dtype, monkeypatch, capsys
):
    monkeypatch.setattr("shoal.papers.recipes.training.has_native_bf16", lambda: has_bf16)
    recipe, seen = smoke_recipe(f"resnet8-cifar10 {options}"), set()
    with open_workload(recipe) as workload:
        model = workload.build(0)
        model[0].register_forward_hook(lambda m, _, out: seen.add((m.training, out.dtype)))
        train(recipe, workload, model, device="cpu")
    assert seen == {(True, dtype), (False, torch.float32)}
    assert ("Training in bf16" in capsys.readouterr().out) == (dtype == torch.bfloat16)


@pytest.mark.parametrize(
    ("arguments", "name"),
    [("", "own"), ("image_size", "own 32"), ("image_size, **others", "own 32")],
)
def test_an_own_workload_gets_the_inherited_parameters_that_it_takes(arguments, name, tmp_path):
    (tmp_path / "mine.py").write_text(
        "import torch\nfrom shoal.study import Workload, cross_entropy\n"
        f"def make({arguments}):\n"
        "    name = f'own {image_size}' if locals() else 'own'\n"
        "    assert 'model' in locals().get('others', ['model'])\n"
        "    data, model = (torch.eye(2), torch.arange(2)), lambda: torch.nn.Linear(2, 2)\n"
        "    return Workload(name=name, model=model, loss=cross_entropy, train=data, val=data)\n"
    )
    path = tmp_path / "mine.toml"
    path.write_text('extends = "vgg11-imagenet"\nworkload = "mine.py:make"')
    with open_workload(parse_command(str(path), ["--smoke"])) as workload:
        assert workload.name == name
    if "**" not in arguments:
        mistaken = parse_command(str(path), ["--smoke", "--set=workload_parameters.model=mine"])
        with pytest.raises(UsageError, match="argument 'model'"), open_workload(mistaken):
            pass


@pytest.mark.processes
@pytest.mark.parametrize(
    ("workers", "variant"),
    [(2, []), (2, ["easgd"]), pytest.param(8, ["four-groups"], marks=pytest.mark.release_check)],
)
def test_the_saved_model_is_the_scored_one(workers, variant, tmp_path):
    data = write_smoke_data("cifar10", tmp_path) | {"width": 4, "holdout": 0}
    values = ["epochs=2", "local_batch=4", "rule.sync_every=4", "workload_parameters.width=4"]
    command = (
        f"-m tests.support.forked run --no-report --workers {workers} --run-dir run cnn7-cifar10"
    )
    options = [
        "--data=.",
        "--set=workload_parameters.verify=false",
        *(f"--set={v}" for v in values),
    ]
    options += [f"--variant={name}" for name in variant]
    subprocess.run([sys.executable, *command.split(), *options], cwd=tmp_path, check=True)
    scored = json.loads((tmp_path / "run/summary.json").read_text())["evaluations"]
    workload = shoal.recipes.workload("cnn7-cifar10", **data)
    model = workload.build(1)
    model.load_state_dict(load_file(tmp_path / "run/model.safetensors"))
    assert len(scored) == 2
    assert workload.evaluate(model) == pytest.approx(scored[-1]["scores"], abs=1e-6)


@pytest.mark.parametrize("variant", ["", "--variant linear-head"])
def test_vgg16_resumes_with_the_head_of_its_checkpoint(variant, tmp_path):
    first = smoke_recipe(f"vgg16-cifar10 {variant} --set max_steps=1")
    with open_workload(first) as workload:
        train(replace(first, is_smoke=False), workload, workload.build(0), run_dir=tmp_path)
    resumed = match_checkpoint(smoke_recipe("vgg16-cifar10"), tmp_path)
    assert resumed.settings["workload_parameters"] == first.settings["workload_parameters"]


def test_detection_fingerprint_is_reproducible(tmp_path):
    data = write_smoke_data("coco", tmp_path) | {"train_samples": 2}
    first, second = (shoal.recipes.workload("ssd-coco", ["lite"], **data) for _ in range(2))
    assert first.fingerprint == second.fingerprint
