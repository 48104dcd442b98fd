"""Hand the micro-batches of each step to the script, and check that it has dealt with each."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any

from shoal.errors import UsageError
from shoal.fleet.batch_index import BatchIndex
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.held_batch import HeldBatchCheck
from shoal.fleet.loop import TrainingLoop
from shoal.fleet.overrides.epoch_length import EpochLength
from shoal.fleet.plain_loop.loop import PlainLoop
from shoal.fleet.training_step import TrainingStep
from shoal.fleet.variables.watch import ScriptVariables


class BatchLoop:
    """The generator behind ``fleet.batches``, ``steps`` and ``updates``.

    Attributes:
        micro_batch: The one of the open step that the script holds, until ``fleet.step`` is called for it.
        index: Its number in the epoch.
    """

    def __init__(
        self,
        loop: TrainingLoop,
        *,
        plain: PlainLoop,
        held_batch: HeldBatchCheck,
        length: EpochLength,
        variables: ScriptVariables | None,
    ) -> None:
        self._loop = loop
        self._plain = plain
        self._held_batch = held_batch
        self._length = length
        self._variables = variables
        self.micro_batch: int | None = None
        self.index = BatchIndex(loop.strategy, plain)

    def iterate(
        self,
        begin_step: Callable[[BatchSource], TrainingStep | None],
        source: BatchSource,
        data: object,
        *,
        balance: bool,
        spans_epochs: bool = False,
    ) -> Generator[Any]:
        """Yield the rest of an epoch. With ``spans_epochs``, the script's loop goes on into the next."""
        if self.micro_batch is not None:
            raise UsageError(
                "fleet.batches() was called twice in one epoch. Finish the first loop."
            )
        generation = self._loop.generation
        progress = self._loop.session.progress
        plain = self._plain
        balancer = self._loop.strategy.balancer
        self.index.begin_batches(spans_epochs=spans_epochs)
        try:
            while (step := begin_step(source)) is not None:
                self.index.begin_step(source, step, spans_epochs=spans_epochs)
                self._length.begin_step(source, data)
                for index, batch in enumerate(step.micro_batches):
                    self.micro_batch = index
                    self.index.begin_batch(step, index)
                    plain.begin_batch(self.index.value)
                    if self._variables is not None:
                        self._variables.note_batch(
                            progress.step if spans_epochs else self.index.value
                        )
                    if balancer and balancer.is_trial and self._variables is not None:
                        balancer.examine_loop(index, is_allowed=balance)
                    with self._held_batch.watching(step, index, is_undone=plain.is_active):
                        yield batch
                    self._end_batch(step, index)
            if plain.is_active and not spans_epochs:
                self.index.value = plain.state.counts.index  # also on a worker that had no batch
                plain.accumulation.end_epoch(
                    source.count_batches(source.reader.settings.sampler_ranks)
                )
        except GeneratorExit:
            if generation == self._loop.generation:
                self.micro_batch = None
                plain.break_batch()
                self._loop.break_epoch()
            raise

    def _end_batch(self, step: TrainingStep, index: int) -> None:
        plain = self._plain
        # `fleet.step` and `fleet.skip` clear the micro-batch. If neither was called, this may be
        # a plain loop's first batch, and `end_batch` then activates that style.
        if plain.is_active or self.micro_batch is not None:
            plain.end_batch()
        is_forgotten = self.micro_batch is not None and not plain.is_active
        self.micro_batch = None
        if is_forgotten:
            missing, advice = "backward", "fleet.skip()"
            if step.backward_calls > index:
                missing, advice = "step", "optimizer.zero_grad() and fleet.step()"
            raise UsageError(
                f"fleet.{missing}() was not called for the last batch. To skip a batch, call "
                f"{advice} before `continue`. A plain loop must call loss.backward() "
                "on the model in its first batch, unless it has called "
                "shoal.init_process_group() and local_batch= covers the batches of an update."
            )

    def find_step(self, call: str, *, after_backward: bool = False) -> TrainingStep:
        step, index = self._loop.step, self.micro_batch
        if step is None or index is None:
            raise UsageError(
                f"fleet.{call}() was called without a current batch. Call it once for each batch, inside "
                "the loop over fleet.batches(). For optimizers that alternate, see "
                '"GANs" in docs/loops.md.'
            )
        if after_backward and step.backward_calls == index:
            raise UsageError(
                f"fleet.{call}() was called too early. Call fleet.backward(loss) first."
            )
        return step
