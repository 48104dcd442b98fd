"""E1-E3: deterministic descent on problems with known solutions."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from shoal.reproduce.claims import Measurement, Settings
from shoal.reproduce.context import ExperimentContext
from shoal.reproduce.leader.methods import CONTROL
from shoal.reproduce.problems import sinc_landscape as rings
from shoal.reproduce.problems.double_well import DoubleWell
from shoal.reproduce.problems.matrix_factorization import MatrixFactorization, elastic_floor
from shoal.reproduce.problems.sinc_landscape import SincLandscape
from shoal.sync.descent import DescentResult, Objective, descend
from shoal.sync.registry import by_name


class Descent(NamedTuple):
    """A descent, and the final loss of its center, mean, best worker and leader."""

    path: DescentResult
    models: tuple[float | None, ...]


def descend_all(task: Objective, starts: Tensor, settings: Settings) -> dict[str, Descent]:
    """Descend from ``starts`` under each of the experiment's ``rules``."""
    found: dict[str, Descent] = {}
    for name, table in settings["rules"].items():
        rule = by_name(**table)
        path = descend(rule, task, starts, lr=settings["lr"], steps=settings["steps"])
        losses = task.losses(path.x).tolist()
        center = path.center(rule)
        at_center = None if center is None else float(task.losses(center))
        at_mean = float(task.losses(path.x.mean(dim=0, keepdim=True)))
        at_leader = losses[path.leaders[-1]] if path.leaders else min(losses)
        found[name] = Descent(path, (at_center, at_mean, min(losses), at_leader))
    return found


def run_wells(context: ExperimentContext) -> None:
    """Run E1 with one worker in each well."""
    starts = torch.tensor(context.settings["starts"], dtype=torch.float64)
    found = descend_all(DoubleWell(), starts, context.settings)
    ends = {name: one.path.x.flatten().tolist() for name, one in found.items()}
    rows = [(name, *found[name].models, ", ".join(f"{x:.6f}" for x in ends[name])) for name in ends]
    context.table("E1", rows)
    context.raw["E1"] = {"leader": ends["LGD"], "easgd": ends["EAGD"]}
    context.judge(context.raw["E1"])


def measure_wells(ends: Mapping[str, list[float]]) -> Measurement:
    """Measure the final positions. The first worker is the leader."""
    leader, follower = ends["leader"]
    slope = float(DoubleWell().gradients(torch.tensor(leader, dtype=torch.float64)).abs())
    left, right = sorted(ends["easgd"])
    return {"leader_gradient": slope, "easgd_worker": right, "follower": follower, "_left": left}


def run_rings(context: ExperimentContext) -> None:
    """Run E2 from the paper's starting points and from ``trials`` random ones per worker count."""
    settings = context.settings
    task = SincLandscape()
    found = descend_all(task, task.starts(), settings)
    led, elastic, _ = (one.path for one in found.values())
    sequence = tuple(who for who, _ in groupby(led.leaders))
    context.table("E2", [(name, *one.models) for name, one in found.items()], sequence=sequence)
    # This is LGD with the pull computed before the step, as in the paper's figure.
    coupled = rings.descend_to_leader(task.starts()[None], steps=settings["steps"], coupled=True)[0]
    points = {"leader": led.x, "coupled": coupled, "easgd": elastic.x}
    shares = {p: _share_reaching(p, settings) for p in settings["workers"]}
    rows = [(p, name, *models) for p, own in shares.items() for name, models in own.items()]
    context.table("E2-random", rows)
    best = {p: {name: models[2] for name, models in own.items()} for p, own in shares.items()}
    ends = {name: task.losses(x).tolist() for name, x in points.items()}
    context.raw["E2"] = {"ends": ends, "sequence": sequence, "best_worker": best}
    context.judge(context.raw["E2"])
    (panel,) = context.figure("rings")
    places = np.arange(len(best))
    panel.add("set_xticks", places, [f"p = {p}" for p in best])
    names = list(best[settings["workers"][0]])
    for index, name in enumerate(names):
        shift = (index - (len(names) - 1) / 2) * 0.2
        panel.add("bar", places + shift, [own[name] for own in best.values()], 0.18, label=name)


def _share_reaching(workers: int, settings: Settings) -> dict[str, tuple[float | None, ...]]:
    """Return the fraction of random starts that reach the deepest ring, by method and model."""
    starts = SincLandscape().random_starts(trials=settings["trials"], workers=workers)
    steps = settings["random_steps"]

    def measure(points: Tensor, centers: Tensor | None = None) -> tuple[float | None, ...]:
        models = (centers, points.mean(dim=1, keepdim=True), points, points)
        shares = (None if x is None else float(rings.reached(x).double().mean()) for x in models)
        return tuple(share and round(share, 4) for share in shares)

    found = {"LGD": measure(rings.descend_to_leader(starts, steps=steps))}
    for beta in settings["betas"]:
        ends = rings.descend_elastically(starts, beta=beta, steps=steps)
        found[f"EAGD, beta {beta:g}"] = measure(*ends)
    return found | {CONTROL: measure(rings.descend_alone(starts, steps=steps))}


def measure_rings(found: Settings) -> Measurement:
    """Measure the final losses, and by how much LGD reaches the deepest ring more often."""
    ends = found["ends"]
    value = {"LGD_f": ends["leader"][0], "EAGD_f": ends["easgd"][0]}
    for p, shares in found["best_worker"].items():
        rival = max(share for name, share in shares.items() if name != "LGD")
        value[f"margin_at_p_{p}"] = round(shares["LGD"] - rival, 4)
    leaders = ", ".join(map(str, found["sequence"]))
    return value | {"_LGD": ends["leader"], "_EAGD": ends["easgd"], "_leaders": leaders}


def run_matrices(context: ExperimentContext) -> None:
    """Run E3 on several random matrices per rank."""
    settings = context.settings
    instances = settings["quick_instances" if context.options.is_quick else "instances"]
    (panel,) = context.figure("factorisation")
    best = context.raw["E3"] = {}
    rows = []
    for rank, line in zip(settings["ranks"], ("-", "--"), strict=True):
        found = []
        for seed in range(instances):
            task = MatrixFactorization.random(rank=rank, seed=seed)
            found.append(descend_all(task, task.starts(settings["workers"], seed=seed), settings))
        best[rank] = {name: [one[name].path.best[-1] for one in found] for name in found[0]}
        for color, (name, first) in enumerate(found[0].items()):
            rows.append((rank, name, *first.models, min(best[rank][name]), max(best[rank][name])))
            label = f"{name}, r = {rank}"
            panel.plot(enumerate(first.path.best), color=f"C{color}", ls=line, label=label)
    context.table("E3", rows, instances=instances, floor=elastic_floor(1))
    context.judge(best)


def measure_matrices(best: Mapping[int, Mapping[str, list[float]]]) -> Measurement:
    """Measure EAGD's mean loss and the others' largest, from each instance's best worker."""
    value: dict[str, Any] = {}
    for rank, found in best.items():
        value[f"EAGD_r_{rank}"] = sum(found["EAGD"]) / len(found["EAGD"])
        value[f"LGD_r_{rank}"] = max(found["LGD"])
        value[f"independent_r_{rank}"] = max(found[CONTROL])
    return value
