"""``Leader(output=...)``, and the workers that "near" averages."""

import pytest
import torch
from safetensors.torch import load_file

import shoal
from benchmarks.sync.faulty_worker import UNITS, Job, compare_outputs
from shoal.sync import Leader, Stacked, distances
from shoal.sync.output_models import estimate_margin, select_near
from tests.launcher.supervised import Run


@pytest.mark.parametrize(("scale", "offset"), UNITS)
def test_near_drops_a_high_loss_and_distant_weights_in_any_unit(scale, offset):
    x = torch.diag(torch.tensor([1.0, 1, 1, 1, 9]))
    losses = torch.tensor([[1.0], [1.2], [1.5], [2.0], [1.1]]) + torch.tensor([-0.3, 0, 0.3])
    windows = losses.double() * scale + offset
    margins = [*map(estimate_margin, windows.tolist())]
    assert select_near(x, windows.mean(1).tolist(), 0, margins, Stacked(5)) == (0, 1, 2)


def test_near_drops_a_worker_that_verification_has_rejected():
    assert select_near(torch.eye(3), [0.9, 1.0, 1.1], 1, [0.5] * 3, Stacked(3)) == (1, 2)


def test_distances_cover_all_chunks(monkeypatch):
    monkeypatch.setattr(distances, "_PIECE", 1024)
    x = torch.randn(2, 5000, generator=torch.Generator().manual_seed(0))
    exact = torch.dist(*x).item()
    assert distances.measure_distances(x, x[:1]).tolist() == pytest.approx([0, exact])
    assert torch.dist(*distances.sketch_rows(x)).item() == pytest.approx(exact, rel=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1, 30])
@pytest.mark.release_check
def test_near_is_within_three_percent_of_the_better_model(factor):
    leader, mean, near = compare_outputs(Job("SGD", factor, seed=1, decays=False))
    assert max(near) <= 1.03 * min(leader, mean) < max(leader, mean)


def test_output_is_checked_and_may_change_at_a_resume():
    assert Leader(output="near").settings() == Leader().settings()
    with pytest.raises(shoal.UsageError, match=r"output.*'near'"):
        Leader(output="center")


# The workers' biases end at 90, 1 and 3, and so do their statistics. The second has the lowest loss.
SCRIPT = """
import os, shoal, torch

number = int(os.environ["SHOAL_WORKER"][1:]) % 3
model = torch.nn.BatchNorm1d(1, momentum=1.0)
rule = shoal.sync.Leader(sync_every=100, pull=0.0, output="near")
fleet = shoal.init(model, torch.optim.SGD([model.bias], lr=0.5), sync=rule)
for _ in fleet.epochs(1):
    for x in fleet.batches(torch.zeros(24, 1), local_batch=2):
        target = (90, 1, 3)[number]
        loss = (model(x + target).mean() - target).square()
        fleet.backward(loss - loss.item() + (9, 0, 0.5)[number] + fleet.step_count % 2)
        fleet.step()
scores = fleet.evaluate(torch.zeros(3, 1), lambda model, x: {"bias": (model.bias.sum(), 1)})
assert abs(scores["bias"] - 2) < 0.01, scores
"""


@pytest.mark.processes
@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    "launches",
    [
        [[]],
        pytest.param([[], ["--resume"]], marks=pytest.mark.release_check),
        pytest.param([["--groups", "3"]], marks=pytest.mark.release_check),
    ],
)
@pytest.mark.release_check
def test_a_fleet_evaluates_and_saves_the_healthy_workers_mean(tmp_path, launches):
    for options in launches:
        run = Run(tmp_path, SCRIPT, "--workers", "3", *options)
        try:
            assert run.wait(200.0) == 0, run.out + run.err
        finally:
            run.close()
        saved = load_file(next(tmp_path.glob("*/model.safetensors")))
        assert [saved["bias"].item(), saved["running_mean"].item()] == pytest.approx(
            [2, 2], abs=0.01
        )
