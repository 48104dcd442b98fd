"""The entries of an Accelerator's state in which ranks differ, such as a best score that only rank 0 updates.

That state is a shared part, so a new worker gets some peer's. This part then corrects the entries that
its rank had differently. See :mod:`shoal.fleet.recovery.rank_state`. There are two kinds of state:

- An object's ``state_dict`` is read at every boundary. An entry that is too large for that is only sampled, and
  causes a warning if the samples differ.
- Save hooks may be slow or write files. All ranks run them at steps 1, 2, 4, ... and when an epoch begins. Once
  their results have differed, rank 0 runs them at every boundary. Accelerate, too, saves only rank 0's.
"""

from __future__ import annotations

import enum
import json
import logging
import zlib
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from itertools import islice
from typing import Any, Protocol

from torch import Tensor

from shoal._support.trees import read_bytes
from shoal.distributed.transfer.serialization import copy_to_host, flatten_state
from shoal.fleet.recovery.rank_state import UNKNOWN
from shoal.fleet.session import WorkerSession
from shoal.fleet.state.packing import pack, unpack
from shoal.fleet.state.parts import Ownership, Part, Stateful

_log = logging.getLogger(__name__)

_NAME = "trainer.per_rank"
_HOOK_CHECKSUM = "checksum of the save hooks"
_HOOK_STATE = "result of the save hooks"
_UNCOPIED_HOOKS = "save hooks that are not copied"
_SAMPLE = "sample of "
_PER_RANK_ADVICE = (
    "Update it on every rank, or pass it to accelerator.fleet.register() with per_rank=True."
)

_MAX_ENTRY_BYTES = 2**18
_MAX_HOOK_BYTES = 2**20
# What one tensor, container or number counts as, since it costs time as well as bytes.
_TENSOR_BYTES = 2**11
_VALUE_BYTES = 2**6
_SAMPLED_ITEMS = 4

Path = tuple[Any, ...]


class SaveHooks(enum.Enum):
    """The script's hooks that add to Accelerate's checkpoint."""

    NONE = enum.auto()
    COMPARABLE = enum.auto()
    """They are quick, and give equal results for equal states."""
    NOT_COMPARABLE = enum.auto()


class Run(Protocol):
    """What this part needs of the run."""

    has_started: bool

    @property
    def is_at_epoch_start(self) -> bool: ...

    def list_stateful(self) -> Mapping[str, Stateful]:
        """Return the script's objects whose ``state_dict`` Accelerate saves, by a stable name."""
        ...

    def classify_hooks(self) -> SaveHooks: ...

    def isolating(self) -> AbstractContextManager[None]:
        """Enclose the script's code, which must not communicate here."""
        ...

    def run_save_hooks(self) -> Any: ...

    def run_load_hooks(self, saved: Any) -> None: ...


class RankEntries:
    """Saves and loads the part."""

    def __init__(self, run: Run, session: WorkerSession) -> None:
        self._run = run
        self._session = session
        self._hooks = SaveHooks.NONE
        self._are_hooks_large = False
        self._has_been_primary = False
        # A new worker's entries, until it trains. It loads the shared state again to undo its start hooks.
        self._received: dict[str, Any] = {}

    def attach(self) -> None:
        """Add the part if the script has such state by now. Other scripts pay nothing."""
        self._hooks = self._run.classify_hooks()
        parts = self._session.worker_state.parts
        has_state = self._hooks is not SaveHooks.NONE or self._run.list_stateful()
        if has_state and _NAME not in parts:
            ownership = Ownership.RANK_IF_DIFFERENT
            parts.add(
                Part(
                    _NAME, self._save, self._load, ownership, is_undone=False, inspect=self._inspect
                )
            )

    def _inspect(self) -> dict[str, Any]:
        """Return all of this rank's state. Only rank 0's result of the save hooks is meant to survive."""
        with self._run.isolating():
            stateful = self._run.list_stateful()
            states = {name: _read_state(obj) for name, obj in stateful.items()}
        if self._hooks is SaveHooks.COMPARABLE and self._session.rank_state.held_rank == 0:
            with suppress(Exception):  # Accelerate would not have called them yet.
                states["save hooks"] = self._run.run_save_hooks()
        return states

    # Saving

    def _save(self) -> dict[str, Any] | None:
        if not self._run.has_started:
            return None
        self._received = {}
        ranks = self._session.rank_state
        differing = ranks.list_differing(_NAME)
        is_primary = ranks.held_rank == 0
        if is_primary:
            self._has_been_primary = True
            self._warn_about_large_entries(differing)
        entries: dict[str, Any] = {}
        with self._run.isolating():
            for name, obj in self._run.list_stateful().items():
                entries |= _list_entries(name, _read_state(obj))
        step = self._session.progress.step
        is_review = ranks.is_at_boundary and (step & (step - 1) == 0 or self._run.is_at_epoch_start)
        if is_review and step and not self._session.member.is_alone:
            ranks.request_comparison()
        if self._hooks is SaveHooks.NOT_COMPARABLE and is_primary:
            entries[_UNCOPIED_HOOKS] = True
        elif self._hooks is SaveHooks.COMPARABLE and not self._are_hooks_large:
            entries[_HOOK_CHECKSUM] = UNKNOWN
            if _HOOK_CHECKSUM in differing:
                entries |= self._save_hooks(is_different=True) if is_primary else {}
            elif is_review and step and not self._session.member.is_alone:
                entries |= self._save_hooks(is_different=False)
        return entries

    def _save_hooks(self, *, is_different: bool) -> dict[str, Any]:
        try:
            saved = self._run.run_save_hooks()
        except (
            Exception
        ):  # Accelerate would not have called them yet. A checkpoint reports the error.
            return {}
        entries: dict[str, Any] = {_HOOK_CHECKSUM: _checksum(saved)}
        is_small = sum(t.nbytes for t in flatten_state(saved)[1].values()) <= _MAX_HOOK_BYTES
        if is_small and self._session.rank_state.held_rank == 0:
            entries[_HOOK_STATE] = saved
        if is_different and is_small:
            _log.warning(
                "The save hooks give another result on rank 0 than on other ranks. So that it survives "
                "that worker, rank 0 now runs them after every step. To avoid that cost, update their "
                "state on every rank."
            )
        elif is_different:
            self._are_hooks_large = True
            self._warn_about_size("The result of the save hooks")
        return entries

    # Loading

    def _load(self, entries: dict[str, Any]) -> None:
        if self._received or not self._run.has_started:
            self._received = entries
        self._warn_about_large_entries(entries)
        is_resuming = self._session.worker_state.resumed_from == self._session.progress.step
        is_new_primary = self._session.rank_state.held_rank == 0 and not self._has_been_primary
        if is_new_primary and not is_resuming:
            self._warn_about_lost_hooks(entries)
        self._apply(entries)

    def load_again(self) -> None:
        """Call this after the shared state has been loaded."""
        self._apply(self._received)

    def _apply(self, entries: Mapping[str, Any]) -> None:
        if _HOOK_CHECKSUM in entries and _HOOK_STATE in entries:
            self._run.run_load_hooks(entries[_HOOK_STATE])
        paths = {tuple(json.loads(key)): key for key in entries if key.startswith("[")}
        for name, obj in self._run.list_stateful().items():
            own = {path[1:]: entries[key] for path, key in paths.items() if path[0] == name}
            if not own:
                continue
            # An object may load into something that a start hook creates. It is loaded again after them.
            tolerated = () if self._run.has_started else (AttributeError, KeyError)
            with self._run.isolating(), suppress(*tolerated):
                state = _read_state(obj)
                for path, value in own.items():
                    state = _replace(state, path, unpack(value, device=self._session.device))
                obj.load_state_dict(state)

    # Warnings

    def _warn_about_large_entries(self, keys: Mapping[str, Any] | frozenset[str]) -> None:
        for key in keys:
            if key.startswith(_SAMPLE):
                name, *path = json.loads(key.removeprefix(_SAMPLE))
                self._warn_about_size(name + "".join(f"[{item!r}]" for item in path))

    def _warn_about_size(self, subject: str) -> None:
        _log.warning(
            f"{subject} differs between ranks, and is too large to be copied at every step. A worker "
            f"that replaces a lost one gets another rank's. {_PER_RANK_ADVICE}",
        )

    def _warn_about_lost_hooks(self, entries: Mapping[str, Any]) -> None:
        if _UNCOPIED_HOOKS in entries:
            _log.warning(
                "This worker is the new rank 0, and has the state that another rank's save hooks gave. "
                "If only rank 0 updates some of it, that part is lost. %s",
                _PER_RANK_ADVICE,
            )
        elif _HOOK_CHECKSUM in entries and _HOOK_STATE not in entries:
            self._warn_about_size("The result of the save hooks")


def _read_state(obj: Stateful) -> Any:
    """Return an object's state, or an empty one if it has none yet or none on this rank."""
    try:
        return obj.state_dict()
    except Exception:  # Accelerate would not have called it yet. A checkpoint reports the error.
        return {}


def _list_entries(name: str, state: Any) -> dict[str, Any]:
    """Return the leaves of a state's dicts by their paths, and samples in place of large items."""
    entries: dict[str, Any] = {}
    items = [((name, key), item) for key, item in state.items()] if _has_paths(state) else []
    for path, item in items or [((name,), state)]:
        with suppress(Exception):  # Pickling can raise anything. A checkpoint reports the error.
            if _is_small(item):
                leaves = _list_leaves(path, item)
                entries |= {json.dumps(p): pack(v, marks_devices=True) for p, v in leaves}
            else:
                entries[_SAMPLE + json.dumps(path)] = _sample(item)
    return entries


def _has_paths(value: Any) -> bool:
    return type(value) is dict and all(type(key) in (str, int) for key in value)


def _list_leaves(path: Path, value: Any) -> Iterator[tuple[Path, Any]]:
    if _has_paths(value):
        for key, item in value.items():
            yield from _list_leaves((*path, key), item)
    else:
        yield path, value


def _replace(state: Any, path: Path, value: Any) -> Any:
    """Return ``state`` with another leaf. It may be the object's own dict, so it is not changed."""
    if not path:
        return value
    parent = state if isinstance(state, Mapping) else {}
    return {**parent, path[0]: _replace(parent.get(path[0]), path[1:], value)}


def _is_small(value: Any) -> bool:
    left, pending = _MAX_ENTRY_BYTES, [value]
    while pending and left >= 0:
        value = pending.pop()
        if isinstance(value, Mapping | list | tuple | set):
            left -= _VALUE_BYTES * len(value)
            if left >= 0:
                pending += value.values() if isinstance(value, Mapping) else value
        elif isinstance(value, str | bytes):
            left -= len(value)
        elif hasattr(value, "nbytes"):
            left -= _TENSOR_BYTES + value.nbytes
        elif hasattr(value, "__dict__") and not callable(getattr(value, "state_dict", None)):
            pending.append(vars(value))
        elif hasattr(value, "__dict__"):
            pending.append(value.state_dict())
    return left >= 0


def _sample(value: Any) -> Any:
    """Return a few of a large value's numbers. They stay on their device."""
    if isinstance(value, Tensor):
        flat = value.detach().reshape(-1)
        return flat[:: max(1, len(flat) // _SAMPLED_ITEMS)].clone()
    if isinstance(value, Mapping):
        return [len(value), *map(_sample, islice(reversed(list(value.values())), _SAMPLED_ITEMS))]
    if isinstance(value, list | tuple):
        return [len(value), *map(_sample, value[-_SAMPLED_ITEMS:])]
    if hasattr(value, "nbytes"):
        return repr(value.flat[:: max(1, value.size // _SAMPLED_ITEMS)])
    if callable(getattr(value, "state_dict", None)):
        return _sample(value.state_dict())
    return value if type(value) in (bool, int, float) else None


def _checksum(state: Any) -> int:
    skeleton, tensors = flatten_state(copy_to_host(state))
    checksum = zlib.crc32(json.dumps(skeleton).encode())
    for tensor in tensors.values():
        checksum = zlib.crc32(read_bytes(tensor), checksum)
    return checksum
