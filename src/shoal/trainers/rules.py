"""Apply a training's scaling rule and sync rule, at the places that both frameworks have."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn

from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.migrate.trainers import ConvertedState
from shoal.scaling import Unscaled
from shoal.trainers.options import TrainerOptions
from shoal.trainers.progress import Plan, Position, SampleProgress
from shoal.trainers.recovery import ScriptRun

if TYPE_CHECKING:
    from shoal.trainers.rates import ScaledRates
    from shoal.trainers.rounds import Rounds


class TrainingRules:
    """Without the papers' options, its methods do nothing. Its changes are undone when ``stack`` closes.

    Args:
        stored: The common values of the checkpoint's point, if there is one.

    Attributes:
        rates, rounds: None until :meth:`begin`, and without their options.
    """

    def __init__(
        self,
        options: TrainerOptions,
        plan: Plan,
        run: ScriptRun,
        stored: dict[str, Any] | None,
        stack: ExitStack,
    ) -> None:
        self.progress = SampleProgress(options, plan, run.peers.size, stored and stored["progress"])
        self.rates: ScaledRates | None = None
        self.rounds: Rounds | None = None
        self._options = options
        self._plan = plan
        self._run = run
        self._stored = stored
        self._stack = stack
        self._list_optimizers: Callable[[], Sequence[Any]] = list
        self._while_scaled = stack.enter_context(ExitStack())
        self._step_rate = 0.0

    def check_held_batch(self, size_reason: str) -> None:
        """Raise ``UsageError`` unless the training can have the run's held batch."""
        held, local_batch = self._options.held_batch, self._plan.local_batch
        if held is None:
            return
        stored = self._stored and self._stored["global_batch"]
        if stored and stored != held:
            raise UsageError(
                f"The run's schedule and position count steps of {stored} samples, so it cannot resume "
                f"with a global batch of {held}. Omit that option, or start a new run."
            )
        first_size = worker_env.first_size or self._run.peers.size
        if size_reason and self.progress.batches % first_size:
            raise UsageError(
                f"A global batch of {self.progress.batches * local_batch} is not a multiple of "
                f"{first_size} workers' batches of {local_batch}, and the run cannot have another "
                f"size. {size_reason} Choose such a multiple."
            )

    def begin(
        self, model: nn.Module, wrapper: nn.Module, list_optimizers: Callable[[], Sequence[Any]]
    ) -> None:
        """Call it when the trainer has its optimizers, and ``wrapper`` around its model. Collective."""
        options = self._options
        self._list_optimizers = list_optimizers
        if options.growth is not None and self.progress.length.steps is None:
            raise UsageError("A growing batch needs the length of the run. Pass --max-steps N.")
        # Without their options, a restart does not import these modules.
        if options.changes_rates:
            from shoal.trainers.rates import ScaledRates

            stored = self._stored and self._stored["rates_state"]
            batch = self._count_rate_samples(self._plan.batches, self._plan.size)
            self.rates = ScaledRates(options, list_optimizers(), batch, stored)
        if options.sync is not None:
            from shoal.trainers.rounds import Rounds, stop_averaging

            stop_averaging(wrapper, self._stack)
            run = self._run
            self.rounds = Rounds(options, model, list_optimizers(), run.peers, run.trainings)

    def continue_converted(self, state: ConvertedState) -> None:
        """Call it once a converted state is loaded for the last time. Collective."""
        if self.rates is not None:
            self.rates.continue_converted(state.rates)
        if self.rounds is not None and state.rounds:
            self.rounds.continue_converted(state.rounds)

    def announce_batch(self) -> None:
        """Say so if the restart has changed the batch."""
        if not (self.progress.has_other_batches and self._run.peers.rank == 0):
            return
        text = f"The global batch is now {self.progress.batches * self._plan.local_batch:,}."
        if self.rates is not None and self.rates.rule_name != Unscaled.name:
            text += f" The rate follows it by the rule {self.rates.rule_name}."
        trainer_link.record("note", text=text)

    def describe(self) -> dict[str, Any]:
        """Return this part of a point's common values."""
        return {
            "global_batch": self._plan.batches * self._plan.local_batch,
            "progress": self.progress.state_dict(),
            "rates_state": self.rates and self.rates.state_dict(),
        }

    def predict_last_step(self, position: Position) -> int | None:
        last = self.progress.predict_last_step(*position)
        end = self._options.overrides.end_step
        return min(last or end, end) if end else last

    # The rate

    def _count_rate_samples(self, batches: int, size: int) -> int:
        """Return the samples behind an update. Under a sync rule they are one rank's, unless they grow."""
        options = self._options
        is_local = options.sync and options.sync.period is not None and options.growth is None
        return max(1, batches * self._plan.local_batch // (size if is_local else 1))

    def plan_rates(self, position: Position) -> None:
        if self.rates is not None:
            batch = self._count_rate_samples(self.progress.batches, self._run.peers.size)
            self.rates.plan_step(self.progress, position, batch, self._list_optimizers()[0])

    def scale_update(self, optimizer: Any) -> None:
        """Give the optimizers their rates until :meth:`unscale`."""
        if self.rates is not None:
            self.unscale()
            self._while_scaled.enter_context(self.rates.showing(self._list_optimizers()))
            self.rates.correct_momentum(optimizer)
        if self.rounds is not None:
            self._step_rate = float(optimizer.param_groups[0].get("lr") or 0.0)

    def unscale(self) -> None:
        self._while_scaled.close()

    # The rounds

    @property
    def marks_step(self) -> bool:
        """Whether the ranks exchange marks after the last update."""
        return self.rounds is None or self.rounds.has_met

    def _count_worker_samples(self) -> int:
        return max(1, self.progress.batches * self._plan.local_batch // self._run.peers.size)

    def reduce_gradients(self) -> None:
        """Call it after a step's last backward pass, before a loss scaler looks for an overflow."""
        if self.rounds is not None:
            self.rounds.reduce_gradients(self._count_worker_samples())

    def end_step(self, losses: Sequence[Tensor], *, is_last: bool) -> None:
        """Run a round if one is due."""
        if self.rounds is not None:
            loss = sum(float(each.sum()) for each in losses)
            samples = self._count_worker_samples()
            self.rounds.end_step(lr=self._step_rate, loss=loss, samples=samples, is_last=is_last)

    def run_on_output(self, run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Evaluate or save. Under a sync rule, the model has the rule's output weights meanwhile."""
        with nullcontext() if self.rounds is None else self.rounds.showing_output():
            return run(*args, **kwargs)
