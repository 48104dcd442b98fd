"""Resume a script whose learning rate is a base rate times the world size, or times its root.

At another size, such a script builds its optimizer with another rate. The run keeps its own, which is right,
since the batch policy or the scaling rule accounts for the workers. But shoal cannot replace a rate that the
script's loop computes from its own variable, so the default rule gives way to it, and any other rule gets a
warning.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence

from shoal.fleet.session import WorkerSession
from shoal.fleet.step.attempt import CommittedStep
from shoal.scaling import Unscaled

_log = logging.getLogger(__name__)


class RateFromSizeCheck:
    """Explains a script's other rate by its world size, and then watches the steps.

    Args:
        workers: the world size that this worker's set-up has seen.
        lines: where the script read it.
    """

    def __init__(self, session: WorkerSession, workers: int, lines: Sequence[str]) -> None:
        self._session = session
        self._workers = workers
        self._lines = lines
        self._own_rate: float | None = None

    def explains(self, own: Sequence[float], saved: Sequence[float]) -> bool:
        """Whether the script's rates differ from the run's only by the change of the world size."""
        first = self._session.executor.scaling.first_step
        if first is None or not self._lines:
            return False
        ratio = self._workers / first.workers
        for rate, kept in zip(own, saved, strict=True):
            if not any(math.isclose(rate, kept * ratio**power) for power in (0, 0.5, 1)):
                return False
        self._own_rate = own[0]
        return True

    def __call__(self, step: CommittedStep) -> None:
        executor = self._session.executor
        rates, scaling = executor.rates, executor.scaling
        if self._own_rate is None or rates.finder.list_all() or rates.unscaled() == rates.base:
            return
        assert scaling.first_step is not None
        own_rate, self._own_rate = self._own_rate, None
        expected_batch = (scaling.first_batch or 0) * self._workers / scaling.first_step.workers
        if scaling.is_default and step.plan.global_batch == expected_batch:
            scaling.drop_default()
        is_only_scaling = scaling.rule == Unscaled() and step.plan.global_batch == expected_batch
        if not is_only_scaling and 0 in step.plan.membership.ranks:
            first = scaling.first_step.workers
            _log.warning(
                "The script's loop sets the learning rate itself, from %g for %d worker(s). The run "
                "needs the %g that it started with, since its batch or its scaling rule already "
                "accounts for the workers. %s",
                own_rate,
                self._workers,
                rates.base[0],
                f"At {', '.join(self._lines)}, compute the rate for {first} worker(s), and resume.",
            )
