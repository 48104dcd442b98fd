"""The long experiment: a small CNN on Fashion-MNIST, all methods, error against samples, bytes and seconds.

Every run is a cell that is kept as soon as it has finished, so a stopped experiment goes on where it was. All
seconds are simulated.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cache, partial
from pathlib import Path

from shoal.reproduce.cells import Cells
from shoal.reproduce.leader.compare import outcome_of, score_of
from shoal.reproduce.leader.fleets import ERROR, LOSS, model_bytes, train
from shoal.reproduce.leader.methods import (
    DELIVERED,
    DOWNPOUR,
    SYNC,
    Case,
    Unheard,
    cases,
    rule_of,
    trigger_of,
)
from shoal.reproduce.leader.part import CONTROL
from shoal.reproduce.leader.tuning import Score, Tuned, tune
from shoal.reproduce.progress import Progress
from shoal.reproduce.side_by_side import EnoughError, Job, SideBySide, Values
from shoal.reproduce.stopping import stop_on_sigterm
from shoal.simulation.clock import Pace
from shoal.simulation.setup import Setup
from shoal.simulation.stack import Optimizer
from shoal.workloads.load import load_workload
from shoal.workloads.study_workload import Workload


@dataclass(frozen=True, kw_only=True)
class LongSettings:
    """Everything that decides the numbers of a cell besides its own name.

    Args:
        workers: p.
        periods: tau.
        rounds: of the largest fleet with the longest period; it fixes the samples of every run.
        local_batch: per worker and step.
        rates: learning rates that every method tries first.
        extensions: how often they may be extended.
        tuning_seed: used for nothing else.
        seeds: of the final runs.
        validation_samples: on which learning rates are chosen and curves measured.
    """

    workers: tuple[int, ...] = (4, 16)
    periods: tuple[int, ...] = (16, 64)
    rounds: int = 20
    local_batch: int = 8
    rates: tuple[float, ...] = (0.0125, 0.025, 0.05, 0.1, 0.2, 0.4)
    extensions: int = 3
    tuning_seed: int = 86_000
    seeds: tuple[int, ...] = (87_000, 87_001, 87_002)
    validation_samples: int = 2000

    @property
    def samples(self) -> int:
        """Of every run."""
        return self.rounds * self.evaluate_every

    @property
    def evaluate_every(self) -> int:
        """Samples of one round of the largest fleet with the longest period: all curves have its points."""
        return max(self.workers) * max(self.periods) * self.local_batch

    @property
    def cases(self) -> list[Case]:
        """What is tuned and compared."""
        return cases(self.workers, self.periods, (SYNC, DOWNPOUR, CONTROL))


@cache
def load_images(settings: LongSettings) -> Workload:
    """Fashion-MNIST and the CNN; read once in a process.

    Args:
        settings: say how much of the validation set is used.

    Raises:
        DataMissing: Fashion-MNIST cannot be had here.
    """
    return load_workload("fashion_cnn", {"val_samples": settings.validation_samples})


def cell_store(directory: Path, settings: LongSettings, workload: Workload) -> Cells:
    """The files of finished cells under ``directory``."""
    known = asdict(settings) | {"train": workload.samples("train"), "message": message_of(workload)}
    for name in ("seeds", "rates", "extensions"):
        known.pop(name)
    return Cells(directory=directory, settings=known)


def message_of(workload: Workload) -> int:
    """N, bytes of a model."""
    return sum(p.numel() * p.element_size() for p in workload.build(0).parameters())


@dataclass(kw_only=True)
class LongResult:
    """What there is of the long experiment.

    Args:
        settings: of it.
        message: N, bytes of a model.
        tuned: learning rates; None while they are not all known.
        finished: values of every final cell, by case and seed.
        trials: cells of the tuning that have finished.
        new: cells run by this call.
        is_whole: whether everything has finished.
    """

    settings: LongSettings
    message: int
    tuned: Tuned[Case] | None = None
    finished: dict[tuple[Case, int], Values] = field(default_factory=dict[tuple[Case, int], Values])
    trials: int = 0
    new: int = 0
    is_whole: bool = False

    @property
    def at_least(self) -> int:
        """Cells of the whole, if no learning rate has to be added."""
        count = len(self.settings.cases)
        rates = len(self.settings.rates) if self.tuned is None else self.tuned.trials
        return count * (rates + len(self.settings.seeds))


def setup_of(case: Case, settings: LongSettings, workload: Workload, lr: float, seed: int) -> Setup:
    """One run of a case; nothing of it is measured while it trains."""
    rule = rule_of(case.method, case.sync_every)
    if case.method == CONTROL:
        rule = Unheard(sync_every=max(settings.periods))
    return Setup(
        workload=workload,
        rule=rule,
        trigger=trigger_of(rule),
        samples=settings.samples,
        workers=case.workers,
        local_batch=settings.local_batch,
        optimizer=Optimizer(kind="sgd", lr=lr),
        pace=Pace(seed=seed),
        seed=seed,
        models=(),
        evaluate_every_samples=settings.samples,
    )


def trial(case: Case, settings: LongSettings, lr: float) -> dict[str, object]:
    """A tuning cell: validation error and loss of the model that the method delivers."""
    started = time.perf_counter()
    trained = train(setup_of(case, settings, load_images(settings), lr, settings.tuning_seed))
    found = trained.validation[DELIVERED[case.method]]
    return {
        "error": found[ERROR],
        "loss": found[LOSS],
        "seconds": round(time.perf_counter() - started, 1),
    }


def final(case: Case, settings: LongSettings, lr: float, seed: int) -> dict[str, object]:
    """A final cell: test errors of the four models, the curve, and what travelled."""
    started = time.perf_counter()
    workload = load_images(settings)
    setup = replace(
        setup_of(case, settings, workload, lr, seed),
        models=("leader", "mean", "center"),
        evaluate_every_samples=settings.evaluate_every,
    )
    outcome = outcome_of(train(setup), setup)
    assert model_bytes(setup) == message_of(workload)
    return {
        "lr": lr,
        "errors": dict(outcome.errors),
        "steps": outcome.steps,
        "rounds": outcome.rounds,
        "bytes": outcome.bytes,
        "virtual_seconds": outcome.seconds,
        "curve": [
            [samples, size, seconds, dict(errors)]
            for samples, size, seconds, errors in outcome.curve
        ],
        "seconds": round(time.perf_counter() - started, 1),
    }


def run_long(
    settings: LongSettings,
    message: int,
    runs: SideBySide,
    progress: Progress,
    *,
    most_cells: int | None = None,
) -> LongResult:
    """Run the cells that are not finished yet, each kept as soon as it is.

    Args:
        settings: what all cells have in common.
        message: N, bytes of the CNN.
        runs: makes and keeps them.
        progress: told of every cell, in cells.
        most_cells: stop in order after so many new cells; None for all of them.

    Returns:
        What has finished; also after Ctrl-C or SIGTERM.
    """
    found = LongResult(settings=settings, message=message)

    def finish(jobs: Mapping[str, tuple[Job, tuple[Case, int] | None]]) -> list[Values]:
        def told(job: Job, values: Values, is_new: bool) -> None:
            key = jobs[job.name][1]
            if key is None:
                found.trials += 1
            else:
                found.finished[key] = values
            if is_new:
                found.new += 1
                progress.advance(1, job.name)
                progress.finish_piece(job.name)
            else:
                progress.skip(1)

        left = None if most_cells is None else most_cells - found.new
        return runs.finish([job for job, _ in jobs.values()], told, most=left)

    def trials(pairs: Sequence[tuple[Case, float]]) -> list[Score]:
        jobs = [
            Job(name=f"tune {case.name} lr {lr:g}", run=partial(trial, case, settings, lr))
            for case, lr in pairs
        ]
        return [score_of(values) for values in finish({job.name: (job, None) for job in jobs})]

    try:
        with stop_on_sigterm():
            found.tuned = tune(
                settings.cases, settings.rates, trials, extensions=settings.extensions
            )
            finals = {(c, s): found.tuned.best[c] for s in settings.seeds for c in settings.cases}
            jobs = {
                key: Job(
                    name=f"final {key[0].name} lr {lr:g} seed {key[1]}",
                    run=partial(final, key[0], settings, lr, key[1]),
                )
                for key, lr in finals.items()
            }
            finish({job.name: (job, key) for key, job in jobs.items()})
            found.is_whole = True
    except (EnoughError, KeyboardInterrupt):
        pass
    return found
