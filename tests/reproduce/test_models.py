"""The experiments on the papers' architectures, at toy size."""

import json
from functools import cache

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

from shoal.cli.reproduce import reproduce
from shoal.papers.reproduce.leader import long
from shoal.papers.reproduce.models import training, workloads
from shoal.papers.reproduce.models.linear_range import expected_loss
from shoal.papers.reproduce.paper import load_paper, merge
from shoal.papers.reproduce.problems.noisy_quadratic import NoisyQuadratic
from shoal.papers.reproduce.runs import train_method
from shoal.study.workloads.load import load_workload
from tests.reproduce.support import shown

PAPER = load_paper("models")
SETTINGS = {e.name: e.settings for e in PAPER.experiments[1:]}


@pytest.fixture
def images(monkeypatch):
    split = (
        torch.rand(20, 1, 28, 28, generator=torch.Generator().manual_seed(0)),
        torch.arange(20) % 10,
    )
    monkeypatch.setattr(
        workloads, "load_images", lambda: dict.fromkeys(("train", "val", "test"), split)
    )
    monkeypatch.setattr(training, "build_workload", cache(workloads.build_workload.__wrapped__))
    return split


def test_the_closed_form_matches_the_moment_recursion():
    moments = NoisyQuadratic().moments(0.5)
    for _ in range(20):
        moments = moments.step(lr=1.3, momentum=0.0, global_batch=4)
    assert expected_loss(np.array([1.3]), 4, 20, 0.5) == pytest.approx([moments.loss])


def test_the_command_runs_one_experiment(tmp_path):
    arguments = ["models", "--only", "linear-range", "--json", "--out", str(tmp_path)]
    first, *others = json.loads(CliRunner().invoke(reproduce, arguments).stdout)["claims"]
    # One step's optimum is proportional to B / (1 + B / 538), which is 20 % low at B = 136.
    assert first["value"]["one step"] == 128
    assert {claim["verdict"] for claim in others} == {"not run"}


def test_masks_and_boxes_describe_the_scene(images):
    for scene, mask, target in zip(*workloads.compose_scenes(images, 16), strict=True):
        painted = torch.zeros_like(mask)
        for (left, top, right, bottom), label in zip(
            target["boxes"].long(), target["labels"], strict=True
        ):
            painted[top:bottom, left:right] = label
        assert torch.equal(mask, painted) and torch.equal(scene[0] > 0, mask > 0)


@pytest.mark.slow
@pytest.mark.parametrize("name", SETTINGS)
@pytest.mark.release_check
def test_runs_are_finite_and_repeatable(images, name):
    small = {"width": 4, "samples": 512, "sync_every": 1, "goal": 99.0}
    settings = merge(SETTINGS[name], {"training": small})
    first, again = (train_method(settings, [*settings["methods"]][-1], 0.01, 0) for _ in range(2))
    assert first == again
    assert np.isfinite([first[metric] for metric in settings["metrics"]]).all()


@pytest.mark.slow
@pytest.mark.release_check
def test_leader_followups_learn(monkeypatch):
    monkeypatch.setattr(long, "load_images", lambda settings: load_workload("digits_tiny"))
    for experiment in load_paper("leader").experiments[-2:]:
        settings = merge(experiment.settings, {"training": {"rounds": 2}})
        assert train_method(settings, [*settings["methods"]][-1], 0.1, 0)["error"] < 50


@pytest.mark.parametrize(
    ("steps", "holds"),
    [
        ([800, 200, 70, 40, 35], True),
        ([800, 400, 70, 40, 35], False),
        ([800, 200, 50, 12, 3], False),
        ([800, 200, np.nan, 40, 35], False),
    ],
)
def test_a_curve_needs_both_regimes_and_every_point(steps, holds):
    methods = zip(SETTINGS["curve-lstm"]["methods"], steps, strict=True)
    assert shown(PAPER, "curve-lstm", {m: [{"steps": s}] for m, s in methods}) is holds


@pytest.mark.parametrize(
    ("errors", "holds"), [([9, 9, 12, 11], True), ([9, 7, 12, 11], False), ([9, 11, 12, 13], False)]
)
def test_smoothing_must_help_the_large_batch_more(errors, holds):
    methods = zip(SETTINGS["smoothing"]["methods"], errors, strict=True)
    assert shown(PAPER, "smoothing", {m: [{"error": e}] for m, e in methods}) is holds
