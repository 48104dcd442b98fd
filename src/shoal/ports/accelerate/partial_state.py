"""Let Accelerate's ``PartialState`` report this worker's ranks, although it has no process group.

Its shared dictionary keeps describing one process, so Accelerate wraps and shards nothing. Scripts, tools
and ``TrainingArguments`` read the worker's values through properties, which take precedence over it.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import wraps
from typing import Any

import accelerate.data_loader
from accelerate.state import AcceleratorState, PartialState

from shoal._support.patches import Patch, list_active
from shoal._support.worker_env import worker_env
from shoal.ports.accelerate.collectives import find_collectives

_RANKS = Patch(
    "The ranks, size and barriers of `accelerate.PartialState`",
    active="From the import of `shoal.integrations.accelerate` on",
    purpose="Every worker would be the main process, and rank 0 of 1.",
)


class _LoaderState(PartialState):
    """The state as Accelerate's loaders see it. They must not divide their batches."""

    process_index = 0
    num_processes = 1

    def __init__(self) -> None:
        self.__dict__ = vars(PartialState())


def _read_rank() -> int:
    return find_collectives().rank


def _read_local_rank() -> int:
    return int(os.environ.get("LOCAL_RANK", "0"))  # Tools choose their GPU by it.


def _count_processes() -> int:
    return find_collectives().count_processes()


def _make_property(name: str, read: Callable[[], int]) -> property:
    def get(state: Any) -> int:
        values = vars(state)
        if name not in values:
            raise AttributeError(name)  # Accelerate's __getattr__ explains it.
        is_shared = values is state._shared_state  # A trainer sets the values of its own copy.
        return read() if is_shared and worker_env.is_launched else values[name]

    def store(state: Any, value: int) -> None:
        vars(state)[name] = value

    return property(get, store)


def _is_local_main(state: PartialState) -> bool:
    """The primary writes its machine's files, whichever GPU it has."""
    return state.local_process_index == 0 or state.process_index == 0


def _wait_for_everyone(_: PartialState) -> None:
    find_collectives().wait_for_everyone()


def _let_main_go_first(state: PartialState) -> AbstractContextManager[None]:
    return find_collectives().going_first(is_first=state.is_main_process)


def _let_local_main_go_first(state: PartialState) -> AbstractContextManager[None]:
    return find_collectives().going_first(is_first=state.is_local_main_process)


def _split(_: PartialState, *args: Any, **kwargs: Any) -> AbstractContextManager[Any]:
    return find_collectives().split_between_processes(*args, **kwargs)


def _replace_method(name: str, replacement: Callable[..., Any]) -> None:
    original = getattr(PartialState, name)

    @wraps(original)
    def method(*args: Any, **kwargs: Any) -> Any:
        return (replacement if worker_env.is_launched else original)(*args, **kwargs)

    _RANKS.set(PartialState, name, method)


def report_ranks() -> None:
    """Patch Accelerate. Outside ``shoal run`` nothing changes. Idempotent."""
    if _RANKS in list_active():
        return
    for kind, name, read in (
        (PartialState, "process_index", _read_rank),
        (PartialState, "num_processes", _count_processes),
        (PartialState, "local_process_index", _read_local_rank),
        (AcceleratorState, "local_process_index", _read_local_rank),
    ):
        _RANKS.add(kind, name, _make_property(name, read))
    # Without this, `on_main_process` and its like would run their function on every worker.
    has_others = property(lambda state: state.num_processes > 1 or state.process_index > 0)
    _RANKS.set(PartialState, "use_distributed", has_others)
    _RANKS.set(PartialState, "is_local_main_process", property(_is_local_main))
    _replace_method("wait_for_everyone", _wait_for_everyone)
    _replace_method("main_process_first", _let_main_go_first)
    _replace_method("local_main_process_first", _let_local_main_go_first)
    _replace_method("split_between_processes", _split)
    _RANKS.set(
        accelerate.data_loader,
        "PartialState",
        lambda: _LoaderState() if worker_env.is_launched else PartialState(),
    )
