"""Train and evaluate a study's trials as processes of the user's script."""

from __future__ import annotations

import atexit
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from shoal.study.engines.contract import SavedTrial
from shoal.study.scripts.process import TrialProcess, TrialRequest, TrialServer
from shoal.study.studied_script import StudiedScript
from shoal.study.trials.records import Evaluation, Goal, Measured, SearchKey, Trial

STEP_LOSS = "train/step_loss"
# The largest ratio between the steps of two evaluations, far from the goal and in the last part of
# the way to it, where a noisy metric can cross it at any step.
_FAR_GAP = 2.0
_NEAR_GAP = 1.2
_NEAR_SHARE = 0.15


class ScriptTrial:
    """One training of a script, with its metric at the steps that matter for a goal.

    Attributes:
        values: The step and value of each measurement of the goal's metric.
        reported: The names of all metrics so far.
    """

    def __init__(
        self,
        server: TrialServer,
        script: StudiedScript,
        goal: Goal,
        global_batch: int,
        lr_factor: float,
        seed: int,
    ) -> None:
        self.server = server
        self.script = script
        self.goal = goal
        self.global_batch = global_batch
        self.lr_factor = lr_factor
        self.seed = seed

        overrides = script.build_overrides(global_batch, lr_factor)
        self._request = TrialRequest(
            command=script.command,
            start_seed=seed,
            overrides=replace(overrides, seed=seed, is_trial=True),
            metric=goal.metric,
            rate_arguments=script.rate_arguments,
        )
        self._schedule_steps = script.count_schedule_steps(global_batch)
        self._process: TrialProcess | None = None
        self.step = 0
        self.values: list[tuple[int, float]] = []
        self.reported: set[str] = set()
        self.can_evaluate = False
        self.is_ambiguous = False

    def advance(self, step: int) -> Evaluation:
        """Train to ``step``. A trial that was restored trains its earlier steps again."""
        self.step = step
        if step == 0:
            return Evaluation(step=0, metrics={STEP_LOSS: Measured(0.0, ">=")})
        if self._process is None:
            self._process = self.server.start(self._request)
        report = self._process.advance(step, evaluate=self._is_due(step))
        self.reported |= report.values.keys()
        self.can_evaluate = report.can_evaluate
        self.is_ambiguous |= report.is_ambiguous
        metrics = {STEP_LOSS: Measured(report.loss)}
        if (value := report.values.get(self.goal.metric)) is not None:
            self.values.append((step, value))
            metrics[self.goal.metric] = Measured(value)
        # A small batch's loss is too noisy for the rule that a tenfold loss has diverged.
        return Evaluation(step=step, metrics=metrics, diverged=not math.isfinite(report.loss))

    def train_to_goal(
        self, points: Iterable[int], check: Callable[[], object] = lambda: None
    ) -> int | None:
        """Return the first of the steps ``points`` that meets the goal. ``check`` may interrupt."""
        for step in points:
            check()
            evaluation = self.advance(step)
            if evaluation.diverged:
                break
            value = evaluation.metrics.get(self.goal.metric)
            if value is not None and self.goal.is_met_by(value):
                return step
        return None

    def _is_due(self, step: int) -> bool:
        """Evaluations can cost more than the training, so they thin out far from the goal.

        The next one is halfway, on a log axis, to where the last two values point at the goal.
        """
        if len(self.values) < 2 or self.values[-1][0] < self._schedule_steps <= step:
            return True
        (before, old), (last, value) = self.values[-2:]
        slope = (value - old) / math.log(last / before)
        left, whole = (abs(self.goal.value - v) for v in (value, self.values[0][1]))
        gap = _NEAR_GAP if left <= _NEAR_SHARE * whole else _FAR_GAP
        # A curve that stalls or turns away may be noise around the goal.
        distance = abs(left / slope) if slope and math.isfinite(slope) else math.inf
        return math.log(step / last) >= min(math.log(gap), distance / 2)

    def close(self) -> None:
        """End the script."""
        if self._process is not None:
            self._process.close()


class ScriptEngine:
    """The engine and evaluator of one search at a time. Each trial waits in its own process."""

    name = "script"

    def __init__(self, server: TrialServer, script: StudiedScript, goal: Goal) -> None:
        self._server = server
        self._script = script
        self._goal = goal
        self._trials: dict[int, ScriptTrial] = {}
        self._evaluations: dict[int, Evaluation] = {}

    def admit(self, trial: Trial, saved: SavedTrial | None = None) -> None:
        own = self._trials[trial.id] = ScriptTrial(
            self._server,
            self._script,
            self._goal,
            global_batch=trial.search.global_batch,
            lr_factor=trial.parameters["lr"],
            seed=trial.seed,
        )
        if saved is not None:
            own.step = saved.step
            own.values = [(int(step), value) for step, value in saved.tensors["values"].tolist()]

    def advance(self, targets: Mapping[int, int]) -> None:
        self._evaluations = {n: self._trials[n].advance(step) for n, step in targets.items()}

    def portions(self, trials: Sequence[int]) -> Sequence[Sequence[int]]:
        return [[number] for number in trials]

    def step(self, trial: int) -> int:
        return self._trials[trial].step

    def losses(self, trial: int) -> tuple[float, float]:
        return math.nan, math.nan

    def weights(self, trial: int) -> Mapping[str, Tensor]:
        """Return the trial's measurements, because its weights stay in its process."""
        values = torch.tensor(self._trials[trial].values, dtype=torch.float64)
        return {"values": values.reshape(-1, 2)}

    def outputs(self, trials: Sequence[int], inputs: Tensor) -> Tensor | None:
        return None

    def save(self, trial: int) -> SavedTrial:
        tensors = self.weights(trial)
        return SavedTrial(
            step=self.step(trial), tensors=tensors, first_loss=math.nan, recent_loss=math.nan
        )

    def release(self, trial: int) -> None:
        self._trials.pop(trial).close()

    def close(self) -> None:
        """End all trials."""
        for number in list(self._trials):
            self.release(number)

    # The backend's part

    def engine(self, key: SearchKey) -> ScriptEngine:
        """End the last search's trials, and return this engine, now empty."""
        self.close()
        return self

    def measuring(self, key: SearchKey) -> ScriptEngine:
        return self

    # The evaluator's part

    def evaluate_portion(
        self, engine: object, steps: Mapping[int, int]
    ) -> Mapping[int, Evaluation]:
        return self._evaluations

    def measure(self, weights: Mapping[str, Tensor], split: str) -> Mapping[str, Measured]:
        values = weights["values"]
        return {self._goal.metric: Measured(float(values[-1, 1]) if len(values) else math.nan)}

    def outcomes(self, trial: int) -> Sequence[Any]:
        return ()

    def forget(self, trial: int) -> None:
        pass

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        pass


def start_server(device: torch.device) -> TrialServer:
    """Start a server whose trials choose ``device`` for ``device="auto"``."""
    if device.type == "cuda":
        return TrialServer({"LOCAL_RANK": str(device.index or 0)})
    return TrialServer({"CUDA_VISIBLE_DEVICES": ""})


def start_engine(script: StudiedScript, goal: Goal, device: torch.device) -> ScriptEngine:
    """Start a runner's engine, whose processes end with the runner."""
    server = start_server(device)
    atexit.register(server.close)
    return ScriptEngine(server, script, goal)
