"""Undo code that runs twice: a failed step, and code that a joiner or a resumed run repeats.

A copy of everything before every step would be too slow, so there are two copies of the same parts:

- :meth:`Rollback.begin_step` copies what is cheap: the parts' numbers and small tensors, and the buffers of
  registered modules. If the step fails, :meth:`Rollback.undo_step` restores them at once. That takes back
  what the script did before it could know, such as a counter or a running center in a loss.
- :meth:`Rollback.copy_all` copies the model, the optimizer's moments and all parts. It is called only before
  code that is known to repeat, such as the rest of a failed step's loop body, and
  :meth:`Rollback.undo_repeat` restores them afterwards. A committed step outdates that copy.

A step that calls a second DDP wrapper, or is deferred, may change a large part before the outcome is known, so
:meth:`Rollback.copy_script_parts` adds the script's parts in full to the first copy.

The learning rates are copied with both, but keep the copy themselves, because it travels with the state. A
joiner needs the rates from *before* its peers ran the rest of an epoch's body. They are restored last.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from shoal._support import dtensors
from shoal._support.tensors import is_dense, states_equal
from shoal._support.torch_internals import non_persistent_names, own_buffers, version_of
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.fleet.recovery.worker_state import WorkerState
from shoal.fleet.state.codec import is_marked
from shoal.fleet.state.parts import Origin, Ownership, Part, save_parts
from shoal.fleet.state.staging import stage, unstage

_log = logging.getLogger(__name__)

_MAX_CLONED_ELEMENTS = 2**16
_MAX_ENTRIES = 2**12
# A list of plain values is copied in one call, so this many of them count as one entry.
_VALUES_PER_ENTRY = 16
_PLAIN = frozenset({type(None), bool, int, float, str, bytes})
_REVIEW_EVERY_STEPS = 256
_SAMPLED_ELEMENTS = 2**10
_SAMPLED_TENSORS = 4


class _TooLarge(Exception):
    """A state has too many entries to be copied before every step."""


@dataclass
class _QuickCopy:
    """A part's state, which shares its large tensors with the part.

    Attributes:
        versions: those tensors, each with its count of in-place changes.
        samples: the first few of them, each with some of its elements. Writes through ``.data`` are not
            counted.
    """

    state: Any = None
    entries: int = 0
    versions: list[tuple[Tensor, int]] = field(default_factory=list)
    samples: list[tuple[Tensor, Tensor]] = field(default_factory=list)

    @classmethod
    def from_state(cls, state: Any) -> _QuickCopy:
        """Raise ``_TooLarge`` if ``state`` has too many entries."""
        copy = cls()
        copy.state = copy._visit(state)
        return copy

    def _visit(self, value: Any) -> Any:
        if is_marked(value):  # It counts as one entry, like the same tensor on a CPU worker.
            return {**value, "value": self._visit(value["value"])}
        self.entries += 1
        if type(value) in _PLAIN:
            return value
        if is_dense(value):
            if value.numel() <= _MAX_CLONED_ELEMENTS or value.is_inference():
                return value.detach().clone()
            self.versions.append((value, version_of(value)))
            if len(self.samples) < _SAMPLED_TENSORS and value.is_contiguous():
                self.samples.append((value, _sample(value).clone()))
            return value.detach()
        if dtensors.is_sharded(value):
            value = dtensors.pack(value)
        if isinstance(value, Mapping):
            self._count(0, expected=len(value))
            return {key: self._visit(item) for key, item in value.items()}
        if not isinstance(value, list | tuple):
            return value
        kind = tuple if isinstance(value, tuple) else list
        self._count(len(value) // _VALUES_PER_ENTRY)
        if _PLAIN.issuperset(map(type, value)):
            return kind(value)
        self._count(0, expected=len(value))
        return kind(map(self._visit, value))

    def _count(self, entries: int, expected: int = 0) -> None:
        self.entries += entries
        if self.entries + expected > _MAX_ENTRIES:
            raise _TooLarge

    @property
    def is_intact(self) -> bool:
        """False also for a tensor that shares a NumPy array's memory, whose writes nothing counts."""
        return all(
            version_of(tensor) == version and tensor.untyped_storage().resizable()
            for tensor, version in self.versions
        ) and all(torch.equal(_sample(tensor), sample) for tensor, sample in self.samples)


def _sample(tensor: Tensor) -> Tensor:
    return tensor.detach().view(-1)[:: 1 + tensor.numel() // _SAMPLED_ELEMENTS]


def _saves_more_than_tensors(root: nn.Module) -> bool:
    """Return whether a module's ``state_dict`` may hold more than its parameters and buffers."""
    return any(
        kind.state_dict is not nn.Module.state_dict
        or kind.get_extra_state is not nn.Module.get_extra_state
        for kind in set(map(type, root.modules()))
    )


class _BufferCopy:
    """The persistent buffers of a registered module, which a forward pass may change at any size."""

    def __init__(self, root: nn.Module) -> None:
        self._saved = [
            (module, name, buffer.detach().clone())
            for module in root.modules()
            for name, buffer in own_buffers(module).items()
            if is_dense(buffer) and name not in non_persistent_names(module)
        ]

    def restore(self) -> None:
        """Restore all but the buffers that have been reshaped."""
        for module, name, saved in self._saved:
            buffer = own_buffers(module).get(name)
            if buffer is None or (buffer.shape, buffer.dtype) != (saved.shape, saved.dtype):
                continue
            # A constant buffer may be an expanded view, which cannot be written.
            if not torch.equal(buffer, saved.to(buffer.device)):
                # A buffer that was assigned under inference_mode can be written only there.
                with torch.inference_mode(buffer.is_inference()):
                    buffer.detach().copy_(saved)


class _ParameterCopy:
    """The parameters of a registered module, such as an average.

    Most change only after the update, so only a sample is copied until one has been seen to change earlier.
    """

    def __init__(self, module: nn.Module, *, is_whole: bool) -> None:
        self.is_whole = is_whole
        parameters = list(filter(is_dense, map(dtensors.local_part, module.parameters())))
        self._parameters = parameters if is_whole else parameters[:1] + parameters[-1:]
        self._saved = [self._read(parameter).clone() for parameter in self._parameters]

    def _read(self, parameter: Tensor) -> Tensor:
        if self.is_whole or not parameter.is_contiguous():
            return parameter.detach()
        return _sample(parameter)

    @property
    def has_changed(self) -> bool:
        pairs = zip(map(self._read, self._parameters), self._saved, strict=True)
        return not all(torch.equal(now, saved.to(now.device)) for now, saved in pairs)

    def restore(self) -> None:
        for parameter, saved in zip(self._parameters, self._saved, strict=True):
            parameter.data.copy_(saved)


class Rollback:
    """Copies and restores one worker's state.

    Args:
        long_operation: encloses the work on a copy of everything.
    """

    def __init__(
        self, worker_state: WorkerState, long_operation: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self._worker_state = worker_state
        self._progress = worker_state.progress
        self._rates = worker_state.executor.rates
        self._long_operation = long_operation
        self._steps = 0
        self._has_held_rates = False
        self._buffers: list[_BufferCopy] = []
        self._parameters: dict[str, _ParameterCopy] = {}
        # The modules whose parameters a step changes before its outcome is known.
        self._changed_early: set[str] = set()
        self._copies: list[tuple[Part, _QuickCopy]] = []
        self._numbers: dict[str, tuple[Any, ...]] = {}
        # The parts that were empty or too large when they were last looked at.
        self._empty: set[str] = set()
        self._large: set[str] = set()
        # The step that the copy of everything was taken at, and that copy.
        self._whole: tuple[int, dict[str, Any]] | None = None
        self._may_be_retried = False
        self._is_undoable = False
        self._script_parts: dict[str, Any] = {}
        worker_state.executor.on_roll_back.append(self.undo_step)
        worker_state.executor.other_modules.on_first_call = self.copy_script_parts

    # Before every step

    def begin_step(self, *, may_be_retried: bool) -> None:
        """Copy what the script may change before the step's outcome is known.

        Args:
            may_be_retried: whether a peer can fail the step. If not, only buffers are ever restored.
        """
        self._steps += 1
        if self._is_review_due:
            self._empty.clear()
            self._large.clear()
        self.end_step()
        self._may_be_retried = self._is_undoable = may_be_retried
        for part in self._worker_state.parts:
            if isinstance(part.source, nn.Module):
                self._buffers.append(_BufferCopy(part.source))
                if may_be_retried and part.is_undone:
                    is_whole = part.name in self._changed_early
                    self._parameters[part.name] = _ParameterCopy(part.source, is_whole=is_whole)
                    if _saves_more_than_tensors(part.source):
                        self._copy_quickly(part)
            elif may_be_retried and part.is_undone and part.is_copied_each_step:
                self._copy_quickly(part)
        if may_be_retried:
            self._numbers = self._worker_state.attributes.copy_numbers()
        self._has_held_rates = may_be_retried and self._rates.is_user_owned
        if self._has_held_rates:
            self._rates.hold(self._progress.completed_epochs, searches=False)

    @property
    def _is_review_due(self) -> bool:
        return self._steps & (self._steps - 1) == 0 or self._steps % _REVIEW_EVERY_STEPS == 0

    def note_early_changes(self) -> None:
        """Call this just before the update. A comparison waits for the device, so most steps make none."""
        if self._is_review_due:
            for name, copy in self._parameters.items():
                if name not in self._script_parts and not copy.is_whole and copy.has_changed:
                    self._changed_early.add(name)

    def _copy_quickly(self, part: Part) -> None:
        if part.name in self._empty or part.name in self._large:
            return
        state = part.save()
        if part.origin is Origin.MODEL and not state:  # Looking costs a pass over all modules.
            self._empty.add(part.name)
        try:
            self._copies.append((part, _QuickCopy.from_state(state)))
        except _TooLarge:
            self._large.add(part.name)

    def copy_script_parts(self) -> None:
        """Copy the script's parts in full for :meth:`undo_step`, on their device, once per step."""
        if self._may_be_retried and not (self.is_pending or self._script_parts):
            parts = (
                p for p in self._worker_state.parts if p.origin is Origin.SCRIPT and p.is_undone
            )
            states = save_parts(part for part in parts if part.is_copied_each_step)
            self._script_parts = copy_to_host(states, copy=Tensor.clone)

    def undo_step(self, is_retried: bool) -> None:
        """Restore the copy of :meth:`begin_step`. A step that is skipped keeps all but the buffers."""
        if is_retried and self._script_parts:
            self._worker_state.load_changed_parts(
                copy_to_host(self._script_parts, copy=Tensor.clone)
            )
        for buffers in self._buffers:
            buffers.restore()
        if is_retried:
            for name, parameters in self._parameters.items():
                if parameters.is_whole:
                    parameters.restore()
                elif parameters.has_changed:
                    self._changed_early.add(name)
                    self._warn_about_repeat(name, "has parameters that the step has changed")
        if not (is_retried and self._is_undoable):
            return
        for name in self._large - self._script_parts.keys():
            self._warn_about_repeat(name, "has too many entries to be copied before every step")
        for part, copy in self._copies:
            if not copy.is_intact and part.name in self._script_parts:
                continue
            if not copy.is_intact:
                self._warn_about_repeat(
                    part.name, "has a large tensor that the step may have changed"
                )
            # A part may keep what it loads, and a plain loop's step is undone twice.
            part.load_if_different(_QuickCopy.from_state(copy.state).state)
        self._worker_state.attributes.restore_numbers(self._numbers)

    def _warn_about_repeat(self, name: str, reason: str) -> None:
        _log.warning(
            "Step %d is retried, and the registered %r %s. What the step did to it before the update "
            "happens twice. Change it after the update instead.",
            self._progress.step,
            name,
            reason,
        )

    def end_step(self) -> None:
        """Release the copy of :meth:`begin_step`."""
        self._may_be_retried = self._is_undoable = False
        self._buffers = []
        self._parameters = {}
        self._copies = []
        self._script_parts = {}

    def commit_step(self) -> None:
        """Keep what the script has done in a step."""
        self.end_step()
        self._rates.drop_hold()

    def abort_step(self) -> None:
        """Take back what a discarded step did to the rates, and keep what the script does afterwards."""
        self.end_step()
        if self._has_held_rates:
            self._rates.rewind(self._progress.completed_epochs)

    def fail_step(self) -> None:
        """Arrange that the rest of the loop body does not step a scheduler for an aborted step."""
        self.end_step()
        self._rates.hold(self._progress.completed_epochs)

    # Before code that repeats

    @property
    def is_pending(self) -> bool:
        """Whether the code that runs now will be undone."""
        return self._whole is not None and self._whole[0] == self._progress.step

    def copy_parts(self, select: Callable[[Part], bool]) -> dict[str, Any]:
        """Return a staged copy of the selected parts that an undo concerns. No checkpoint hook runs."""
        parts = [
            p for p in self._worker_state.parts if p.is_undone and not p.runs_hooks and select(p)
        ]
        with self._long_operation():
            return stage(save_parts(parts), self._worker_state.staging_directory)

    def copy_all(
        self, *, with_rates_of: int | None = None, is_loaded: bool = False, on_device: bool = False
    ) -> None:
        """Copy the state for :meth:`undo_repeat`, which precedes the next step at the latest.

        Args:
            with_rates_of: the epoch whose rates are rewound too, unless that is arranged already.
            is_loaded: whether the state may be a peer's or a checkpoint's. A number that it did not carry
                then keeps what the script assigns, because this worker's copy is only its initial value.
            on_device: for a copy before every step, which stays on the device and runs no checkpoint hook.
        """
        worker_state = self._worker_state
        # Leave out the views for each rank, since a shared part has all their values.
        undone = (p for p in worker_state.parts if p.is_undone and not (on_device and p.runs_hooks))
        parts = [part for part in undone if part.ownership is not Ownership.RANK_IF_DIFFERENT]
        with nullcontext() if on_device else self._long_operation():
            state = {**worker_state.save_model_and_moments(), "parts": save_parts(parts)}
            if on_device:
                state = copy_to_host(state, copy=Tensor.clone)
            else:
                state = stage(state, worker_state.staging_directory, is_undo=True)
        # The parts hold only the numbers that have changed already.
        numbers = {} if is_loaded else worker_state.attributes.copy_numbers()
        self._whole = self._progress.step, {**state, "numbers": numbers}
        if with_rates_of is not None:
            self._rates.hold(with_rates_of)

    def has_changed(self, part: Part) -> bool:
        """Whether :meth:`undo_repeat` would take back a change of this part."""
        if self._whole is None or not self.is_pending or part.name not in self._whole[1]["parts"]:
            return False
        return not states_equal(part.save(), dtensors.unpack(self._whole[1]["parts"][part.name]))

    def keep_rank_changes(self) -> None:
        """Take the per-rank parts out of that copy, because only the other ranks have run the code."""
        if self._whole is not None:
            for part in self._worker_state.parts:
                if not part.is_shared:
                    self._whole[1]["parts"].pop(part.name, None)

    def undo_repeat(self) -> None:
        """Restore the copy of :meth:`copy_all`, unless a step has been committed since."""
        whole = self._whole if self.is_pending else None
        self.discard()
        if whole is None:
            return
        with self._long_operation():
            self._worker_state.restore_model_and_moments(whole[1])
            # A module copies what it loads, and any other part may keep it.
            modules = {p.name for p in self._worker_state.parts if isinstance(p.source, nn.Module)}
            parts = whole[1]["parts"]
            others = {name: state for name, state in parts.items() if name not in modules}
            self._worker_state.load_changed_parts(parts | unstage(others))
        self._worker_state.attributes.restore_numbers(whole[1]["numbers"])

    def discard(self) -> None:
        self._whole = None
