"""Train a script from start to end: once as it is, and then with its schedule at other lengths."""

from __future__ import annotations

import hashlib
import json
import math
import statistics
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from shoal._support.journal import Journal, read
from shoal._support.masking import mask_secrets
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.fleet.step.batch_policy import Growing
from shoal.migrate.studies import find_table_runs
from shoal.scaling.recorded import DECAYED_SHARE, RecordedSchedule, Settings
from shoal.study.scripts.process import LoopPosition, TrialReport, TrialRequest, TrialServer
from shoal.study.studied_script import StudiedScript

JOURNAL_SIGNATURE = rb'\A\{"key":"'
_PARTS = 20  # The training loss is that of the last two.
_RECORDED_STEPS = 4096
_LATE_SHARES = (0.86, 0.88, 0.9, 0.92, 0.94, 0.96, 0.98)
_FEWEST_LATE_VALUES = 3


@dataclass(frozen=True, kw_only=True)
class WholeRun:
    """The outcome of one training.

    Attributes:
        samples: All that it read, also while it waited for the script to evaluate.
        step_seconds: The median time of a step, without evaluations.
        value: The metric after the last step, or None if the script did not report it there.
        train_loss: The mean over the last tenth of the steps. Both are inf after a divergence.
        reported: The names of all metrics.
        schedule: In the script's own run, its ``RecordedSchedule`` as a dict.
        validates_at: In the script's own run, a step and an epoch at which it reported the metric.
        late_value: The mean of several evaluations in the last steps, if they were taken.
    """

    global_batch: int
    steps: int
    lr_factor: float
    samples: int
    step_seconds: float
    value: float | None
    train_loss: float
    reported: list[str] = field(default_factory=list[str])
    schedule: dict[str, Any] | None = None
    validates_at: Sequence[int] | None = None
    late_value: float | None = None

    @property
    def patience_steps(self) -> int:
        """The steps of this run's batch for which a run of another length may wait for the metric."""
        return self.steps // 4 + 1 if self.value is not None else 0


class WholeRuns:
    """Trains a script, and keeps the results in ``journal`` for a resume.

    Args:
        metric: The name of the value to measure at the end, such as ``val/loss``.
        check: Receives the steps done and planned, between parts of a run. It may raise to interrupt.
        averages: Whether to measure ``late_value`` if the script's rate does not decay. A single
            evaluation of such a run depends much on its last few batches.
    """

    def __init__(
        self,
        server: TrialServer,
        script: StudiedScript,
        journal: Path,
        metric: str,
        check: Callable[[int, int], object] = lambda step, steps: None,
        *,
        averages: bool = False,
    ) -> None:
        self.server = server
        self.script = script
        self.journal = journal
        self.metric = metric
        self.check = check
        self.averages = averages

        self._identity = (script.fingerprint(), script.path, mask_secrets(script.arguments), metric)
        rows: list[Any] = read(journal) if journal.exists() else []
        self._table_keys = find_table_runs(rows)
        self._runs = {row.pop("key"): WholeRun(**row) for row in rows}

    def train_own(
        self,
        global_batch: int,
        steps: int,
        *,
        limit: int | None = None,
        seed: int = 0,
        imposes_batch: bool = False,
    ) -> WholeRun:
        """Train the script as it is, for about ``steps``. ``limit`` replaces its own length.

        With ``imposes_batch``, ``global_batch`` replaces its batch policy.

        Raises:
            UsageError: It diverges, or what it trains changes on the way.
        """
        overrides = RunOverrides(seed=seed, max_steps=limit, is_trial=True)
        if imposes_batch:
            overrides = replace(overrides, global_batch=global_batch)
        return self._train(overrides, global_batch, steps, None)

    def train(
        self,
        own: WholeRun,
        global_batch: int,
        steps: int,
        lr_factor: float,
        seed: int = 0,
        batch_growth: Sequence[float] = (),
    ) -> WholeRun:
        """Train with the whole schedule of the ``own`` run, spread over ``steps``.

        With ``batch_growth``, the batch doubles at those shares of the samples, up to ``global_batch``.
        """
        overrides = _build_overrides(own, global_batch, steps, lr_factor)
        overrides = replace(overrides, seed=seed, batch_growth=tuple(batch_growth))
        return self._train(overrides, global_batch, steps, own)

    def list_stored(
        self, own: WholeRun, *, batch_growth: tuple[float, ...] = (), only_table: bool = False
    ) -> list[WholeRun]:
        """List the stored results of :meth:`train` with this growth and seed 0, the oldest first.

        Args:
            only_table: List only those that have filled a fixed table of settings.
        """
        stored: list[WholeRun] = []
        for key, run in self._runs.items():
            if only_table and key not in self._table_keys:
                continue
            overrides = _build_overrides(own, run.global_batch, run.steps, run.lr_factor)
            overrides = replace(overrides, batch_growth=batch_growth)
            if key == self._compute_key(overrides, run.steps):
                stored.append(run)
        return stored

    def _compute_key(self, overrides: RunOverrides, steps: int) -> str:
        text = json.dumps([self._identity, steps, overrides.to_dict()], sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    def _train(
        self, overrides: RunOverrides, batch: int, steps: int, own: WholeRun | None
    ) -> WholeRun:
        key = self._compute_key(overrides, steps)
        if key not in self._runs:
            self._runs[key] = self._run(overrides, batch, steps, own)
            with Journal(self.journal) as journal:
                journal.append({"key": key, **asdict(self._runs[key])})
        return self._runs[key]

    def _collect_reports(
        self, overrides: RunOverrides, steps: int, own: WholeRun | None
    ) -> list[TrialReport]:
        """Train a run of another length than the ``own`` one, or without it the script's own run."""
        script = self.script
        patience = own.patience_steps if own else 0
        request = TrialRequest(
            command=script.command,
            start_seed=overrides.seed or 0,
            overrides=overrides,
            metric=self.metric if own is None or patience else None,
            record_every=0 if own else -(-steps // _RECORDED_STEPS),
            validates_at=LoopPosition(*own.validates_at) if own and own.validates_at else None,
            waiting_batch=own.global_batch if own else None,
            rate_arguments=script.rate_arguments if own else None,
        )
        evaluated = {steps} if patience else set[int]()
        if self.averages and (own is None or (patience and own.late_value is not None)):
            evaluated |= {round(share * steps) for share in _LATE_SHARES}
        reports = [TrialReport(loss=0.0)]
        with closing(self.server.start(request)) as trial:
            while math.isfinite((last := reports[-1]).loss) and not last.has_ended:
                if own and last.step >= steps:
                    break
                self.check(last.step, steps)
                part = last.step * _PARTS // steps + 1
                stop = min([-(-part * steps // _PARTS), *(n for n in evaluated if n > last.step)])
                if own is None and stop in evaluated and _has_decayed(reports):
                    evaluated.clear()
                reports.append(trial.advance(stop, evaluate=stop in evaluated))
            if patience and math.isfinite(last.loss) and last.metric_step < steps:
                reports.append(trial.advance(steps, evaluate=True, patience=patience))
        return reports

    def _average_late_values(
        self, reports: list[TrialReport], steps: int, own: WholeRun | None
    ) -> float | None:
        """The script's own run decides whether runs are compared by this mean."""
        values = [
            report.values[self.metric]
            for report in reports
            if self.metric in report.values and report.metric_step >= round(_LATE_SHARES[0] * steps)
        ]
        if own is None:
            is_averaged = len(values) >= _FEWEST_LATE_VALUES and not _has_decayed(reports)
        else:
            is_averaged = own.late_value is not None
        return statistics.fmean(values) if self.averages and is_averaged and values else None

    def _run(
        self, overrides: RunOverrides, batch: int, steps: int, own: WholeRun | None
    ) -> WholeRun:
        reports = self._collect_reports(overrides, steps, own)
        if is_own := own is None:
            _check_own_run(self.script, reports)
            steps = reports[-1].step
        values = {name: value for report in reports for name, value in report.values.items()}
        parts = [
            (report.step - before.step, report)
            for before, report in pairwise(reports)
            if before.step < report.step <= steps
        ]
        late = [(count, report.loss) for count, report in parts if report.step > 0.901 * steps]
        run = WholeRun(
            global_batch=batch,
            steps=steps,
            lr_factor=overrides.lr_factor or 1.0,
            samples=max(report.samples for report in reports),
            step_seconds=statistics.median([r.seconds / count for count, r in parts] or [0.0]),
            value=math.inf,
            train_loss=math.inf,
            reported=sorted(values),
        )
        if not math.isfinite(reports[-1].loss):  # It diverged in the part that it did not report.
            stop = min(steps, max(report.step for report in reports) + -(-steps // _PARTS))
            planned = Growing(batch, overrides.batch_growth or ()).count_samples(steps, until=stop)
            return replace(run, samples=max(run.samples, planned))
        rows: dict[int, Settings] = {s: row for r in reports for s, row in r.settings.items()}
        return replace(
            run,
            value=values[self.metric] if reports[-1].metric_step >= steps else None,
            train_loss=sum(count * loss for count, loss in late) / sum(count for count, _ in late),
            schedule=RecordedSchedule.fit(rows, steps).to_dict() if is_own else None,
            validates_at=reports[-1].validates_at if is_own else None,
            late_value=self._average_late_values(reports, steps, own),
        )


def _build_overrides(
    own: WholeRun, global_batch: int, steps: int, lr_factor: float
) -> RunOverrides:
    return RunOverrides(
        global_batch=global_batch,
        lr_factor=lr_factor,
        seed=0,
        max_steps=steps + own.patience_steps + 1,
        schedule=own.schedule,
        schedule_steps=steps,
        is_trial=True,
    )


def _has_decayed(reports: list[TrialReport]) -> bool:
    """Whether the last recorded rate is far below the peak."""
    rows = [row for report in reports for row in report.settings.values()]
    rates = [max(group.get("lr", 0.0) for group in row) for row in rows]
    return bool(rates) and rates[-1] < DECAYED_SHARE * max(rates)


def _check_own_run(script: StudiedScript, reports: list[TrialReport]) -> None:
    if not math.isfinite(reports[-1].loss):
        raise UsageError(f"{script.path} diverges as it is. Lower its learning rate.")
    if any(report.trained_bytes != script.gradient_bytes for report in reports[1:]):
        raise UsageError(
            f"{script.path} freezes or unfreezes parameters while it trains, which a run of another "
            "length would do at another point. Give it an option that trains one set throughout."
        )
    if not all("lr" in g for r in reports for row in r.settings.values() for g in row):
        raise UsageError(f"The optimizer of {script.path} has no learning rate. Give it one.")
