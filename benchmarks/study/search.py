"""A shoal search against the same search in an optimized Optuna script, end to end.

- ``digits_bB``: time to find S (steps to result), including claims, journals and autotuning.
- ``digits_bB_pool``: the same with the eager engine, whose S must equal the baseline's. This
  separates the gain of stopping and evaluation from the gain of the engine.
- ``digits_b8_kappa3``: trials continue to 3 S, as the boundary check and the intervals require.
- ``digits_b8_usual``: against a typical Optuna script (TPE, median pruner, one evaluation per
  epoch, no stop at the goal). The two sides do different work.
- ``fashion_cnn_bB``: a small CNN with 500 validation images, which is enough for its goal.
- ``transformer_b16``: a narrow Transformer language model on bytes.

The baseline uses the same points, seeds, eager steps and evaluation grid. It stops each trial at
the goal or at the best S so far, stores trials in memory (its cheapest storage), and computes S
from its own records. Both sides are warmed up, use one thread and are measured in CPU seconds.

Each note splits the time into training, evaluation, autotuning and the rest (claims, journals and
checkpoints, or Optuna).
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
from benchmarks.study.optuna_baseline import PhaseTimer, run_optimized, run_typical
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
from shoal.study.engines.autotuning import EngineChoice
from shoal.study.engines.registry import EngineConfig
from shoal.study.execution.runner import EngineFactory, StudyRunner
from shoal.study.run import begin
from shoal.study.trials.records import SearchKey


@dataclass(frozen=True, kw_only=True)
class SearchCase:
    """One search that both sides run.

    Attributes:
        trials: Number of feasible trials.
        steps: Step budget per trial.
        peer: ``theirs`` for the optimized Optuna script, or ``usual`` for the typical one.
        pool_pairs: Number of pairs that also time the eager engine.
        kappa3_pairs: Number of pairs that also train to 3 S.
        parameters: Arguments of the workload.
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
    SearchCase, workload="digits_mlp", metric=_LOSS, goal=0.13, trials=40, lr=(3e-3, 8.0)
)
_FASHION = partial(
    SearchCase, workload="fashion_cnn", metric=_ERROR, goal=0.35, trials=16, steps=400, lr=(1e-3, 1.0),
    pairs=2, pool_pairs=1, parameters={"val_samples": 500},
)  # fmt: skip
CASES: Mapping[str, SearchCase] = {
    "digits_b64": _DIGITS(batch=64, steps=1500, pairs=11, pool_pairs=5),
    "digits_b8": _DIGITS(batch=8, steps=4000, pairs=5, pool_pairs=3, kappa3_pairs=3),
    "digits_b8_usual": _DIGITS(batch=8, steps=4000, pairs=3, peer="usual"),
    "digits_b1": _DIGITS(batch=1, steps=12_000, pairs=3, pool_pairs=1),
    "fashion_cnn_b64": _FASHION(batch=64),
    "fashion_cnn_b8": _FASHION(batch=8),
    "transformer_b16": SearchCase(
        workload="benchmarks.study.transformer:workload",
        metric="val/loss",
        goal=2.75,
        batch=16,
        trials=12,
        steps=400,
        lr=(1e-2, 2.0),
        pairs=3,
    ),
}
"""Keyed by the name of the first row."""


def _quick(case: SearchCase) -> SearchCase:
    """Half the trials, and at most two pairs."""
    return replace(
        case, trials=case.trials // 2, pairs=min(case.pairs, 2),
        pool_pairs=min(case.pool_pairs, 1), kappa3_pairs=min(case.kappa3_pairs, 1),
    )  # fmt: skip


@cache
def _workload(name: str, parameters: tuple[tuple[str, object], ...]) -> Workload:
    return load_workload(name, dict(parameters))


def rows(name: str, quick: bool) -> list[Row]:
    case = _quick(CASES[name]) if quick else CASES[name]
    warm = replace(case, trials=2, steps=20)
    for side in ("ours", "pool", case.peer):
        _time_search(warm, side, seed=0)
    found: list[Row] = []
    for row in _rows(name, case):
        print_row(row)
        found.append(row)
    return found


@dataclass(frozen=True, kw_only=True)
class SearchCost:
    """The cost of one search. Times are CPU seconds, except ``wall``, which includes disk waits."""

    seconds: float
    wall: float
    training: float
    evaluation: float
    autotuning: float
    trial_steps: int
    steps_to_result: int | None


def _rows(name: str, case: SearchCase) -> Generator[Row]:
    costs: dict[str, list[SearchCost]] = {}
    for pair in range(case.pairs):
        sides = ["ours", case.peer]
        sides += ["pool"] if pair < case.pool_pairs else []
        sides += ["kappa3"] if pair < case.kappa3_pairs else []
        for side in sides if pair % 2 else reversed(sides):
            cost = _time_search(case, side, seed=pair)
            print(
                f"  {side} {pair}: S {cost.steps_to_result}; {_format_breakdown([cost])}",
                file=sys.stderr,
                flush=True,
            )
            costs.setdefault(side, []).append(cost)
    ours, theirs = costs["ours"], costs[case.peer]
    if case.peer == "usual":
        description = "Optuna 5, TPE, median pruner, an evaluation per epoch"
        yield replace(_row(name, ours, theirs, description, "not the same work"), same_work=False)
        return
    peer = "Optuna 5, stop at the goal, cut at the best S"
    yield _row(name, ours, theirs, peer, "")
    if case.pool_pairs:
        pool = costs["pool"]
        if _steps_to_result(pool) != _steps_to_result(theirs[: len(pool)]):
            raise RuntimeError(
                f"{name}: S {_steps_to_result(pool)} by shoal, {_steps_to_result(theirs)} by the peer"
            )
        yield _row(f"{name}_pool", pool, theirs, peer, "the plain loop on both sides: S equal")
    if case.kappa3_pairs:
        yield _row(f"{name}_kappa3", costs["kappa3"], theirs, peer, "trained on to 3 S")


def _row(
    name: str, ours: Sequence[SearchCost], theirs: Sequence[SearchCost], peer: str, note: str
) -> Row:
    pairs = min(len(ours), len(theirs))
    ours, theirs = ours[:pairs], theirs[:pairs]
    parts = (
        f"S {_steps_to_result(ours)} against {_steps_to_result(theirs)}; "
        f"ours {_format_breakdown(ours)}; theirs {_format_breakdown(theirs)}"
    )
    return paired(
        name, "CPU seconds a search", [cost.seconds for cost in ours], [c.seconds for c in theirs],
        peer=peer, note=f"{note}; {parts}" if note else parts,
    )  # fmt: skip


def _steps_to_result(costs: Sequence[SearchCost]) -> list[int | None]:
    return [cost.steps_to_result for cost in costs]


def _format_breakdown(costs: Sequence[SearchCost]) -> str:
    """Format the time breakdown. It uses means so that the parts add up."""
    mean = {
        what: statistics.mean(getattr(cost, what) for cost in costs)
        for what in ("seconds", "wall", "training", "evaluation", "autotuning", "trial_steps")
    }
    rest = mean["seconds"] - mean["training"] - mean["evaluation"] - mean["autotuning"]
    chosen = f" + {mean['autotuning']:.2f} autotuning" if mean["autotuning"] else ""
    return (
        f"{mean['training']:.2f} training {mean['trial_steps']:.0f} trial-steps + "
        f"{mean['evaluation']:.2f} evaluation{chosen} + {rest:.2f} rest ({mean['wall']:.2f} wall time)"
    )


def _time_search(case: SearchCase, side: str, *, seed: int) -> SearchCost:
    spec = case.spec(seed, kappa=3.0 if side == "kappa3" else 1.0)
    _ = spec.resolved, spec.fingerprint
    timer = PhaseTimer()
    with tempfile.TemporaryDirectory() as name:
        cpu_start, wall_start = time.process_time(), time.perf_counter()
        if side == "theirs":
            steps = run_optimized(spec, Path(name), timer)
        elif side == "usual":
            steps = run_typical(spec, timer)
        else:
            steps = run_shoal(spec, Path(name), timer, plain=side == "pool")
        seconds, wall = time.process_time() - cpu_start, time.perf_counter() - wall_start
    return SearchCost(
        seconds=seconds,
        wall=wall,
        trial_steps=timer.trial_steps,
        steps_to_result=steps,
        **timer.spent,
    )


def run_shoal(spec: StudySpec, out: Path, timer: PhaseTimer, *, plain: bool) -> int | None:
    """Run the search in this process, as ``shoal study run`` would."""
    directory = StudyDirectory(out)
    begin(directory, spec, confirm_seeds=0)
    key = spec.searches()[0]
    if plain:
        pool = EngineChoice(
            candidate=EngineConfig(engine="pool"), speedup=1.0, step_seconds={}, seconds=0.0
        )
        directory.write_engine(key.curve, key.global_batch, {"engine": "pool", **pool.as_json()})
    factory = TimedEngineFactory(EngineFactory(directory, spec), timer)
    assert StudyRunner(directory, spec, name="bench", factory=factory).work()
    end: Any = directory.end_of(key)
    return end["goals"][-1]["steps"]


class TimedEngineFactory:
    """Wraps an engine factory to time autotuning, training and evaluation."""

    def __init__(self, factory: EngineFactory, timer: PhaseTimer) -> None:
        self._factory, self._timer = factory, timer

    def engine(self, key: SearchKey) -> Any:
        timer = self._timer
        with timer.measure("autotuning"):
            engine = self._factory.engine(key)
        advance = engine.advance

        def timed(targets: Mapping[int, int]) -> None:
            before = sum(engine.step(trial) for trial in targets)
            with timer.measure("training"):
                advance(targets)
            timer.trial_steps += sum(engine.step(trial) for trial in targets) - before

        vars(engine)["advance"] = timed
        return engine

    def measuring(self, key: SearchKey) -> Any:
        measuring, timer = self._factory.measuring(key), self._timer
        evaluate = measuring.evaluate_portion

        def timed(*given: Any) -> Any:
            with timer.measure("evaluation"):
                return evaluate(*given)

        vars(measuring)["evaluate_portion"] = timed
        return measuring
