"""Keep a model's buffers equal on all workers, and roll them back when a step is aborted.

A step updates running statistics once, by the sample-weighted mean of its micro-batches' updates:

    running' = running + sum_i n_i (running_i - running) / sum_i n_i,

where ``running_i`` is the result of micro-batch i alone. One worker with one micro-batch gets
torch's result bit for bit. Where each worker has one batch, that of its DDP rank, rank 0's update counts
alone, as in DDP.

Other buffers, such as counters and codebooks, have no meaningful mean. As in DDP, all workers take
rank 0's values, but only of the buffers that some worker changed. Rank 0 has samples in every step.
Its share depends on the number of workers, so ``deterministic=True`` does not cover these buffers.
Changes made between steps, to either kind, also count as rank 0 made them. Buffers registered with
``persistent=False`` are copied only with a peer's whole state, at a start, join or catch-up.

Deviates: a plain loop that accumulates gradients updates running statistics once per micro-batch.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn

from shoal._support.tensors import byte_view
from shoal._support.torch_internals import NormBase, copy_all, non_persistent_names, own_buffers
from shoal.fleet.checkpoint.frozen import is_large
from shoal.fleet.checkpoint.frozen_watch import (
    REVIEW_EVERY_STEPS,
    FrozenWatch,
    is_base,
    is_review_step,
)
from shoal.fleet.step.method_patches import MethodPatches
from shoal.fleet.step.reducer import AllReduceCall

logger = logging.getLogger(__name__)

STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
BYTES = ":bytes"
"""The suffix of the name under which a sync rule transfers a buffer's raw bytes."""
# A buffer's header slot counts changes in the step in units of 1, and edits before it in these units.
_EDITED = 4096


def layers_with_statistics(model: nn.Module) -> list[NormBase]:
    """Return the BatchNorm and InstanceNorm layers that track running statistics."""
    return [
        module
        for module in model.modules()
        if isinstance(module, NormBase) and isinstance(module.running_mean, Tensor)
    ]


class _PackedBuffers:
    """Reads and writes several buffers as one vector. The modules keep their own tensors."""

    def __init__(self, layers: Sequence[nn.Module], names: Sequence[str], join: Any) -> None:
        self._slots: list[tuple[Any, str]] = [
            (own_buffers(layer), name)
            for layer in layers
            for name in names
            if own_buffers(layer).get(name) is not None
        ]
        self._join = join
        buffers = [owner[name] for owner, name in self._slots]
        # A DDP script may keep a frozen part on the CPU.
        self._device = next((b.device for b in buffers if not b.is_cpu), None)
        self._is_mixed = self._device is not None and any(b.is_cpu for b in buffers)
        self.base: Tensor = self._pack(buffers)
        parts = self.base.split([b.numel() for b in buffers]) if buffers else []
        self._views = [part.view(b.shape) for part, b in zip(parts, buffers, strict=True)]

    def read(self) -> Tensor:
        return self._pack(self._buffers())

    def _pack(self, buffers: list[Tensor]) -> Tensor:
        if self._is_mixed:
            buffers = [buffer.to(self._device) for buffer in buffers]
        return self._join(buffers) if buffers else torch.zeros(0)

    def save_base(self) -> None:
        self._copy(self._views, self._buffers())

    def restore_base(self) -> None:
        self._copy(self._buffers(), self._views)

    def _copy(self, targets: list[Tensor], sources: list[Tensor]) -> None:
        if self._is_mixed:
            for target, source in zip(targets, sources, strict=True):
                target.copy_(source)
        elif self._slots:
            copy_all(targets, sources)

    def _buffers(self) -> list[Tensor]:
        # User code turns tracking off by setting the buffers to None.
        return [
            view if (buffer := owner[name]) is None else buffer
            for (owner, name), view in zip(self._slots, self._views, strict=True)
        ]


class RunningStatistics:
    """Combines the micro-batches' updates of a model's running means, variances and batch counts.

    Attributes:
        size: The number of means and variances.
        slots: The header slots that a step needs: the updates, the counts and an "edited" flag.
        repeated: An earlier attempt's update, which replaces that of the next micro-batch.
    """

    def __init__(self, model: nn.Module) -> None:
        self.layers = layers_with_statistics(model)
        self._values = _PackedBuffers(self.layers, STATISTICS[:2], torch.cat)
        self._counts = _PackedBuffers(self.layers, STATISTICS[2:], torch.stack)
        self.size = len(self._values.base)
        self.slots = self.size + len(self._counts.base) + 1 if self.size else 0
        self.repeated: tuple[Tensor, Tensor] | None = None
        self._update: Tensor | None = None
        self._counted: Tensor | None = None
        self._in_step = False
        self.save_baseline()

    def watch_loads(self, patches: MethodPatches) -> None:
        """Keep statistics that are loaded or reset during a step from counting as an update."""

        def rebase(layer: nn.Module, method: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
            method(*args, **kwargs)
            if self._in_step:
                self._save_base()

        for layer in self.layers:
            patches.add(layer, "_load_from_state_dict", rebase)
            patches.add(layer, "reset_running_stats", rebase)

    def save_baseline(self) -> None:
        """Record that all workers have the current values."""
        self._save_base()
        self._agreed = self._values.base.clone()

    def begin(self) -> None:
        """Start a step from the current values."""
        self._save_base()
        self._in_step, self._update, self._counted = True, None, None

    def end_micro_batch(self, share: float) -> Tensor:
        """Collect and undo a micro-batch's update, and return it times its ``share`` of the step."""
        update = self._values.read().sub_(self._values.base).mul_(share)
        counted = self._counts.read().sub_(self._counts.base) * share
        if self.repeated is not None:
            update, counted = self.repeated
            self.repeated = None
        self._update = update if self._update is None else self._update + update
        self._counted = counted if self._counted is None else self._counted + counted
        self._restore_base()
        return update

    def read_update(self) -> tuple[Tensor, Tensor] | None:
        """Return what the step's micro-batches have collected, as a value for ``repeated``."""
        if self._update is None or self._counted is None:
            return None
        return self._update, self._counted

    def discard_nonfinite(self) -> None:
        """Undo the current micro-batch's update if it is not finite."""
        if not bool(self._values.read().isfinite().all()):
            self._restore_base()

    def write(self, slots: Tensor) -> None:
        """Write this worker's contribution into the zeroed header ``slots``."""
        if self._update is not None and self._counted is not None:
            slots[: self.size] = self._update
            slots[self.size : -1] = self._counted
        slots[-1] = (self._values.base != self._agreed).any()

    def broadcast_base(self, all_reduce: AllReduceCall, *, is_source: bool) -> None:
        """Adopt the values that rank 0 started the step with."""
        broadcast_tensors([self._values.base, self._counts.base], all_reduce, is_source=is_source)

    def commit(self, slots: Tensor | None, exact_update: Tensor | None = None) -> None:
        """Apply the summed header ``slots``, or with None keep what the forward pass computed."""
        if slots is not None:
            update = slots[: self.size] if exact_update is None else exact_update
            self._values.base.add_(update.to(self._values.base))
            # A shared or checkpointed layer runs several times per micro-batch. Round the mean
            # number of calls up, with a margin for the rounding error of the shares.
            calls = (slots[self.size : -1] * (1 - 1e-4)).ceil()
            self._counts.base.add_(calls.to(self._counts.base))
            self._restore_base()
        self._in_step, self._agreed = False, self._values.read()

    def commit_own(self) -> None:
        """Apply only this worker's update."""
        slots = self._values.base.new_zeros(self.slots)
        self.write(slots)
        self.commit(slots)

    def copy_values(self) -> tuple[Tensor, Tensor]:
        """Return the means and variances, and the batch counts, each as one vector."""
        return self._values.read(), self._counts.read()

    def load_values(self, values: Tensor, counts: Tensor) -> None:
        self._values.base.copy_(values)
        self._counts.base.copy_(counts)
        self._restore_base()

    def abort(self) -> None:
        """Restore the values that the step started with."""
        if self._in_step:
            self._restore_base()
        self._in_step = False

    def _save_base(self) -> None:
        self._values.save_base()
        self._counts.save_base()

    def _restore_base(self) -> None:
        self._values.restore_base()
        self._counts.restore_base()


class ModelBuffers:
    """Synchronizes a model's persistent buffers other than its running statistics.

    It compares each buffer with a copy in every step, except for the *frozen* ones: the large buffers of a
    model that keeps its base in them, as GPTQ and AWQ layers do. Such a buffer gets its copy once it is found
    changed. That is in the same step, or after a write through ``.data`` in the next review step.

    Attributes:
        slots: The header slots that a step needs: one "changed" flag per buffer.
    """

    def __init__(self, model: nn.Module, norm: RunningStatistics) -> None:
        self._norm = norm
        self._locations: list[tuple[nn.Module, str]] = []
        self._names: list[str] = []
        buffers: dict[Tensor, int] = {}
        for prefix, module in model.named_modules():
            for name, buffer in own_buffers(module).items():
                if (
                    buffer is None
                    or buffer in buffers
                    or buffer.layout is not torch.strided
                    or name in non_persistent_names(module)
                    or (name in STATISTICS and module in norm.layers)
                ):
                    continue
                buffers[buffer] = len(buffers)
                self._locations.append((module, name))
                self._names.append(f"{prefix}.{name}".lstrip(".").removeprefix("_orig_mod."))
        self.slots = len(buffers)
        large = list(filter(is_large, buffers))
        self._frozen = {buffers[b]: FrozenWatch(b) for b in large} if is_base(large, model) else {}
        # The values at the start of the step, by slot. A buffer that was frozen is added at the end.
        self._copies = {i: b.detach().clone() for b, i in buffers.items() if i not in self._frozen}
        # The keys of `_copies` on the header's device, once they are not simply all slots in order.
        self._positions: Tensor | None = None
        self._is_in_order = not self._frozen
        # Flags stay on the buffers' device, so that the host need not wait for them.
        self._edited: Tensor | None = None
        # The flags of the buffers whose first change has not been broadcast yet.
        self._first_changes: dict[int, int] = {}
        # Those whose first change was in the open step, or was found late by a review.
        self._changed_in_step: set[int] = set()
        self._found_late: set[int] = set()
        self._steps = 0
        self._is_review_due = False
        self._first_rank: list[Tensor] = []
        self._reshaped: set[int] = set()
        self._has_warned = False

    def list_frozen(self) -> dict[Tensor, FrozenWatch]:
        pairs = ((self._read(i), watch) for i, watch in self._frozen.items())
        return {buffer: watch for buffer, watch in pairs if buffer is not None}

    def list_copied(self) -> list[str]:
        """Name the buffers that are not frozen."""
        return [self._names[i] for i in sorted(self._copies)]

    def start_copying(self, names: Container[str] | None = None) -> None:
        """Treat these buffers, by default all, as ones that change."""
        for i in list(self._frozen):
            if names is None or self._names[i] in names:
                self._unfreeze(i)

    def as_bytes(self) -> dict[str, Tensor]:
        """Return the raw bytes of each buffer, by name."""
        pairs = zip(self._names, self._list_all(), strict=True)
        return {name + BYTES: byte_view(buffer) for name, buffer in pairs}

    def load_bytes(self, values: Mapping[str, Tensor]) -> None:
        """Invert :meth:`as_bytes`, ignoring unknown names."""
        for name, buffer in zip(self._names, self._list_all(), strict=True):
            if name + BYTES in values:
                put_bytes(buffer, values[name + BYTES])

    def save_baseline(self) -> None:
        """Record that all workers have the current values."""
        for i, watch in list(self._frozen.items()):
            if (buffer := self._read_like(i, watch)) is None:
                self._unfreeze(i)
            elif not watch.is_unchanged(buffer, is_thorough=self._steps == 0):
                self._frozen[i] = FrozenWatch(
                    buffer
                )  # The set-up or a peer has replaced its values.
        _copy_changed(self._list_copies(), self._current())
        self._edited = None
        self._first_changes.clear()

    def begin(self) -> None:
        """Start a step, noting which buffers were edited since the last one."""
        self._find_first_changes(is_in_step=False)
        self._changed_in_step.clear()
        self._steps += 1
        self._is_review_due = is_review_step(self._steps)
        if not self._copies:
            return
        base, current = self._list_copies(), self._current()
        edited = _find_changed(base, current)
        self._edited = edited if self._edited is None else self._edited.to(edited.device) | edited
        if edited.is_cuda:
            copy_all(base, current)
            return
        for saved, buffer in compress(zip(base, current, strict=True), edited.tolist()):
            saved.copy_(buffer)

    def end_rank(self, *, first: bool, last: bool) -> None:
        """Reset the buffers between the ranks of a virtual world, and end with the first rank's."""
        if first:
            self._first_rank = [buffer.clone() for buffer in self._current()]
        _copy_changed(self._current(), self._first_rank if last else self._list_copies())

    def find_changed(self) -> list[bool]:
        """Return for each buffer whether it has changed since all workers last had the same value."""
        flags = torch.zeros(self.slots, device="cpu")
        self.write(flags)
        return flags.bool().tolist()

    def reshaped(self) -> list[str]:
        """Name the buffers whose shape or dtype has changed since ``shoal.init``."""
        self._list_all()
        return [self._names[i] for i in sorted(self._reshaped)]

    def write(self, slots: Tensor) -> None:
        """Write this worker's flags into the zeroed header ``slots``."""
        self._find_first_changes(is_in_step=True)
        if self._copies:
            flags = slots if self._is_in_order else slots.new_empty(len(self._copies))
            flags.copy_(_find_changed(self._list_copies(), self._current()))
            if self._edited is not None:
                flags.masked_fill_(self._edited.to(slots.device), _EDITED)
            if not self._is_in_order:
                if self._positions is None or self._positions.device != slots.device:
                    self._positions = torch.tensor(list(self._copies), device=slots.device)
                slots[self._positions] = flags
        for i, flag in self._first_changes.items():
            slots[i] = flag

    def broadcast(
        self, changed: Sequence[float], all_reduce: AllReduceCall, *, is_source: bool
    ) -> None:
        """Adopt rank 0's values of the buffers whose summed header flag is set."""
        if indices := [i for i, count in enumerate(changed) if count]:
            self.start_copying({self._names[i] for i in indices})
            current = dict(zip(self._copies, self._current(), strict=True))
            started = {i: self._copies[i].clone() for i in indices if changed[i] >= _EDITED}
            tensors = [*(current[i] for i in indices), *started.values()]
            broadcast_tensors(tensors, all_reduce, is_source=is_source)
            for i, value in started.items():
                if not (
                    self._has_warned or torch.equal(byte_view(value), byte_view(self._copies[i]))
                ):
                    self._has_warned = True
                    self._warn_about_edit(i)
            for i in indices:
                self._copies[i].copy_(current[i])
            self._edited = None
            self._first_changes.clear()

    def _warn_about_edit(self, index: int) -> None:
        if index in self._found_late:
            logger.warning(
                "Buffer %s was taken for a frozen weight, and has since been written through .data, "
                "not equally on all workers. For up to %d steps this worker used another value than "
                "rank 0, whereas DDP copies it before each forward pass. Write to the buffer itself, "
                "under torch.no_grad().",
                self._names[index],
                REVIEW_EVERY_STEPS,
            )
            return
        logger.warning(
            "Buffer %s was edited between steps, and not equally on all workers. This worker computed "
            "one step with another value than rank 0, whereas DDP copies it before the forward pass. "
            "Make the same edit on every worker.",
            self._names[index],
        )

    def abort(self) -> None:
        """Restore the values that the step started with."""
        self._find_first_changes(is_in_step=True)
        if self._changed_in_step:
            logger.warning(
                "Buffer %s was taken for a frozen weight, and changed for the first time in a step that "
                "is now discarded. That one change is not undone.",
                self._names[min(self._changed_in_step)],
            )
            self._changed_in_step.clear()
        _copy_changed(self._current(), self._list_copies())

    def copy_values(self) -> list[Tensor]:
        return [buffer.clone() for buffer in self._current()]

    def load_values(self, values: list[Tensor]) -> None:
        """Invert :meth:`copy_values`. A buffer that was frozen then is not among the ``values``."""
        _copy_changed(self._current()[: len(values)], values)

    @contextmanager
    def preserved(self) -> Iterator[None]:
        """Undo any change to the buffers that are not frozen, running statistics included, on exit."""
        statistics = [b for layer in self._norm.layers for b in layer.buffers(recurse=False)]
        saved_statistics = [buffer.clone() for buffer in statistics]
        saved = self.copy_values()
        try:
            yield
        finally:
            self.load_values(saved)
            _copy_changed(statistics, saved_statistics)

    def _find_first_changes(self, *, is_in_step: bool) -> None:
        """Unfreeze the buffers that have changed, and keep their flags for the next header."""
        is_review, self._is_review_due = self._is_review_due, False
        for i, watch in list(self._frozen.items()):
            buffer = self._read(i)
            # The first two steps each have a review, so they miss nothing.
            is_late = watch.is_unwritten(buffer) and self._steps > 2
            if watch.is_unchanged(buffer, is_thorough=is_review):
                continue
            self._unfreeze(i)
            if self._read_like(i, watch) is None:
                continue  # A reshaped buffer is not synchronized.
            if is_late:
                self._found_late.add(i)
            elif is_in_step:
                self._changed_in_step.add(i)
            self._first_changes[i] = 1 if i in self._changed_in_step else _EDITED

    def _unfreeze(self, index: int) -> None:
        watch = self._frozen.pop(index)
        if (buffer := self._read_like(index, watch)) is None:
            self._copies[index] = torch.zeros(watch.shape, dtype=watch.dtype, device=watch.device)
        else:
            self._copies[index] = buffer.clone()
        self._positions = None
        if self._edited is not None:
            self._edited = torch.cat([self._edited, self._edited.new_zeros(1)])

    def _read(self, index: int) -> Tensor | None:
        module, name = self._locations[index]
        return own_buffers(module).get(name)

    def _read_like(self, index: int, form: Tensor | FrozenWatch) -> Tensor | None:
        """Return a live buffer, unless it no longer has that shape and dtype."""
        buffer = self._read(index)
        if buffer is None or buffer.shape != form.shape or buffer.dtype != form.dtype:
            return None
        return buffer.detach()

    def _list_copies(self) -> list[Tensor]:
        return list(self._copies.values())

    def _list_all(self) -> list[Tensor]:
        """As :meth:`_current`, with the frozen buffers, and in the order of the slots."""
        buffers = {}
        for i, watch in list(self._frozen.items()):
            if (buffer := self._read_like(i, watch)) is None:
                self._unfreeze(i)
            else:
                buffers[i] = buffer
        buffers.update(zip(self._copies, self._current(), strict=True))
        return [buffers[i] for i in range(self.slots)]

    def _current(self) -> list[Tensor]:
        """Return the live buffers that have a copy, or that copy for any that changed shape or dtype."""
        buffers = []
        for i, base in self._copies.items():
            if (buffer := self._read_like(i, base)) is None:
                buffer = base
                if i not in self._reshaped:
                    self._reshaped.add(i)
                    logger.warning(
                        "Buffer %s changed its shape or dtype after shoal.init, so it is not "
                        "synchronized after each step. Register it with its final shape, or with "
                        "persistent=False if it is a cache.",
                        self._names[i],
                    )
            buffers.append(buffer)
        return buffers


def put_bytes(buffer: Tensor, value: Tensor) -> None:
    """Invert :func:`byte_view`. A value of another length is ignored."""
    value = value.to(buffer.device)
    if buffer.nbytes != value.numel():
        return
    # An expanded view cannot be written. Comparing any other would only make the host wait for a GPU.
    if (buffer.is_cuda and 0 not in buffer.stride()) or not torch.equal(byte_view(buffer), value):
        # The clone aligns bytes that were cut from a larger vector.
        buffer.copy_(value.clone().view(buffer.dtype).view(buffer.shape))


def _find_changed(before: Sequence[Tensor], after: Sequence[Tensor]) -> Tensor:
    """Return a flag for each pair that differs, without waiting for a GPU."""
    pairs = zip(before, after, strict=True)
    if all(tensor.is_cuda for tensor in before):
        return torch.stack([(old != new).any() for old, new in pairs])
    return torch.tensor([not torch.equal(old, new) for old, new in pairs], device="cpu")


def _copy_changed(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy only the tensors that differ, since constant buffers may be expanded views."""
    for target, source in zip(targets, sources, strict=True):
        if not torch.equal(target, source):
            target.copy_(source)


def broadcast_tensors(
    tensors: Sequence[Tensor], all_reduce: AllReduceCall, *, is_source: bool
) -> None:
    """Broadcast bit for bit, as an integer sum to which the other workers contribute zeros."""
    sizes = [tensor.nbytes for tensor in tensors]
    words = torch.zeros(-(-sum(sizes) // 8), dtype=torch.int64, device=tensors[0].device)
    parts = words.view(torch.uint8)[: sum(sizes)].split(sizes)
    if is_source:
        for part, tensor in zip(parts, tensors, strict=True):
            part.copy_(byte_view(tensor))
    all_reduce(words).wait()
    for part, tensor in zip(parts, tensors, strict=True):
        put_bytes(tensor, part)
