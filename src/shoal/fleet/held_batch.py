"""Warn once where a held global batch may give another result on another number of workers.

Under a constant batch, a worker that stands for several ranks runs the loop's body once for each, and a plain
loop's state is undone after all but the last. That is exact only if the body uses nothing but its batch and the
model. A split batch repeats nothing, but its shares can be unequal.
"""

from __future__ import annotations

import logging
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any

from shoal._support import file_events
from shoal._support.worker_env import worker_env
from shoal.fleet.checks.hold_option import name_hold_option
from shoal.fleet.default_group.peers import FleetPeers
from shoal.fleet.optim.scheduler_roles import has_scheduler_members
from shoal.fleet.script.caller import find_caller, find_script_line, list_frames
from shoal.fleet.session import WorkerSession
from shoal.fleet.training_step import StepState, TrainingStep

_log = logging.getLogger(__name__)

# Scripts make none of these themselves, or get no value from them.
_HARMLESS_CALLS = ("barrier", "an average of gradients", "a broadcast of a DDP wrapper")
_COMPILERS = (
    "torch._dynamo",
    "torch._inductor",
    "torch.utils.cpp_extension",
    "triton",
    "importlib",
)


class HeldBatchCheck:
    """Hears of the script's collectives, its reads of the world size and the files that it writes.

    Attributes:
        is_enabled: False in a trial, and once the warning has been given.
    """

    def __init__(self, session: WorkerSession, peers: FleetPeers, *, is_enabled: bool) -> None:
        self._session = session
        self._peers = peers
        self.is_enabled = is_enabled
        self._registered_at: dict[str, str] = {}
        self._is_repeating = False
        self._watches_files = False
        self._repeats = 0
        self._thread = threading.get_ident()
        peers.on_collective = self._note_collective
        peers.on_size_read = self._note_size_read

    def note_registration(self, name: str, obj: object) -> None:
        if isinstance(name, str) and not has_scheduler_members(obj):
            self._registered_at[name] = find_caller()

    def has_extra_passes(self, step: TrainingStep, own_passes: int) -> bool:
        """Whether a constant batch gives this worker more micro-batches than the script has asked for."""
        session, source = self._session, self._session.epochs.source
        if not self.is_enabled or source is None or source.batching.policy.name != "constant":
            return False
        return session.rounds is None and max(step.plan.shares) > own_passes

    def watching(
        self, step: TrainingStep, index: int, *, is_undone: bool
    ) -> AbstractContextManager[None]:
        """Enclose the loop's body for a step's micro-batch ``index``."""
        source = self._session.epochs.source
        assert source is not None
        if index == len(step) - 1 or not self.has_extra_passes(step, source.batching.passes):
            return nullcontext()
        return self._watch_repeat(watches_files=is_undone)

    @contextmanager
    def _watch_repeat(self, *, watches_files: bool) -> Iterator[None]:
        self._repeats += 1
        if self._session.executor.synchronizes_norm:
            self.warn("synchronizes BatchNorm", "which covers only the batches that run together")
        if watches_files and self.is_enabled and not self._watches_files:
            self._watches_files = True
            file_events.add_listener(self)
        self._is_repeating = True
        try:
            yield
        finally:
            self._is_repeating = False

    def close(self) -> None:
        self.is_enabled = False
        if self._watches_files:
            self._watches_files = False
            file_events.remove_listener(self)

    # What the body does

    def _note_collective(self, call: str) -> None:
        if self._is_repeating and not call.startswith(_HARMLESS_CALLS):
            self.warn(
                f"calls {call.partition('(')[0]} at {find_script_line()}",
                "which covers only the batches that run together",
            )

    def _note_size_read(self) -> None:
        if not (self._is_repeating or self._precedes_uneven_pass()):
            return
        *_, called, _ = list_frames()
        if called.f_code.co_name not in ("get_world_size", "size"):  # A collective needed it.
            return
        if self._is_repeating:
            self.warn(
                f"reads the world size at {find_script_line()}",
                "which counts only the batches that run together",
            )
        else:
            self._warn_about_uneven_pass()

    def before_change(self, change: file_events.Change) -> None:
        is_in_body = self._is_repeating and threading.get_ident() == self._thread
        if (
            is_in_body
            and change.action is not file_events.Action.CREATE
            and self._is_result(change.path)
        ):
            self.warn(
                f"writes {change.path.name} at {find_script_line()}",
                "also in the passes that precede the update",
            )

    def _is_result(self, path: Path) -> bool:
        """Whether a file is the script's, as opposed to a cache, compiled code or one of shoal's."""
        own = self._session.recorder.run_dir, self._session.worker_state.staging_directory
        others = [*file_events.list_caches(), Path("/dev"), *(Path(p).resolve() for p in own if p)]
        modules = (
            frame.f_globals.get("__name__", "")
            for frame, _ in traceback.walk_stack(sys._getframe())
        )
        is_compiling = any(name.startswith(_COMPILERS) for name in modules)
        return not (is_compiling or any(map(path.is_relative_to, others)))

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Ignore the events that change no file."""

    def check_shared_parts(self) -> None:
        """Call this before a plain loop's backward pass.

        What the body does to a shared part after it, as to an average of the weights, counts once and is right.
        A part can be as large as the model, so most steps skip this.
        """
        if self._is_repeating and self._repeats & (self._repeats - 1) == 0:
            self._check_parts(shared=True)

    def check_rank_parts(self) -> None:
        """Call this before a plain loop's body is undone."""
        step, source = self._peers.step, self._session.epochs.source
        if step is None or source is None or step.state is not StepState.ACCUMULATING:
            return
        if self.has_extra_passes(step, source.batching.passes):
            self._check_parts(shared=False)

    def _check_parts(self, *, shared: bool) -> None:
        for part in self._session.worker_state.parts:
            line = self._registered_at.get(part.name)
            if line and part.is_shared == shared and self._session.rollback.has_changed(part):
                self.warn(
                    f"changes {part.name!r}, which is registered at {line}",
                    "and only the last pass's change is kept",
                )

    # The warnings

    def warn(self, action: str, consequence: str) -> None:
        if not self.is_enabled:
            return
        self.close()
        assert self._session.steps.plan is not None
        plan = self._session.steps.plan
        _log.warning(
            "To hold the global batch of %d, a worker trains %d batches per step. For each, the script %s, "
            "%s. The result can differ from that on more workers. %s",
            plan.global_batch,
            max(plan.shares),
            action,
            consequence,
            self._advise(plan.global_batch),
        )

    def _advise(self, global_batch: int) -> str:
        source = self._session.epochs.source
        assert source is not None
        is_launched = worker_env.is_launched
        option = name_hold_option(self._session, source, global_batch, is_launched=is_launched)
        if "split:" not in option:
            return (
                "split:N cannot divide this loader's batches, so keep a worker for each of them, as in "
                "--workers 4:4."
            )
        return f"Hold the batch with {option} instead, which gives each worker one larger batch."

    def _precedes_uneven_pass(self) -> bool:
        step, source = self._peers.step, self._session.epochs.source
        if not self.is_enabled or step is None or source is None or not source.batching.is_split:
            return False
        is_resized = step.plan.membership.workers != source.batching.reference_workers
        is_before_backward = step.state is StepState.ACCUMULATING
        size = step.plan.find_relative_size(step.backward_calls)
        return is_resized and is_before_backward and abs(size - 1) > 1e-9

    def _warn_about_uneven_pass(self) -> None:
        self.close()
        assert self._session.steps.plan is not None
        plan = self._session.steps.plan
        remedy = "Choose a batch that every number of workers divides."
        if plan.stop - plan.start < plan.global_batch:
            remedy = "Give the loader drop_last=True."
        _log.warning(
            "%d workers cannot split %d samples evenly, so shoal weights their losses by samples. That is "
            "exact for a mean over the batch. If the world size that the script reads at %s scales the "
            "loss, the gradient is inexact. %s",
            plan.membership.workers,
            plan.stop - plan.start,
            find_script_line(),
            remedy,
        )
