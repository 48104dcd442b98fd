"""Train a script from start to end: once as it is, and then with its schedule at other lengths."""

from __future__ import annotations

import hashlib
import json
import math
import statistics
from collections.abc import Callable
from contextlib import closing
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from shoal._support.journal import Journal, read
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.scaling.recorded import RecordedSchedule, Settings
from shoal.study.scripts.process import TrialReport, TrialRequest, TrialServer
from shoal.study.studied_script import StudiedScript

_PARTS = 20  # The training loss is that of the last two.
_RECORDED_STEPS = 4096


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


class WholeRuns:
    """Trains a script, and keeps the results in ``journal`` for a resume.

    Args:
        metric: The name of the value to measure at the end, such as ``val/loss``.
        check: Receives the steps done and planned, between parts of a run. It may raise to interrupt.
    """

    def __init__(
        self,
        server: TrialServer,
        script: StudiedScript,
        journal: Path,
        metric: str,
        check: Callable[[int, int], object] = lambda step, steps: None,
    ) -> None:
        self.server = server
        self.script = script
        self.journal = journal
        self.metric = metric
        self.check = check

        self._identity = (script.fingerprint(), script.path, script.arguments, metric)
        rows: list[Any] = read(journal) if journal.exists() else []
        self._runs = {row.pop("key"): WholeRun(**row) for row in rows}

    def train_own(
        self, global_batch: int, steps: int, *, limit: int | None = None, seed: int = 0
    ) -> WholeRun:
        """Train the script as it is, for about ``steps``. ``limit`` replaces its own length.

        Raises:
            UsageError: It diverges, or what it trains changes on the way.
        """
        overrides = RunOverrides(seed=seed, max_steps=limit, is_trial=True)
        return self._train(overrides, global_batch, steps, 0)

    def train(
        self, own: WholeRun, global_batch: int, steps: int, lr_factor: float, seed: int = 0
    ) -> WholeRun:
        """Train with the whole schedule of the ``own`` run, spread over ``steps``."""
        patience = own.steps // 4 + 1 if own.value is not None else 0
        overrides = RunOverrides(
            global_batch=global_batch,
            lr_factor=lr_factor,
            seed=seed,
            max_steps=steps + patience + 1,
            schedule=own.schedule,
            schedule_steps=steps,
            is_trial=True,
        )
        return self._train(overrides, global_batch, steps, patience)

    def _train(self, overrides: RunOverrides, batch: int, steps: int, patience: int) -> WholeRun:
        text = json.dumps([self._identity, steps, overrides.to_dict()], sort_keys=True)
        key = hashlib.sha256(text.encode()).hexdigest()[:16]
        if key not in self._runs:
            self._runs[key] = self._run(overrides, batch, steps, patience)
            with Journal(self.journal) as journal:
                journal.append({"key": key, **asdict(self._runs[key])})
        return self._runs[key]

    def _run(self, overrides: RunOverrides, batch: int, steps: int, patience: int) -> WholeRun:
        script, is_own = self.script, overrides.schedule is None
        request = TrialRequest(
            directory=script.directory,
            command=(script.path, *script.arguments),
            start_seed=overrides.seed or 0,
            overrides=overrides,
            metric=self.metric if is_own or patience else None,
            record_every=-(-steps // _RECORDED_STEPS) if is_own else 0,
        )
        reports = [TrialReport(loss=0.0)]
        with closing(self.server.start(request)) as trial:
            while math.isfinite((last := reports[-1]).loss) and not last.has_ended:
                if last.step >= steps and not is_own:
                    break
                self.check(last.step, steps)
                part = last.step * _PARTS // steps + 1
                reports.append(trial.advance(-(-part * steps // _PARTS)))
            if patience and math.isfinite(last.loss):
                is_due = last.metric_step < steps
                reports.append(trial.advance(steps, evaluate=is_due, patience=patience))
        if is_own:
            _check_own_run(script, reports)
            steps = last.step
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
            return replace(run, samples=run.samples + batch * -(-steps // _PARTS))
        rows: dict[int, Settings] = {s: row for r in reports for s, row in r.settings.items()}
        return replace(
            run,
            value=values[self.metric] if reports[-1].metric_step >= steps else None,
            train_loss=sum(count * loss for count, loss in late) / sum(count for count, _ in late),
            schedule=RecordedSchedule.fit(rows, steps).to_dict() if is_own else None,
        )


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
