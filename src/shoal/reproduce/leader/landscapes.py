"""E1-E3: deterministic descent on problems with known solutions."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import groupby

import torch
from torch import Tensor

from shoal.reproduce.harness import ExperimentResult, FigureSpec
from shoal.reproduce.leader import criteria, figures
from shoal.reproduce.leader.methods import CONTROL, MODELS, format_number
from shoal.reproduce.problems import sinc_landscape as rings
from shoal.reproduce.problems.double_well import DoubleWell
from shoal.reproduce.problems.matrix_factorization import MatrixFactorization, elastic_floor
from shoal.reproduce.problems.sinc_landscape import SincLandscape
from shoal.reproduce.result import ClaimResult, ResultTable, TableCell
from shoal.sync import EASGD, Independent, Leader
from shoal.sync.descent import DescentResult, Objective, descend

LR, PENALTY = 0.1, 0.2
WELL_STEPS = 3000
RING_STEPS = 100
RANDOM_STEPS = 300
RANDOM_TRIALS = 2000
BETAS = (0.43, 0.9)
MATRIX_LR = 5e-4
MATRIX_PULL = MATRIX_LR * PENALTY
MATRIX_STEPS = 49
MATRIX_WORKERS = 8


def _row(
    name: str, task: Objective, found: DescentResult, center: Tensor | None
) -> tuple[TableCell, ...]:
    """Tabulate the final loss of each model."""
    losses = task.losses(found.x)
    leader = found.leaders[-1] if found.leaders else int(losses.argmin())
    values = (
        None if center is None else float(task.losses(center)),
        float(task.losses(found.x.mean(dim=0, keepdim=True))),
        float(losses.min()),
        float(losses[leader]),
    )
    return (name, *(None if v is None else format_number(v) for v in values))


def run_wells() -> ExperimentResult:
    """Run E1 with one worker in each well."""
    task = DoubleWell()
    starts = torch.tensor([[-1.3], [0.8]], dtype=torch.float64)
    # Applied after the step, this pull has the same fixed point as the penalized objective.
    pull = LR * PENALTY / (1 + LR * PENALTY)
    leader = descend(
        Leader(sync_every=1, global_sync_every=1, pull=pull), task, starts, lr=LR, steps=WELL_STEPS
    )
    elastic_rule = EASGD(sync_every=1, alpha=LR * PENALTY, beta=BETAS[0], synchronous=True)
    elastic = descend(elastic_rule, task, starts, lr=LR, steps=WELL_STEPS)
    alone = descend(Independent(), task, starts, lr=LR, steps=WELL_STEPS)
    center = elastic.center(elastic_rule)
    rows = tuple(
        (*_row(name, task, found, middle), ", ".join(f"{x:.6f}" for x in found.x.flatten()))
        for name, found, middle in (
            ("LGD", leader, None),
            ("EAGD", elastic, center),
            (CONTROL, alone, None),
        )
    )
    table = ResultTable(
        title="E1: double well, f at convergence",
        columns=("method", *MODELS, "workers at"),
        rows=rows,
        note="Minima at -1 and 1 with f = 0, the barrier at 0 with f = 0.25.",
    )
    return ExperimentResult(
        claims=(judge_wells(task, leader.x, elastic.x),),
        tables=(table,),
        raw={"E1": {"leader": leader.x.flatten().tolist(), "easgd": elastic.x.flatten().tolist()}},
    )


def judge_wells(task: DoubleWell, leader: Tensor, elastic: Tensor) -> ClaimResult:
    """Judge E1 from the final positions. The first worker is the leader."""
    slope = float(task.gradients(leader[:1]).abs())
    follower = float(leader[1])
    at = sorted(elastic.flatten().tolist())
    expected = (-criteria.ELASTIC_REST, criteria.ELASTIC_REST)
    rests = all(abs(x - want) <= criteria.REST_WITHIN for x, want in zip(at, expected, strict=True))
    holds = (
        slope < criteria.STATIONARY_BELOW
        and rests
        and abs(follower - criteria.FOLLOWER_REST) <= criteria.REST_WITHIN
    )
    return criteria.E1.judge(
        holds=holds,
        value={
            "leader_gradient": slope,
            "easgd_worker": at[1],
            "follower": follower,
        },
    )


@dataclass(frozen=True, kw_only=True)
class RingEnds:
    """Final worker losses from the paper's starting points, and the sequence of leaders.

    ``coupled`` is LGD with the pull computed before the step, as in the paper's figure.
    """

    leader: list[float]
    coupled: list[float]
    elastic: list[float]
    sequence: tuple[int, ...]


def run_rings(*, trials: int = RANDOM_TRIALS) -> ExperimentResult:
    """Run E2 from the paper's starting points and from ``trials`` random ones per worker count."""
    task = SincLandscape()
    starts = task.starts()
    leader = descend(
        Leader(sync_every=1, global_sync_every=1, pull=0.1),
        task,
        starts,
        lr=LR,
        steps=RING_STEPS,
    )
    elastic_rule = EASGD(sync_every=1, beta=BETAS[0], synchronous=True)
    elastic = descend(elastic_rule, task, starts, lr=LR, steps=RING_STEPS)
    alone = descend(Independent(), task, starts, lr=LR, steps=RING_STEPS)
    coupled = rings.descend_to_leader(starts.unsqueeze(0), steps=RING_STEPS, coupled=True)[0]
    ends = RingEnds(
        leader=task.losses(leader.x).tolist(),
        coupled=task.losses(coupled).tolist(),
        elastic=task.losses(elastic.x).tolist(),
        sequence=tuple(who for who, _ in groupby(leader.leaders)),
    )
    exact = ResultTable(
        title="E2: ring landscape, exact starts, f after 100 steps",
        columns=("method", *MODELS),
        rows=(
            _row("LGD", task, leader, None),
            _row("EAGD, beta 0.43", task, elastic, elastic.center(elastic_rule)),
            _row(CONTROL, task, alone, None),
        ),
        note=f"Rings: -0.21723 the deepest, -0.09133 the next. Leaders: {ends.sequence}.",
    )
    shares = {p: ring_shares(p, trials) for p in criteria.RING_MARGINS}
    rows = tuple(
        (p, name, *models) for p, found in shares.items() for name, models in found.items()
    )
    random = ResultTable(
        title=f"E2: {trials} random starts, share of runs whose model reaches the deepest ring",
        columns=("p", "method", *MODELS),
        rows=rows,
        note=(
            "LGD's workers end together, so its leader is its best worker. Within 0.005 of the lowest value, "
            "after 300 steps."
        ),
    )
    best = {
        p: {name: _best(models) for name, models in found.items()} for p, found in shares.items()
    }
    return ExperimentResult(
        claims=(judge_rings(ends, best),),
        tables=(exact, random),
        raw={
            "E2": {
                "ends": {"leader": ends.leader, "coupled": ends.coupled, "easgd": ends.elastic},
                "sequence": list(ends.sequence),
                "best_worker": best,
            }
        },
        figures=(
            FigureSpec(
                name="rings",
                caption="E2: ring landscape, share of random starts that reach the deepest ring",
                draw=lambda path: figures.draw_rings(best, path),
            ),
        ),
    )


def _best(models: tuple[TableCell, ...]) -> float:
    value = models[MODELS.index("best worker")]
    assert isinstance(value, float)
    return value


def ring_shares(workers: int, trials: int) -> dict[str, tuple[TableCell, ...]]:
    """Return the fraction of random starts that reach the deepest ring, by method and model."""
    starts = SincLandscape().random_starts(trials=trials, workers=workers)

    def share(points: Tensor) -> float:
        return round(float(rings.reached(points).double().mean()), 4)

    def mean(points: Tensor) -> float:
        return share(points.mean(dim=1, keepdim=True))

    led = rings.descend_to_leader(starts, steps=RANDOM_STEPS)
    alone = rings.descend_alone(starts, steps=RANDOM_STEPS)
    found: dict[str, tuple[TableCell, ...]] = {"LGD": (None, mean(led), share(led), share(led))}
    for beta in BETAS:
        points, centers = rings.descend_elastically(starts, beta=beta, steps=RANDOM_STEPS)
        found[f"EAGD, beta {beta:g}"] = (
            share(centers),
            mean(points),
            share(points),
            share(points),
        )
    found[CONTROL] = (None, mean(alone), share(alone), share(alone))
    return found


def judge_rings(ends: RingEnds, best: dict[int, dict[str, float]]) -> ClaimResult:
    """Judge E2."""

    def near(values: list[float], goal: float) -> bool:
        return all(abs(value - goal) <= criteria.RING_WITHIN for value in values)

    margins = {
        p: found["LGD"] - max(share for name, share in found.items() if name != "LGD")
        for p, found in best.items()
    }
    holds = (
        near(ends.leader, criteria.RING_VALUE)
        and near(ends.elastic, criteria.SECOND_RING_VALUE)
        and ends.sequence == criteria.LEADER_SEQUENCE
        and all(margins[p] >= least for p, least in criteria.RING_MARGINS.items())
    )
    value: dict[str, float] = {
        "LGD_f": ends.leader[0],
        "EAGD_f": ends.elastic[0],
    }
    value |= {f"margin_at_p_{p}": round(margin, 4) for p, margin in margins.items()}
    return criteria.E2.judge(holds=holds, value=value)


def run_matrices(*, instances: int) -> ExperimentResult:
    """Run E3 on ``instances`` random matrices per rank."""
    best: dict[int, dict[str, list[float]]] = {}
    models: dict[int, dict[str, tuple[TableCell, ...]]] = {}
    curves: dict[str, tuple[float, ...]] = {}
    for rank in (1, 10):
        for seed in range(instances):
            for name, (found, row) in _factorise(rank, seed).items():
                best.setdefault(rank, {}).setdefault(name, []).append(found.best[-1])
                if seed == 0:
                    models.setdefault(rank, {})[name] = row
                    curves[f"{name}, r = {rank}"] = found.best
    rows = tuple(
        (rank, *models[rank][name], format_number(min(values)), format_number(max(values)))
        for rank, found in best.items()
        for name, values in found.items()
    )
    table = ResultTable(
        title=f"E3: matrix factorisation, F after 49 steps, {instances} instances",
        columns=("r", "method", *MODELS, "best worker, least", "most"),
        rows=rows,
        note=(
            "The model columns show the first instance. The theoretical floor is "
            f"{elastic_floor(1):.4f} r. Independent descent does as well as LGD."
        ),
    )
    return ExperimentResult(
        claims=(judge_matrices(best),),
        tables=(table,),
        raw={"E3": {str(rank): found for rank, found in best.items()}},
        figures=(
            FigureSpec(
                name="factorisation",
                caption="E3: matrix factorisation, best of 8 workers",
                draw=lambda path: figures.draw_factorisation(curves, path),
            ),
        ),
    )


def _factorise(rank: int, seed: int) -> dict[str, tuple[DescentResult, tuple[TableCell, ...]]]:
    task = MatrixFactorization.random(rank=rank, seed=seed)
    starts = task.starts(MATRIX_WORKERS, seed=seed)
    elastic = EASGD(
        sync_every=1, alpha=MATRIX_PULL, beta=MATRIX_WORKERS * MATRIX_PULL, synchronous=True
    )
    rules: dict[str, Leader | EASGD | Independent] = {
        "LGD": Leader(sync_every=1, global_sync_every=1, pull=MATRIX_PULL),
        "EAGD": elastic,
        CONTROL: Independent(),
    }
    results: dict[str, tuple[DescentResult, tuple[TableCell, ...]]] = {}
    for name, rule in rules.items():
        found = descend(rule, task, starts, lr=MATRIX_LR, steps=MATRIX_STEPS)
        results[name] = (found, _row(name, task, found, found.center(rule)))
    return results


def judge_matrices(best: dict[int, dict[str, list[float]]]) -> ClaimResult:
    """Judge E3."""
    low, high = criteria.FLOOR_BETWEEN
    holds, value = True, dict[str, float]()
    for rank, found in best.items():
        floor = sum(found["EAGD"]) / len(found["EAGD"])
        worst = max(found["LGD"])
        holds = holds and low * rank <= floor <= high * rank
        holds = holds and worst < criteria.LEADER_LOSS_BELOW
        value |= {
            f"EAGD_r_{rank}": floor,
            f"LGD_r_{rank}": worst,
            f"independent_r_{rank}": max(found[CONTROL]),
        }
    return criteria.E3.judge(holds=holds, value=value)
