"""The header of a step: the float32 numbers that are summed over the workers together with the gradients.

It saves a second all-reduce in every step. Since it is a sum, a flag arrives as the number of workers that
have set it. To add a value, add a field to :class:`HeaderFields`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from operator import attrgetter

import torch
from torch import Tensor

from shoal.fleet.step.checksum import CHECKSUM_SLOTS

MAX_EXACT_INTEGER = 2**24
"""float32 is exact for integers up to this."""
# A weight may count tokens. It travels as two digits, which are exact up to 2**36.
_WEIGHT_RADIX = 4096.0
_NO_CHECKSUM = (0.0,) * CHECKSUM_SLOTS


@dataclass(slots=True)
class HeaderFields:
    """The single numbers of a header, in the order of their slots.

    Attributes:
        samples: Those of the micro-batches that have had their backward pass.
        weight_low, weight_high: The digits of :attr:`weight`.
        loss: The sum of the micro-batches' mean losses, each times its weight.
        nonfinite_losses: The micro-batches whose loss is not finite.
        overflows: With exact sums and loss scaling, the micro-batches whose gradients are out of range.
        squared_gradients: For a scaling rule that needs the noise, the sum of the micro-batches' squared
            gradient norms, each times its samples.
        micro_batches: How many that sum has.
        aborts: The workers that abort the step.
        early_ends: The workers that send their gradients although their peers may go on accumulating.
        vote_requests: The workers that want the survivors of a failure to agree on the step's outcome.
        urgent_leaves: The workers that cannot put off their leave any longer.
        stops_in_epoch, stops_between_epochs: The workers that stop the run, by where their script is.
        round_requests: With groups, 1 if the group's rank 0 wants a round after this step.
        ready_checkpoint_writers: In a sharded run, the shards whose writer is ready for a checkpoint.
        seconds_per_micro_batch: The time of the one worker whose turn it is to report its speed.
        balance_consents: In a trial step, the workers whose script would not notice unequal shares.
    """

    samples: float = 0.0
    weight_low: float = 0.0
    weight_high: float = 0.0
    # On a GPU, these two are added to the header as one tensor, so they have to be neighbors.
    loss: float = 0.0
    nonfinite_losses: float = 0.0
    overflows: float = 0.0
    squared_gradients: float = 0.0
    micro_batches: float = 0.0
    aborts: float = 0.0
    early_ends: float = 0.0
    vote_requests: float = 0.0
    urgent_leaves: float = 0.0
    stops_in_epoch: float = 0.0
    stops_between_epochs: float = 0.0
    round_requests: float = 0.0
    ready_checkpoint_writers: float = 0.0
    seconds_per_micro_batch: float = 0.0
    balance_consents: float = 0.0

    @property
    def weight(self) -> float:
        """The number of items, such as samples or tokens, that the loss is summed over."""
        return self.weight_high * _WEIGHT_RADIX + self.weight_low

    def add_weight(self, weight: float) -> None:
        high, low = divmod(weight, _WEIGHT_RADIX)
        self.weight_high += high
        self.weight_low += low


_FIELD_NAMES = [each.name for each in fields(HeaderFields)]
_list_field_values = attrgetter(*_FIELD_NAMES)


@dataclass(slots=True, kw_only=True)
class StepHeader(HeaderFields):
    """One worker's header, or the sum of all.

    The last three attributes exist only in a sum. Their owners write them straight into the header's
    tensor, because on a GPU the host would have to wait for them.

    Attributes:
        data_checksum: Of the order of the samples. Workers that differ in it do not commit.
        replica_checksum: In some steps, of the state that all workers hold.
        shard_checksums: In a sharded run, the same for each shard. A worker fills in only its own.
        usage: For each parameter, the workers that have a gradient for it.
        changed_buffers: For each buffer, nonzero if some worker has changed it.
        has_edited_statistics: Whether some worker's script has changed running statistics between steps.
        world_flags: The joins and leaves that the workers announce; see ``World.write_flags``.
    """

    data_checksum: Sequence[float] = _NO_CHECKSUM
    replica_checksum: Sequence[float] = _NO_CHECKSUM
    shard_checksums: list[Sequence[float]] = field(default_factory=list)
    usage: Sequence[float] = ()
    changed_buffers: Sequence[float] = ()
    has_edited_statistics: bool = False
    world_flags: Sequence[float] = ()


class HeaderLayout:
    """Where the parts of a header are in its tensor.

    Args:
        shards: 0 unless the model is sharded.
        parameters, buffers: How many the model has.
        statistics: The slots of the running statistics' update. The last one flags an edit.

    Attributes:
        loss: The slots of ``loss`` and ``nonfinite_losses``.
    """

    def __init__(self, *, shards: int, parameters: int, buffers: int, statistics: int) -> None:
        self._size = 0
        self._fields = self._reserve(len(_FIELD_NAMES))
        self._data_checksum = self._reserve(CHECKSUM_SLOTS)
        self._replica_checksum = self._reserve(CHECKSUM_SLOTS)
        self._shard_checksums = [self._reserve(CHECKSUM_SLOTS) for _ in range(shards)]
        self._usage = self._reserve(parameters)
        self.buffers = self._reserve(buffers)
        self.statistics = self._reserve(statistics)
        self.world_flags = slice(self._size, None)  # Their number follows the workers.
        self.loss = slice(_FIELD_NAMES.index("loss"), _FIELD_NAMES.index("nonfinite_losses") + 1)
        self._has_statistics = statistics > 0

    def _reserve(self, slots: int) -> slice:
        self._size += slots
        return slice(self._size - slots, self._size)

    def count_slots(self, flag_slots: int) -> int:
        """Return the length of the tensor, given the world's part of it."""
        return self._size + flag_slots

    def create_header(self) -> StepHeader:
        """Return a header of zeros."""
        return StepHeader(shard_checksums=[_NO_CHECKSUM] * len(self._shard_checksums))

    def encode(self, header: StepHeader) -> list[float]:
        """Return the start of the tensor, which is all that the host writes."""
        values = [*_list_field_values(header), *header.data_checksum, *header.replica_checksum]
        for checksum in header.shard_checksums:
            values += checksum
        values += header.usage
        return values

    def select_for_host(self, tensor: Tensor) -> Tensor:
        """Leave out the update of the running statistics, which is applied on their device."""
        if not self._has_statistics:
            return tensor
        return torch.cat([tensor[: self.statistics.start], tensor[self.statistics.stop - 1 :]])

    def decode(self, values: list[float]) -> StepHeader:
        """Name the values of :meth:`select_for_host`, or those of :meth:`encode`."""
        flags_start = self.statistics.start + (1 if self._has_statistics else 0)
        return StepHeader(
            *values[self._fields],
            data_checksum=values[self._data_checksum],
            replica_checksum=values[self._replica_checksum],
            shard_checksums=[values[slots] for slots in self._shard_checksums],
            usage=values[self._usage],
            changed_buffers=values[self.buffers],
            has_edited_statistics=any(values[self.statistics.start : flags_start]),
            world_flags=values[flags_start:],
        )
