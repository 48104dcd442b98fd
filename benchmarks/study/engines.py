"""The autotuned engine against the plain loop, on the same trials.

- ``engine_MODEL_bB``: all slots are filled and all trials have the same length.
- ``engine_MODEL_bB_refill``: as in a search, trials have uneven lengths and advance between grid
  points. The cost includes the underfilled tail.

The sides alternate in one thread and do not evaluate. Costs are CPU seconds, which exclude time
spent waiting for a core.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from benchmarks.pairing import Row, paired, print_row
from shoal.study.engines.autotuning import EngineChoice, autotune, trials_of
from shoal.study.engines.registry import EngineConfig, build_engine
from shoal.study.engines.task import Task
from shoal.study.grid import Grid
from shoal.study.trials.curve_spec import CurveSpec
from shoal.study.trials.records import Trial
from shoal.study.trials.space import Log, ReverseLog, Space
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload

MODELS: Mapping[str, tuple[str, tuple[int, ...]]] = {
    "digits": ("digits_mlp", (1, 8, 64, 512)),
    "mlp200k": ("fashion_fc", (1, 8, 64, 512)),
    "cnn20k": ("fashion_cnn", (1, 8, 64, 512)),
}
CURVE = CurveSpec(
    optimizer="nesterov",
    space=Space({"lr": Log(min=1e-4, max=0.1), "momentum": ReverseLog(min=0.5, max=0.99)}),
)
EAGER = EngineConfig(engine="pool")

SIDE_SECONDS = 1.0
"""Target duration of the plain loop in one pair."""


def rows(name: str, quick: bool) -> list[Row]:
    """Measure two rows for each batch size of a model."""
    workload_name, batches = MODELS[name]
    workload = load_workload(workload_name)
    found: list[Row] = []
    for batch in batches:
        for row in _compare(name, workload, batch, pairs=5 if quick else 11):
            print_row(row)
            found.append(row)
    return found


def _compare(name: str, workload: Workload, batch: int, pairs: int) -> list[Row]:
    task = Task(workload=workload, curve=CURVE, global_batch=batch)
    choice = autotune(task, trials=40)  # uses the minimum budget of 2 seconds
    slots = choice.candidate.slots
    seconds = choice.step_seconds["pool"]
    steps = max(2, int(SIDE_SECONDS / seconds / slots))
    trials = trials_of(task, slots, reach=0.5)
    label = f"engine_{name}_b{batch}"
    peer = "the plain loop, torch.optim fused"
    note = f"{choice.candidate}; autotuning {choice.seconds:.1f} s"
    full = _time_pairs(
        task, choice, trials, lambda t: dict.fromkeys((x.id for x in t), steps), pairs
    )
    found = [paired(label, "seconds", *full, peer=peer, note=note)]
    many = trials_of(task, max(2 * slots, 8) + slots // 2, reach=0.5)
    total = SIDE_SECONDS / seconds / len(many)
    uneven = _time_pairs(task, choice, many, lambda t: _lengths(t, total), pairs)
    return [*found, paired(f"{label}_refill", "seconds", *uneven, peer=peer, note=note)]


def _lengths(trials: Sequence[Trial], mean: float) -> dict[int, int]:
    """Draw log-normal trial lengths, and shorten a third of them to imitate divergence."""
    rng = np.random.default_rng(0)
    drawn = rng.lognormal(0.0, 0.8, len(trials))
    drawn[rng.random(len(trials)) < 1 / 3] *= 0.1
    drawn *= mean / drawn.mean()
    return {trial.id: max(1, int(steps)) for trial, steps in zip(trials, drawn, strict=True)}


def _time_pairs(
    task: Task,
    choice: EngineChoice,
    trials: Sequence[Trial],
    lengths: Callable[[Sequence[Trial]], dict[int, int]],
    pairs: int,
) -> tuple[list[float], list[float]]:
    ours: list[float] = []
    theirs: list[float] = []
    ends = lengths(trials)
    for number in range(pairs + 1):
        order = ((ours, choice.candidate), (theirs, EAGER))
        for costs, candidate in order if number % 2 else reversed(order):
            costs.append(_time_training(task, candidate, trials, ends))
    return ours[1:], theirs[1:]  # the first pair is a warm-up


def _time_training(
    task: Task, candidate: EngineConfig, trials: Sequence[Trial], ends: Mapping[int, int]
) -> float:
    """Return the CPU seconds to train the trials along the study's grid."""
    engine = build_engine(task, candidate)
    for trial in trials:
        engine.admit(trial)
    live = dict(ends)
    began = time.process_time()
    for point in Grid().points(2 * max(ends.values())):
        targets = {number: min(point, end) for number, end in live.items()}
        for portion in engine.portions(sorted(targets)):
            engine.advance({number: targets[number] for number in portion})
        for number in [n for n, end in live.items() if end <= point]:
            engine.release(number)
            del live[number]
        if not live:
            break
    return time.process_time() - began
