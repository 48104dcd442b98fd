"""Create the engine and evaluator of each search."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

import torch

from shoal.study.design import assumed_steps
from shoal.study.directory import StudyDirectory
from shoal.study.engines.autotuning import EngineChoice, autotune, describe_platform, revalidate
from shoal.study.engines.contract import Engine
from shoal.study.engines.registry import build_engine
from shoal.study.engines.task import Task
from shoal.study.execution.device import CPU
from shoal.study.execution.evaluation import StreamingEvaluator, TrialEvaluator, create_evaluator
from shoal.study.spec import StudySpec
from shoal.study.trials.records import SearchKey


@dataclass(frozen=True)
class EngineFactory:
    """Create engines and evaluators, and record the autotuned choices in the study directory."""

    directory: StudyDirectory
    spec: StudySpec
    device: torch.device = CPU

    def engine(self, key: SearchKey) -> Engine:
        """Build the recorded engine for the curve and batch size, autotuning it on first use."""
        task = Task(
            workload=self.spec.resolved,
            curve=self.spec.curves[key.curve],
            global_batch=key.global_batch,
            device=self.device,
        )
        return build_engine(task, self._choice(key, task).candidate)

    def measuring(self, key: SearchKey) -> TrialEvaluator | StreamingEvaluator:
        """Build an evaluator for a search."""
        return create_evaluator(self.spec, key, self.device)

    def _choice(self, key: SearchKey, task: Task) -> EngineChoice:
        """Reuse the first recorded choice; on another kind of machine, verify it first."""
        curve, batch, here = key.curve, key.global_batch, describe_platform(self.device)
        first = self.directory.engine_of(curve, batch)
        elsewhere = None if first is None else EngineChoice.from_json(first)
        if elsewhere is not None and elsewhere.made_with == here:
            return elsewhere
        place = "" if first is None else hashlib.sha256(here.encode()).hexdigest()[:8]
        noted = self.directory.engine_of(curve, batch, place)
        if noted is None:
            choice = None if elsewhere is None else revalidate(task, elsewhere)
            choice = choice or autotune(
                task, search_steps=self._expected_steps(key), trials=self.spec.budget.feasible
            )
            values = {"engine": choice.candidate.engine, **choice.as_json()}
            # If another runner recorded a choice first, use that one.
            noted = self.directory.write_engine(curve, batch, values, place)
        choice = EngineChoice.from_json(noted)
        # A choice just recorded by another kind of machine still needs verifying here.
        return choice if place or choice.made_with == here else self._choice(key, task)

    def _expected_steps(self, key: SearchKey) -> float:
        """Estimate the total steps of all trials in a search."""
        spec = self.spec
        steps = min(spec.steps, spec.budget.kappa * assumed_steps(spec, key.global_batch))
        return spec.budget.feasible * steps
