"""Create the engine and evaluator of each search."""

from __future__ import annotations

import hashlib

import torch

from shoal.study.design import assumed_steps
from shoal.study.directory import StudyDirectory
from shoal.study.engines.autotuning import EngineChoice, autotune, describe_platform, revalidate
from shoal.study.engines.contract import Engine
from shoal.study.engines.registry import build_engine
from shoal.study.engines.task import Task
from shoal.study.execution.evaluation import StreamingEvaluator, TrialEvaluator
from shoal.study.spec import StudySpec
from shoal.study.trials.records import CONFIRM, SearchKey


def create_evaluator(
    spec: StudySpec, key: SearchKey, device: torch.device | str = "cpu"
) -> TrialEvaluator | StreamingEvaluator:
    """Build the fastest evaluator that supports the search's workload and curve."""
    full = spec.budget.full and key.repeat != CONFIRM
    workload, curve = spec.resolved, spec.curves[key.curve]
    is_plain = workload.has_tensor_metrics and not curve.workload_parameters
    create = TrialEvaluator if is_plain else StreamingEvaluator
    return create(workload, spec.goals, full=full, device=torch.device(device))


class EngineFactory:
    """Create engines and evaluators, and record the autotuned choices in the study directory."""

    def __init__(
        self,
        directory: StudyDirectory,
        spec: StudySpec,
        device: torch.device = torch.device("cpu"),  # noqa: B008  (a value)
    ) -> None:
        self._directory = directory
        self._spec = spec
        self._device = device

    def engine(self, key: SearchKey) -> Engine:
        """Build the recorded engine for the curve and batch size, autotuning it on first use."""
        task = Task(
            workload=self._spec.resolved,
            curve=self._spec.curves[key.curve],
            global_batch=key.global_batch,
            device=self._device,
        )
        return build_engine(task, self._choice(key, task).candidate)

    def measuring(self, key: SearchKey) -> TrialEvaluator | StreamingEvaluator:
        """Build an evaluator for a search."""
        return create_evaluator(self._spec, key, self._device)

    def _choice(self, key: SearchKey, task: Task) -> EngineChoice:
        """Reuse the first recorded choice; on another kind of machine, verify it first."""
        curve, batch, here = key.curve, key.global_batch, describe_platform(self._device)
        first = self._directory.engine_of(curve, batch)
        elsewhere = None if first is None else EngineChoice.from_json(first)
        if elsewhere is not None and elsewhere.made_with == here:
            return elsewhere
        place = "" if first is None else hashlib.sha256(here.encode()).hexdigest()[:8]
        noted = self._directory.engine_of(curve, batch, place)
        if noted is None:
            choice = None if elsewhere is None else revalidate(task, elsewhere)
            choice = choice or autotune(
                task, search_steps=self._expected_steps(key), trials=self._spec.budget.feasible
            )
            values = {"engine": choice.candidate.engine, **choice.as_json()}
            # If another runner recorded a choice first, use that one.
            noted = self._directory.write_engine(curve, batch, values, place)
        choice = EngineChoice.from_json(noted)
        # A choice just recorded by another kind of machine still needs verifying here.
        return choice if place or choice.made_with == here else self._choice(key, task)

    def _expected_steps(self, key: SearchKey) -> float:
        """Estimate the total steps of all trials in a search."""
        spec = self._spec
        steps = min(spec.steps, spec.budget.kappa * assumed_steps(spec, key.global_batch))
        return spec.budget.feasible * steps
