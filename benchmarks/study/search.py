"""A search by shoal against the same search by a competent Optuna script, end to end.

`digits_bB`        the engine users get: from nothing to S, claims, journals and the contest included.
`digits_bB_pool`   the same with the plain loop, whose S must be the peer's to the last step: what is left of
                 the ratio is the stop and the evaluation, the rest is the engine.
`digits_b8_kappa3` trained on to 3 S, as the edge check and intervals want it, against the same peer.
`digits_b8_usual`  against Optuna as most people write it: TPE, median pruner, each trial to its budget, an
                 evaluation per epoch. Not the same work.
`fashion_cnn_bB`   a small convolutional network, 500 validation images: enough for its goal (9.5).

The peer draws the same points and seeds, trains with the same plain steps, evaluates on the same grid, stops
a trial at the goal and cuts every other at the best S so far. One process, one thread and the processor's
seconds on both sides; trials are kept in memory on its side, its cheapest storage. Its S is taken from its
own records by the definition. What a process loads on first use is loaded before anything is timed.

Each note says where the seconds of both sides go: training, evaluation, the contest between engines, and
the rest (claims, journals, what is put aside; or Optuna). A row is printed as soon as it is measured.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

from benchmarks.pairing import Row, paired, print_row
from benchmarks.study.optuna_baseline import Clock, competent, usual
from shoal.engines.autotuning import EngineChoice
from shoal.engines.registry import EngineConfig
from shoal.study import (
    Budget,
    CurveSpec,
    Goal,
    Log,
    ReverseLog,
    Space,
    StudySpec,
    Workload,
    load_workload,
)
from shoal.study.directory import StudyDirectory
from shoal.study.execution.engine_factory import EngineFactory
from shoal.study.execution.runner import StudyRunner
from shoal.study.run import begin
from shoal.trials.records import SearchKey


@dataclass(frozen=True, kw_only=True)
class Contest:
    """One search that both sides carry out.

    Args:
        workload: registered name.
        metric: of the goal.
        goal: its value.
        batch: samples per step.
        trials: feasible ones.
        steps: budget of a trial.
        lr: range.
        pairs: repeats.
        peer: ``theirs``, or ``usual`` for Optuna as most people write it.
        pool_pairs: repeats in which the plain loop is timed too.
        kappa3_pairs: repeats in which trials also go on to 3 S.
        parameters: of the workload.
    """

    workload: str
    metric: str
    goal: float
    batch: int
    trials: int
    steps: int
    lr: tuple[float, float]
    pairs: int
    peer: str = "theirs"
    pool_pairs: int = 0
    kappa3_pairs: int = 0
    parameters: Mapping[str, object] = field(default_factory=dict[str, object])

    def spec(self, seed: int, *, kappa: float = 1.0) -> StudySpec:
        """The study of one search."""
        low, high = self.lr
        space = Space({"lr": Log(min=low, max=high), "momentum": ReverseLog(min=0.0, max=0.99)})
        return StudySpec(
            name="bench",
            workload=_workload(self.workload, tuple(self.parameters.items())),
            curves={"nesterov": CurveSpec(optimizer="nesterov", space=space)},
            global_batches=(self.batch,),
            goals=(Goal(metric=self.metric, value=self.goal),),
            budget=Budget(
                feasible=self.trials, draws=4 * self.trials, steps=self.steps, kappa=kappa
            ),
            repeats=1,
            seed=seed,
        )


_LOSS, _ERROR = "val/cross_entropy_error", "val/classification_error"
_DIGITS = partial(
    Contest, workload="digits_mlp", metric=_LOSS, goal=0.13, trials=40, lr=(3e-3, 8.0)
)
_FASHION = partial(
    Contest, workload="fashion_cnn", metric=_ERROR, goal=0.35, trials=16, steps=400, lr=(1e-3, 1.0),
    pairs=2, pool_pairs=1, parameters={"val_samples": 500},
)  # fmt: skip
CONTESTS: Mapping[str, Contest] = {
    "digits_b64": _DIGITS(batch=64, steps=1500, pairs=11, pool_pairs=5),
    "digits_b8": _DIGITS(batch=8, steps=4000, pairs=5, pool_pairs=3, kappa3_pairs=3),
    "digits_b8_usual": _DIGITS(batch=8, steps=4000, pairs=3, peer="usual"),
    "digits_b1": _DIGITS(batch=1, steps=12_000, pairs=3, pool_pairs=1),
    "fashion_cnn_b64": _FASHION(batch=64),
    "fashion_cnn_b8": _FASHION(batch=8),
}
"""What is compared, by the name of its first row."""


def _quick(contest: Contest) -> Contest:
    """Half the trials, and at most two pairs."""
    return replace(
        contest, trials=contest.trials // 2, pairs=min(contest.pairs, 2),
        pool_pairs=min(contest.pool_pairs, 1), kappa3_pairs=min(contest.kappa3_pairs, 1),
    )  # fmt: skip


@cache
def _workload(name: str, parameters: tuple[tuple[str, object], ...]) -> Workload:
    return load_workload(name, dict(parameters))


def rows(name: str, quick: bool) -> list[Row]:
    """All rows of a contest.

    Args:
        name: of the contest.
        quick: fewer trials and repeats.
        say: called with each row when it is measured.
    """
    contest = _quick(CONTESTS[name]) if quick else CONTESTS[name]
    warm = replace(contest, trials=2, steps=20)
    for side in ("ours", "pool", contest.peer):
        _carry_out(warm, side, seed=0)
    found: list[Row] = []
    for row in _rows(name, contest):
        print_row(row)
        found.append(row)
    return found


@dataclass(frozen=True, kw_only=True)
class Cost:
    """What one side took for one search.

    Args:
        seconds: of the processor.
        wall: the same by the clock, waiting for the disk included.
        training: of the processor's.
        evaluation: of these.
        contest: of these, for choosing the engine.
        trial_steps: trained.
        found: S.
    """

    seconds: float
    wall: float
    training: float
    evaluation: float
    contest: float
    trial_steps: int
    found: int | None


def _rows(name: str, contest: Contest) -> Generator[Row, None, None]:
    costs: dict[str, list[Cost]] = {}
    for pair in range(contest.pairs):
        sides = ["ours", contest.peer]
        sides += ["pool"] if pair < contest.pool_pairs else []
        sides += ["kappa3"] if pair < contest.kappa3_pairs else []
        for side in sides if pair % 2 else reversed(sides):
            cost = _carry_out(contest, side, seed=pair)
            print(f"  {side} {pair}: S {cost.found}; {_parts([cost])}", file=sys.stderr, flush=True)
            costs.setdefault(side, []).append(cost)
    ours, theirs = costs["ours"], costs[contest.peer]
    if contest.peer == "usual":
        usual = "Optuna 5, TPE, median pruner, an evaluation per epoch"
        yield replace(_row(name, ours, theirs, usual, "not the same work"), same_work=False)
        return
    peer = "Optuna 5, stop at the goal, cut at the best S"
    yield _row(name, ours, theirs, peer, "")
    if contest.pool_pairs:
        pool = costs["pool"]
        if _found(pool) != _found(theirs[: len(pool)]):
            raise RuntimeError(f"{name}: S {_found(pool)} by shoal, {_found(theirs)} by the peer")
        yield _row(f"{name}_pool", pool, theirs, peer, "the plain loop on both sides: S equal")
    if contest.kappa3_pairs:
        yield _row(f"{name}_kappa3", costs["kappa3"], theirs, peer, "trained on to 3 S")


def _row(name: str, ours: Sequence[Cost], theirs: Sequence[Cost], peer: str, note: str) -> Row:
    pairs = min(len(ours), len(theirs))
    ours, theirs = ours[:pairs], theirs[:pairs]
    parts = (
        f"S {_found(ours)} against {_found(theirs)}; ours {_parts(ours)}; theirs {_parts(theirs)}"
    )
    return paired(
        name, "CPU seconds a search", [cost.seconds for cost in ours], [c.seconds for c in theirs],
        peer=peer, note=f"{note}; {parts}" if note else parts,
    )  # fmt: skip


def _found(costs: Sequence[Cost]) -> list[int | None]:
    return [cost.found for cost in costs]


def _parts(costs: Sequence[Cost]) -> str:
    """Means over the pairs: they add up."""
    mean = {
        what: statistics.mean(getattr(cost, what) for cost in costs)
        for what in ("seconds", "wall", "training", "evaluation", "contest", "trial_steps")
    }
    rest = mean["seconds"] - mean["training"] - mean["evaluation"] - mean["contest"]
    chosen = f" + {mean['contest']:.2f} contest" if mean["contest"] else ""
    return (
        f"{mean['training']:.2f} training {mean['trial_steps']:.0f} trial-steps + "
        f"{mean['evaluation']:.2f} evaluation{chosen} + {rest:.2f} rest ({mean['wall']:.2f} by the clock)"
    )


def _carry_out(contest: Contest, side: str, *, seed: int) -> Cost:
    spec = contest.spec(seed, kappa=3.0 if side == "kappa3" else 1.0)
    _ = spec.resolved, spec.fingerprint
    clock = Clock()
    with tempfile.TemporaryDirectory() as name:
        began, begun = time.process_time(), time.perf_counter()
        if side == "theirs":
            steps = competent(spec, Path(name), clock)
        elif side == "usual":
            steps = usual(spec, clock)
        else:
            steps = ours(spec, Path(name), clock, plain=side == "pool")
        seconds, wall = time.process_time() - began, time.perf_counter() - begun
    return Cost(
        seconds=seconds, wall=wall, trial_steps=clock.trial_steps, found=steps, **clock.spent
    )


def ours(spec: StudySpec, place: Path, clock: Clock, *, plain: bool) -> int | None:
    """The search as ``shoal study run`` carries it out, in this process."""
    directory = StudyDirectory(place)
    begin(directory, spec, confirm_seeds=0)
    key = spec.searches()[0]
    if plain:
        pool = EngineChoice(
            candidate=EngineConfig(engine="pool"), speedup=1.0, step_seconds={}, seconds=0.0
        )
        directory.write_engine(key.curve, key.global_batch, {"engine": "pool", **pool.as_json()})
    workshop = ClockedWorkshop(EngineFactory(directory, spec), clock)
    assert StudyRunner(directory, spec, name="bench", factory=workshop).work()
    end: Any = directory.end_of(key)
    return end["goals"][-1]["steps"]


class ClockedWorkshop:
    """A workshop whose engines and evaluators tell a clock."""

    def __init__(self, workshop: EngineFactory, clock: Clock) -> None:
        self._workshop, self._clock = workshop, clock

    def engine(self, key: SearchKey) -> Any:
        """An engine that is timed when it trains."""
        clock = self._clock
        with clock.on("contest"):
            engine = self._workshop.engine(key)
        advance = engine.advance

        def timed(targets: Mapping[int, int]) -> None:
            before = sum(engine.step(trial) for trial in targets)
            with clock.on("training"):
                advance(targets)
            clock.trial_steps += sum(engine.step(trial) for trial in targets) - before

        vars(engine)["advance"] = timed
        return engine

    def measuring(self, key: SearchKey) -> Any:
        """An evaluator that is timed."""
        measuring, clock = self._workshop.measuring(key), self._clock
        evaluate = measuring.evaluate_portion

        def timed(*given: Any) -> Any:
            with clock.on("evaluation"):
                return evaluate(*given)

        vars(measuring)["evaluate_portion"] = timed
        return measuring
