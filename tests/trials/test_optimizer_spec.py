"""One optimizer and schedule table trains like plain PyTorch in a recipe, a study and a simulation."""

import json
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from shoal.errors import UsageError
from shoal.papers.advice.recipe import describe_training
from shoal.papers.recipes.config import Recipe
from shoal.papers.recipes.training import create_optimizer, train
from shoal.papers.simulation.cluster import SimulatedCluster
from shoal.papers.simulation.config import parse_recipe
from shoal.papers.simulation.simulate import run_cluster
from shoal.study.design import draw_trials
from shoal.study.engines.eager import EagerEngine
from shoal.study.engines.task import Task
from shoal.study.spec_file import spec_from, spec_from_canonical
from shoal.study.workloads.load import load_workload

SAMPLES = 8  # Every step takes all of them, so the order does not matter.
STEPS = 6
LR = 0.05
SOURCE = """
import torch
from shoal.study import Workload

def net():
    return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.LayerNorm(4), torch.nn.Linear(4, 1))

def loss(output, target):
    return (output[:, 0] - target) ** 2

def make():
    x = torch.randn(8, 3, generator=torch.Generator().manual_seed(0))
    return Workload(name="w", model=net, loss=loss, train=(x, x.sum(1)), val=(x, x.sum(1)))

class Averaged(torch.optim.Optimizer):
    def __init__(self, params, lr=0.1, power=1.0, mode="plain"):
        super().__init__(params, dict(lr=lr, power=power, mode=mode))

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                state["count"] = state.get("count", 0) + 1
                state["sum"] = state.get("sum", 0) + (p.grad.tanh() if group["mode"] == "soft" else p.grad)
                p -= group["lr"] * state["sum"] / len(range(state["count"])) ** group["power"]
"""


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = tmp_path_factory.mktemp("optimizers")
    (folder / "mine.py").write_text(SOURCE)
    return folder


def grouped_adamw(parameters, lr):
    first, *rest = parameters
    groups = [
        {"params": [p for p in rest if p.ndim > 1]},
        {"params": [p for p in rest if p.ndim == 1], "weight_decay": 0.0},
        {"params": [first], "lr": lr / 4},
    ]
    return torch.optim.AdamW(groups, lr=lr, weight_decay=0.5, betas=(0.8, 0.9))


def averaged(parameters, lr):
    exec(SOURCE, names := {})
    return names["Averaged"](parameters, lr=lr, power=0.5, mode="soft")


GROUPS = [{"max_ndim": 1, "weight_decay": 0.0}, {"match": "0.*", "lr_factor": 0.25}]
GROUPED = {"name": "adamw", "weight_decay": 0.5, "betas": [0.8, 0.9], "groups": GROUPS}
CUSTOM = {"name": "mine.py:Averaged", "power": 0.5, "mode": "soft"}
SGD = torch.optim.SGD
OPTIMIZERS = [
    ({"name": "sgd", "momentum": 0.9}, partial(SGD, momentum=0.9)),
    ({"name": "sgd", "momentum": 0.5, "nesterov": True}, partial(SGD, momentum=0.5, nesterov=True)),
    ({"name": "heavy_ball", "dampening": 0.5}, partial(SGD, momentum=0.9, dampening=0.5)),
    ({"name": "nesterov"}, partial(SGD, momentum=0.9, nesterov=True)),
    ({"name": "adamw"}, torch.optim.AdamW),
    (
        {"name": "adamw", "amsgrad": True, "beta2": 0.5},
        partial(torch.optim.AdamW, amsgrad=True, betas=(0.9, 0.5)),
    ),
    ({"name": "torch.optim:RMSprop", "momentum": 0.9}, partial(torch.optim.RMSprop, momentum=0.9)),
    (GROUPED, grouped_adamw),
    (CUSTOM, averaged),
]
SCHEDULES = [
    ({"name": "step", "milestones_epochs": [2, 4], "factor": 0.5}, [1, 1, 0.5, 0.5, 0.25, 0.25]),
    ({"name": "cosine", "warmup_steps": 2, "decay_steps": 3}, [0, 0.5, 1, 0.75, 0.25, 0]),
    ({"name": "polynomial", "total_samples": 16, "floor": 0.2}, [1, 0.4, 0.2, 0.2, 0.2, 0.2]),
    ({"name": "linear_decay", "decay_steps": 4}, [1, 0.75, 0.5, 0.25, 0, 0]),
]


def make_study(base, optimizer, schedule="constant"):
    space = {"lr": {"scale": "discrete", "values": [LR]}}
    table = {
        "name": "s",
        "workload": "mine.py:make",
        "global_batches": [SAMPLES],
        "goals": [{"metric": "val/loss", "value": 0.1}],
        "budget": {"trials": 1, "max_steps": STEPS},
        "curves": {"c": {"optimizer": optimizer, "schedule": schedule, "space": space}},
    }
    return spec_from(table, base=base)


def check_all(base, optimizer, create, schedule, factors):
    workload = load_workload("mine.py:make", base=base)

    def check(weights, seed):
        model = workload.build(seed)
        plain = create(list(model.parameters()), lr=LR)
        scheduler = torch.optim.lr_scheduler.LambdaLR(plain, [*factors, 0].__getitem__)
        x, y = workload.split("train")
        for _ in range(STEPS):
            plain.zero_grad()
            workload.loss(model(x), y).mean().backward()
            plain.step()
            scheduler.step()
        expected = parameters_to_vector(model.parameters())
        torch.testing.assert_close(parameters_to_vector(weights), expected, atol=2e-5, rtol=1e-4)

    stored = json.loads(json.dumps(make_study(base, optimizer, schedule).canonical()))
    study = spec_from_canonical(stored, base=base)
    task = Task(workload=study.resolved, curve=study.curves["c"], global_batch=SAMPLES)
    (trial,) = draw_trials(study, study.searches()[0], 0, 1)
    first, second = EagerEngine(task), EagerEngine(task)
    first.admit(trial)
    first.advance({0: 3})
    second.admit(trial, first.save(0))
    second.advance({0: STEPS})
    check(second.weights(0).values(), trial.seed)

    shared = {"workload": "mine.py:make", "optimizer": optimizer | {"lr": LR}, "schedule": schedule}
    advised = describe_training(study, "c", trial.parameters, SAMPLES)["optimizer"]
    for table in (shared["optimizer"], advised):
        scaling = {"name": "unscaled", "reference_batch": SAMPLES}
        settings = {"optimizer": table, "local_batch": SAMPLES, "max_steps": STEPS}
        recipe = Recipe(base=base).with_settings(shared | settings | {"scaling": scaling})
        train(recipe, workload, model := workload.build(1))
        check(model.parameters(), 1)

    run = {"rule": {"name": "allreduce"}, "workers": 1, "local_batch": SAMPLES, "seed": 2}
    (setup,) = parse_recipe(shared | run | {"samples": STEPS * SAMPLES}, base=base).setups.values()
    for mode in ("auto", "loop"):
        run_cluster(cluster := SimulatedCluster(replace(setup, mode=mode)))
        check([cluster.x[0]], 2)


@pytest.mark.parametrize(("table", "create"), OPTIMIZERS)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_optimizer_tables(base, table, create):
    check_all(base, table, create, {"name": "constant"}, [1] * STEPS)


@pytest.mark.parametrize(("table", "factors"), SCHEDULES)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_schedule_tables(base, table, factors):
    check_all(base, GROUPED, grouped_adamw, table, factors)


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({"name": "adam", "momentum": 0.9}, "no option 'momentum'"),
        ({"name": "adam", "betas": [0.9]}, "2 numbers"),
        ({"name": "sgd", "groups": [{"match": "head.*"}]}, r"selects none.*\(weight, bias\)"),
        ({"name": "sgd", "groups": [{"weight_decay": 0}]}, "Set match or max_ndim"),
        ({"name": "sgd", "groups": [{"max_ndim": 1, "lr": 1}]}, "Set lr_factor"),
        ({"name": "sgd", "groups": [{"max_ndim": 1, "weight_decy": 1}]}, "mean weight_decay"),
        ({"name": "torch.optim:Adm"}, "no class 'Adm'"),
    ],
)
def test_invalid_tables(table, message):
    with pytest.raises(UsageError, match=message):
        create_optimizer(nn.Linear(1, 1), lr=LR, **table)


def test_groups_and_optimizer_source_are_part_of_a_study(base):
    plain, grouped = (make_study(base, GROUPED | {"groups": g}) for g in ([], GROUPS))
    first, second = (draw_trials(s, s.searches()[0], 0, 1)[0] for s in (plain, grouped))
    assert first.address != second.address and not plain.grows_into(grouped)
    stored = make_study(base, CUSTOM).canonical()
    stored["curves"]["c"]["optimizer_fingerprint"] = "0"
    with pytest.raises(UsageError, match=r"source of mine\.py:Averaged changed"):
        _ = spec_from_canonical(stored, base=base).resolved
    assert spec_from_canonical(stored, base=base / "absent").curves["c"].options == {"mode": "soft"}


def test_study_refuses_a_decay_without_a_length(base):
    with pytest.raises(UsageError, match="Missing parameter 'decay_steps'"):
        make_study(base, "sgd", {"name": "cosine", "warmup_epochs": 1})
