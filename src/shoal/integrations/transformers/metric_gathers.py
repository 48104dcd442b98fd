"""Give ``gather_for_metrics`` in a training step the batches of all ranks, at any size.

Under DDP, the ranks' batches of one accumulation step are simultaneous, and each gather has them all. Fewer
workers train them in several passes. The pass with the last of them gets all their values, and what the
earlier ones have changed in the script's attributes is undone. A mean such as TRL's accuracy then has the
same terms at every size.

At the end of its loader, Accelerate keeps only the first ``remainder`` rows of what it has gathered, even of a
value that has one row for each rank. Trainer reads a step's batches in advance, so that applies to every pass
of an epoch's last step.
"""

from __future__ import annotations

import copy
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from accelerate.utils import recursively_apply

from shoal.fleet.training_step import TrainingStep
from shoal.frameworks.attributes import patching
from shoal.integrations.hugging_face.collectives import concatenate_gathered
from shoal.integrations.shared.run import TrainerRun


def find_last_passes(shares: Sequence[int], ranks: int) -> list[int]:
    """Return, for each accumulation step of these ranks, the pass in which its last batch is trained.

    Args:
        shares: each worker's number of batches. They are consecutive, as are those of each rank.
    """
    accumulation = math.ceil(sum(shares) / ranks)
    passes = [number for share in shares for number in range(share)]
    return [max(passes[first::accumulation]) for first in range(accumulation)]


def has_other_size(run: TrainerRun, step: TrainingStep) -> bool:
    """Whether the workers divide this step's batches in another way than the ranks do."""
    shares, ranks = step.plan.all_shares, run.counter.planned_workers
    is_other = 0 < len(shares) < ranks or sum(map(bool, shares)) > ranks
    return run.mode.shares_rank_batches and is_other


def is_last_ddp_step(run: TrainerRun, step: TrainingStep) -> bool:
    """Whether this step has the batches with which the ranks' loaders end."""
    counter = run.counter
    is_split_as_ranks = (
        len(step.plan.all_shares) == counter.planned_workers
        and counter.step_batches == counter.planned_workers * run.mode.accumulation
    )
    has_rank_batches = run.mode.shares_rank_batches or (run.mode.is_held and is_split_as_ranks)
    return has_rank_batches and counter.batches_left <= counter.step_batches


@contextmanager
def cutting_gathers(accelerator: Any, remainder: int) -> Iterator[None]:
    """Let ``gather_for_metrics`` return only the first ``remainder`` rows, or all if that is 0."""
    if not remainder:
        yield
        return
    gather = partial(_gather_and_cut, accelerator.gather_for_metrics, remainder)
    with patching(accelerator, gather_for_metrics=gather):
        yield


def _gather_and_cut(
    gather: Callable[..., Any], remainder: int, input_data: Any, use_gather_object: bool = False
) -> Any:
    gathered = gather(input_data, use_gather_object)
    try:
        if use_gather_object or not _has_only_tensors(input_data):
            return gathered[:remainder]
        return recursively_apply(lambda tensor: tensor[:remainder], gathered)
    except (IndexError, KeyError, TypeError):  # One rank's scalar has no rows.
        return gathered


def _has_only_tensors(value: Any) -> bool:
    try:
        recursively_apply(lambda tensor: tensor, value, error_on_other_type=True)
    except TypeError:
        return False
    return True


class MetricGathers:
    """One worker's gathers in a step that :func:`has_other_size`.

    Args:
        remainder: the rows that remain of all ranks' values, or 0 for all.
    """

    def __init__(
        self, run: TrainerRun, accelerator: Any, step: TrainingStep, remainder: int
    ) -> None:
        self._run = run
        self._remainder = remainder
        self._accelerator = accelerator
        self._gather_present: Callable[..., list[Any]] = accelerator.gather_values
        shares = step.plan.counted_shares or step.plan.all_shares
        place = step.plan.membership.ranks[0]
        self._first_batch = sum(shares[:place])
        self._own_batches = shares[place]
        self._last_passes = find_last_passes(shares, run.count_shares(step)[1])
        # Each accumulation step needs a pass of its own on the primary.
        self._is_exact = (
            run.attributes.is_attached
            and len(set(self._last_passes)) == len(self._last_passes)
            and shares[0] == max(shares)
        )
        self._has_all_passes = len(step) == max(shares)
        self._values: defaultdict[int, dict[int, Any]] = defaultdict(dict)  # by call, then by batch
        self._pass = 0
        self._calls = 0

    @contextmanager
    def running_pass(self, number: int) -> Iterator[None]:
        """Enclose the script's code for this worker's pass, counted from 0."""
        self._pass = number
        self._calls = 0
        replaced: dict[str, Any] = {"gather_values": self._gather_other}
        undo = None
        if self._is_exact:
            replaced["gather_for_metrics"] = self._gather_for_metrics
            if self._has_all_passes and number not in self._last_passes:
                undo = self._run.attributes.prepare_undo()
        with patching(self._accelerator, **replaced):
            yield
        if undo is not None and self._calls and self._is_exact:
            undo()

    def _gather_other(self, *args: Any, **kwargs: Any) -> list[Any]:
        """Its result may enter the loss, so it covers the present batches, and every pass counts."""
        self._is_exact = False
        self._run.note_partial_gather()
        return self._gather_present(*args, **kwargs)

    def _gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        # Cutting only some ranks' values could leave none, and a mean of those is NaN.
        if self._remainder and self._gets_all_ranks:
            return _gather_and_cut(
                self._concatenate, self._remainder, input_data, use_gather_object
            )
        return self._concatenate(input_data, use_gather_object)

    @property
    def _gets_all_ranks(self) -> bool:
        return self._is_exact and self._pass in self._last_passes

    def _concatenate(self, input_data: Any, use_gather_object: bool) -> Any:
        return concatenate_gathered(
            self._accelerator, input_data, self._collect, as_objects=use_gather_object
        )

    def _collect(self, value: Any) -> list[Any]:
        if self._is_exact:
            self._run.note_once(
                "metric gather",
                "At this size, only the last batch of an accumulation step gets all ranks' values from "
                "gather_for_metrics. Logged means stay the same, but a loss that uses those values changes.",
            )
        else:
            self._run.note_partial_gather()
        is_filler = self._pass >= self._own_batches
        own = None if is_filler else self._first_batch + self._pass
        # The script may change a tensor after its gather.
        present = self._gather_present((own, copy.deepcopy(value)), is_per_sample=True)
        values = self._values[self._calls]
        self._calls += 1
        values.update({batch: part for batch, part in present if batch is not None})
        if not self._gets_all_ranks:
            return [part for _, part in present]
        first, accumulation = self._last_passes.index(self._pass), len(self._last_passes)
        return [values[batch] for batch in sorted(values) if batch % accumulation == first]
