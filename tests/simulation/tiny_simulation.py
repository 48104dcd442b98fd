"""A tiny workload and simulation helpers."""

import torch
from torch import nn

from shoal.papers.simulation.clock import StepTimeModel
from shoal.papers.simulation.config import SimulationConfig
from shoal.papers.simulation.simulate import simulate
from shoal.papers.simulation.training import OptimizerConfig
from shoal.study.workloads.workload import Workload, cross_entropy

PARAMETERS = 8 * 6 + 6 + 6 * 3 + 3
BYTES = 4 * PARAMETERS


def tiny():
    """Three classes around three points: learnable in a few hundred steps."""
    draw = torch.Generator().manual_seed(0)
    centers = torch.randn(3, 8, generator=draw)
    y = torch.randint(0, 3, (600,), generator=draw)
    x = centers[y] + 0.8 * torch.randn(600, 8, generator=draw)
    return Workload(
        name="tiny",
        model=lambda: nn.Sequential(nn.Linear(8, 6), nn.ReLU(), nn.Linear(6, 3)),
        loss=cross_entropy,
        train=(x[:480], y[:480]),
        val=(x[480:], y[480:]),
    )


def setup(rule, **changes):
    values = {
        "samples": 4 * 4 * 16 * 6,
        "workers": 4,
        "local_batch": 4,
        "optimizer": OptimizerConfig(kind="heavy_ball", lr=0.02),
        "pace": StepTimeModel(step_seconds=0.05, seed=5),
        "models": ("leader", "mean", "best", "center"),
    }
    return SimulationConfig(workload=tiny(), rule=rule, **(values | changes))


def run(rule, **changes):
    return simulate(setup(rule, **changes))


def kinds(record):
    return [event["kind"] for event in record.events if event["kind"] != "round"]


def plain_without_engine(record):
    found = record.to_dict()
    del found["engine"]
    return found
