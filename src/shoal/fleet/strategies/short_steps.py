"""Decide whether an epoch's short last step is split evenly, or cut into whole micro-batches.

Whole micro-batches are the loader's own, but may leave workers idle. An idle worker copies its state before
the step and loads a peer's afterwards, which is cheap only for a small model.
"""

from __future__ import annotations

from typing import Any

from shoal.fleet.session import WorkerSession
from shoal.fleet.step.plan import StepPlan

LARGE_MODEL_BYTES = 2**25
_MIN_SAMPLES = 2  # BatchNorm and many losses fail on a single sample.


class ShortSteps:
    """The split changes that step's dropout and BatchNorm, so a run keeps the rule that it began with."""

    def __init__(self, session: WorkerSession) -> None:
        self._session = session
        model_bytes = sum(p.numel() * p.itemsize for p in session.executor.reducer.parameters)
        is_replicated = session.rounds is None and session.executor.sharded is None
        self._is_idling_costly = is_replicated and model_bytes >= LARGE_MODEL_BYTES
        self._avoids_idling = False  # A run whose model was small at its start stores no rule.
        if self._is_idling_costly:
            session.worker_state.register("shoal.short_steps", self, is_compared=False)

    def needs_even_split(self, plan: StepPlan) -> bool:
        """Call this for every step. All workers get the same answer."""
        session = self._session
        assert session.epochs.source is not None
        if not session.progress.step and self._is_idling_costly:
            self._avoids_idling = not session.settings["deterministic"]
        settings = session.epochs.source.reader.settings
        samples = plan.stop - plan.start
        is_proportional = session.epochs.source.batching.policy.name == "proportional"
        if samples >= plan.global_batch or not is_proportional or settings.samples_batches:
            return False
        if session.executor.collectives is not None:  # They expect DDP's equal batches.
            return not session.member.is_alone
        can_split = samples >= _MIN_SAMPLES * plan.membership.workers and not settings.drop_last
        return self._avoids_idling and plan.has_idle_workers and can_split

    def state_dict(self) -> dict[str, Any]:
        return {"avoids_idling": self._avoids_idling}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._avoids_idling = state_dict["avoids_idling"]
