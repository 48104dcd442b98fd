"""What a script computes and reports beside its steps: evaluations, gathered values and logs."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from shoal.data.sources import Collate
from shoal.errors import UsageError
from shoal.fleet.arguments import check_count
from shoal.fleet.default_group.peers import FleetPeers
from shoal.fleet.evaluation.evaluator import Evaluator, gather_in_step, gather_values
from shoal.fleet.evaluation.trackers import ExperimentTrackers, to_scalars
from shoal.fleet.loop import TrainingLoop
from shoal.fleet.plain_loop.loop import PlainLoop
from shoal.fleet.training_step import StepState

if TYPE_CHECKING:
    from shoal.fleet.sync.rounds.output_model import Which
    from shoal.fleet.sync.rounds.score import LossSum


class ScriptResults:
    """Checks where in the loop such a call is made, and passes it on."""

    def __init__(
        self, loop: TrainingLoop, plain: PlainLoop, peers: FleetPeers, trackers: ExperimentTrackers
    ) -> None:
        self._loop = loop
        self._plain = plain
        self._peers = peers
        self._trackers = trackers
        self._strategy = loop.strategy
        self._session = loop.session
        self._rounds = loop.session.rounds

    def gather(self, value: Any) -> list[Any]:
        if self._peers.is_in_step:
            return gather_in_step(self._peers.gather, value)
        return gather_values(self._strategy, value)

    def check_can_gather(self, call: str) -> None:
        if self._session.executor.collectives is None:
            advice = (
                " To use other workers' values in a loss, call shoal.init_process_group() first."
            )
            self._check_between_steps(call, "" if self._rounds else advice)

    def _check_between_steps(self, call: str, advice: str = "") -> None:
        self._plain.end_step()
        step = self._loop.step
        if step is not None and step.state is not StepState.ENDED:
            guard = "fleet.sync_gradients" if self._plain.is_active else "fleet.step()"
            raise UsageError(
                f"Cannot call fleet.{call}() in the middle of an optimizer step. Call it after the update: "
                f"`if {guard} and fleet.step_count % 100 == 0: fleet.{call}(...)`.{advice}"
            )

    def open_evaluator(
        self, dataset: Any, local_batch: int, collate: Collate | None, which: Which | None
    ) -> Evaluator:
        self._check_between_steps("evaluate")
        self.check_which_model(which)
        chunk = check_count("local_batch", local_batch)
        return Evaluator(self._strategy, dataset, local_batch=chunk, collate=collate, which=which)

    def check_which_model(self, which: Which | None) -> None:
        if which is not None:
            from shoal.fleet.sync.rounds.output_model import check_which

            check_which(which, self._rounds.rule if self._rounds else None)

    def record_scores(
        self, scores: Mapping[str, Any], *, name: str, which: Which | None, where: Mapping[str, int]
    ) -> None:
        numbers = {key: value for key, value in scores.items() if isinstance(value, int | float)}
        model = {} if which is None else {"which": which}
        self._session.recorder.event(
            {"kind": "evaluate", "name": name, **model, **where, "scores": numbers}
        )

    def log(self, values: Mapping[str, Any]) -> None:
        scalars = to_scalars(values)
        if not self._strategy.is_primary:
            self._trackers.close()  # this worker may have been the primary
            return
        step = self._loop.step
        is_open = step is not None and step.state is not StepState.ENDED
        progress = copy.copy(self._session.progress) if is_open else self._session.progress

        def write() -> None:
            self._session.recorder.record_values(scalars, progress)
            self._trackers.write(scalars, progress.step)

        self._loop.run_once_per_step(write)

    def set_probe(
        self,
        dataset: Any,
        loss_fn: LossSum,
        *,
        local_batch: int,
        indices: Sequence[int] | None,
        test: Sequence[int],
    ) -> None:
        if self._rounds is None:
            raise UsageError(
                "fleet.probe() has no effect with sync=AllReduce(), whose replicas are equal. Pass "
                "shoal.init(sync=shoal.sync.Leader(...)), or remove the call."
            )
        from shoal.fleet.sync.rounds.score import ProbeScorer
        from shoal.sync.scoring import check_probe

        if indices is not None:
            check_probe(indices, test)
        elif len(test):
            raise UsageError(
                f"Got {len(test)} test samples without indices. To check for an overlap, also pass "
                "indices=, the probe samples' indices in the same data set."
            )
        self._rounds.score.probe = ProbeScorer(
            self._session.executor.model,
            self._rounds.flat,
            dataset,
            loss_fn,
            local_batch=check_count("local_batch", local_batch),
            device=self._session.device,
            kept=self._session.executor.buffers.preserved,
        )
