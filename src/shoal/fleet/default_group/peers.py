"""Decide which workers take part in a collective of the script, and exchange their payloads.

The answer depends on where the script is: before its fleet has joined (:class:`SetupPeers`), in a step
or between steps (:class:`FleetPeers`), or after the fleet was closed (:class:`SetupPeers` again).
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Protocol

import torch
from torch import Tensor

from shoal._support.worker_env import worker_env
from shoal.distributed.gather import all_gather_bytes
from shoal.distributed.virtual import VirtualWorld
from shoal.errors import UsageError
from shoal.fleet.default_group.stored_values import StoredValueCheck
from shoal.fleet.evaluation.evaluator import gather_in_step, run_rounds
from shoal.fleet.loop import TrainingLoop
from shoal.fleet.script.caller import find_script_line
from shoal.fleet.state.progress import GatherMessage, MessageKind
from shoal.fleet.step.collectives import StepCollectives, mismatch_error
from shoal.fleet.training_step import StepState, TrainingStep

_log = logging.getLogger(__name__)

_IS_ENABLED = "shoal.init_process_group()"
_COMBINING = ("all_", "reduce", "gather")

SetupGather = Callable[[bytes], Sequence[bytes | None]]
"""All-gathers outside a fleet. A worker that is gone has None, and one that skipped the call ``b""``."""


class PeersChanged(Exception):
    """A collective in :meth:`FleetPeers.requiring_all` lacked some worker."""


class Peers(Protocol):
    """The workers of the script's next collective."""

    @property
    def is_in_step(self) -> bool:
        """Whether a step is open, in which the workers cannot change."""
        ...

    def position(self) -> tuple[int, int]:
        """Return this worker's rank and the number of workers."""
        ...

    def gather(self, call: str, payload: bytes) -> list[bytes]:
        """Return one payload per rank. Another worker's stands in for one that is missing.

        Args:
            call: Describes the collective. Workers that pass different ones raise ``UsageError``.
        """
        ...

    def sum(self, call: str, tensor: Tensor) -> Tensor | None:
        """Return the flattened sum of ``tensor``, or None if the caller should gather instead."""
        ...


def _label(call: str, payload: bytes) -> bytes:
    return call.encode() + b"\0" + payload


def _has_source(call: str, parts: Sequence[bytes | None]) -> bool:
    """Whether the call is a broadcast whose sender is present, so that its result is whole."""
    if call.startswith("DistributedDataParallel("):  # It finds the tensors that rank 0 has to send.
        return parts[0] is not None
    source = re.fullmatch(r"broadcast\w*\(.*src=(\d+)\)", call)
    return source is not None and parts[int(source[1])] is not None


def _remove_labels(parts: Sequence[bytes], names: Sequence[str]) -> list[bytes]:
    split = [part.partition(b"\0") for part in parts]
    calls = [call.decode() or "no collective" for call, _, _ in split]
    if len(set(calls)) > 1:
        raise mismatch_error(dict(zip(names, calls, strict=False)))
    return [payload for _, _, payload in split]


class SetupPeers:
    """A fixed set of workers, outside a fleet."""

    is_in_step = False

    def __init__(self, rank: int = 0, size: int = 1, gather: SetupGather | None = None) -> None:
        self._position = rank, size
        self._gather = gather

    def position(self) -> tuple[int, int]:
        return self._position

    def gather(self, call: str, payload: bytes) -> list[bytes]:
        size = self._position[1]
        if self._gather is None:
            return [payload] * size
        label = _label(call, b"")
        parts = self._gather(label + payload)
        present = {f"rank {rank}": part for rank, part in enumerate(parts) if part is not None}
        found = _remove_labels([*present.values(), label], [*present, "this worker"])[:-1]
        payloads = iter(found)
        if len(found) < size and not _has_source(call, parts):
            warn_about_missing(call, len(found), size)
        return [found[0] if part is None else next(payloads) for part in parts]

    def sum(self, call: str, tensor: Tensor) -> None:
        return None


def average(peers: Peers, tensor: Tensor) -> Tensor:
    """Return the mean over the workers that make this call. It is any value if a step has failed."""
    values = tensor.flatten().to(torch.promote_types(tensor.dtype, torch.float32))
    values = torch.cat([values, values.new_ones(1)])
    call = "an average of gradients"
    total = peers.sum(call, values)
    if total is None:
        parts = gather_in_step(lambda _, payload: peers.gather(call, payload), values)
        total = torch.stack(parts).sum(0)
    return (total[:-1] / total[-1]).view(tensor.shape).to(tensor)


def warn_about_missing(call: str, present: int, expected: int) -> None:
    if not call.startswith("barrier"):
        _log.warning(
            "Only %d of %d workers took part in %s at %s, because the others have just joined, left "
            "or failed. The result lacks their values.",
            present,
            expected,
            call,
            find_script_line(),
        )


class FleetPeers:
    """The members of a fleet. In the loop body, only those that have the current micro-batch."""

    def __init__(self, loop: TrainingLoop) -> None:
        self._loop = loop
        self._strategy = loop.strategy
        self.session = loop.session
        # The Accelerate port sets this for code that runs on one worker, or on all with the same data.
        self.is_local: Callable[[], bool] = lambda: False
        self.on_collective: Callable[[str], None] = lambda call: None
        self.on_size_read: Callable[[], None] = lambda: None
        self.stored_values = StoredValueCheck()
        self._required_token: str | None = None
        # The script's calls between steps that :meth:`run_exchange` has made.
        self.replica_exchanges = 0

    def enable(self) -> None:
        """Make room for the script's collectives in every step. All workers must do so."""
        executor = self.session.executor
        if executor.collectives is None and not self.session.steps.are_local:
            executor.enable_collectives(self.session.device)
        self.session.worker_state.settings[_IS_ENABLED] = True

    @property
    def is_enabled(self) -> bool:
        return _IS_ENABLED in self.session.worker_state.settings

    def warn_about_scope(self) -> None:
        """Warn if ``torch.distributed`` will not cover all workers of the run."""
        if isinstance(self.session.world, VirtualWorld):
            _log.warning(
                "Virtual workers compute in turn, so torch.distributed sees only one worker."
            )
        elif worker_env.has_groups:
            _log.warning(
                "With --groups, torch.distributed covers this worker's group, and every group has a "
                "rank 0. Write files under `if fleet.is_primary:`.",
            )

    def position(self) -> tuple[int, int]:
        membership, step = self.session.membership, self._loop.step
        assert membership is not None
        if self.is_local():
            return 0, 1
        rank = membership.ranks[0]
        if self.session.member.has_left and not self.session.member.is_writer:
            return max(1, rank), max(2, membership.workers)  # Another worker is rank 0.
        if self.session.member.is_alone:
            return 0, 1
        if step is None or self.session.steps.are_local or self._is_in_optimizer:
            return rank, membership.workers
        # Lower ranks have more micro-batches, so the ranks that have this one start at 0.
        done = (
            step.backward_calls if step.state in (StepState.ACCUMULATING, StepState.FAILED) else 0
        )
        planned = step.plan.membership.names[: sum(n > done for n in step.plan.all_shares)]
        if membership.names == step.plan.membership.names:
            return rank, len(planned)
        names = [name for name in membership.names if name in planned]
        return names.index(membership.names[rank]), len(names)

    def gather(self, call: str, payload: bytes) -> list[bytes]:
        self._note_collective(call, payload)
        session, size = self.session, self.position()[1]
        if session.member.is_alone or self.is_local():
            self._warn_if_partial(call, size)
            return [payload] * size
        if self.session.steps.is_between_sync_points:
            self._check_local_call(call)
            return [payload] * size
        if (collectives := self._open_collectives()) is None:
            return self._gather_between_steps(call, payload, size)
        with self._waiting(call):
            parts = collectives.gather(call, payload, size)
        self._check_required(is_complete=bool(parts))
        return parts or [payload] * size

    def _note_collective(self, call: str, payload: bytes) -> None:
        self.on_collective(call)
        if not self.is_local():
            is_evaluating = not (self.session.executor.model.training and torch.is_grad_enabled())
            self.stored_values.note_collective(
                call, payload, is_in_step=self.is_in_step, is_evaluating=is_evaluating
            )
            if call.startswith(_COMBINING):
                self.session.partial_results.note_collective()
                self._warn_if_shares_are_missing(call)

    def _warn_if_shares_are_missing(self, call: str) -> None:
        """A worker may have gone in an earlier call of a validation, such as a barrier."""
        present, expected = self.position()[1], self.session.steps.sampler_workers
        if present < expected and not (self.is_in_step or self.session.member.has_left):
            warn_about_missing(call, present, expected)

    @contextmanager
    def requiring_all(self) -> Generator[None]:
        """Enclose gathers that raise ``PeersChanged`` unless all the present members take part."""
        self._required_token = self._strategy.membership.token
        try:
            yield
        finally:
            self._required_token = None

    def _check_required(self, *, is_complete: bool) -> None:
        token = self._required_token
        if token is not None and not (is_complete and token == self._strategy.membership.token):
            raise PeersChanged

    @property
    def step(self) -> TrainingStep | None:
        """The step that the script's loop holds, which may have ended."""
        return self._loop.step

    def sum(self, call: str, tensor: Tensor) -> Tensor | None:
        self._note_collective(call, b"")
        collectives = (
            None if self.session.member.is_alone or self.is_local() else self._open_collectives()
        )
        if collectives is None:
            return None
        with self._waiting(call):
            return collectives.sum(call, tensor, self.position()[1])

    def average(self, tensor: Tensor) -> Tensor:
        return average(self, tensor)

    @contextmanager
    def _waiting(self, call: str) -> Generator[None]:
        """Enclose a call in a step. After an exception the worker cannot leave gracefully."""
        self.session.enter_collective()
        try:
            yield
        except UsageError as error:
            # The peers may not have noticed, and would train on as after the refusal of a joiner.
            self.session.recorder.event({"kind": "collective_mismatch", "call": call})
            self.session.fail(call, error)
            raise
        if not self._is_in_optimizer:  # The step's own collective has not ended.
            self.session.exit_collective()
        self.session.recorder.phase("compute")

    @property
    def _is_in_optimizer(self) -> bool:
        """Idle workers run ``optimizer.step()`` too, so all members take part in its collectives."""
        collectives = self.session.executor.collectives
        return collectives is not None and collectives.is_in_optimizer

    @property
    def is_in_step(self) -> bool:
        return self._open_collectives() is not None

    def _open_collectives(self) -> StepCollectives | None:
        step = self._loop.step
        if (step is None or step.state is StepState.ENDED) and not self._is_in_optimizer:
            return None
        return self.session.executor.collectives

    def _gather_between_steps(self, call: str, payload: bytes, expected: int) -> list[bytes]:
        self.session.member.complete_leave()
        if self.is_reduction_of_failed_step(call):
            self._warn_if_partial(call, 1)
            return [payload] * expected
        if self.session.has_left_with_replica:
            return self._gather_after_leave(call, payload)
        if self.session.is_detached and not self.session.owes_boundary:
            self._check_required(is_complete=False)
            if self.session.steps.is_alone_in_failed_step:
                self._warn_if_partial(call, 1)
            return [payload] * expected
        parts = self._run_round(call, payload, lambda: None) or [payload]
        self._check_required(is_complete=len(parts) >= expected)
        follows_step = self.session.steps.in_step and call.startswith(_COMBINING)
        if len(parts) < expected and not follows_step:
            warn_about_missing(call, len(parts), expected)
        else:
            self._warn_if_partial(call, len(parts))
        # Keep sum / get_world_size() a mean.
        return parts + parts[:1] * (self.position()[1] - len(parts))

    def run_exchange(self, call: str, collective: Callable[[], None]) -> bool:
        """Between steps, repeat ``collective`` until its exchange succeeds. Return False without peers."""
        session = self.session
        if not session.is_detached and self._run_round(call, b"", collective):
            self.replica_exchanges += 1
            return True
        if not session.has_left_with_replica:
            return False
        collective()
        self._gather_after_leave(call, b"")  # This raises if the collective has failed.
        return True

    def is_reduction_of_failed_step(self, call: str) -> bool:
        """Whether a sharded run makes this call alone, as for the logged loss of a step that is retried.

        An exchange would admit no replacement, so the rest of the lost worker's replica would restart.
        """
        step = self._loop.step
        if self.session.executor.replica_size == 1 or step is None or step.is_committed:
            return False
        return call.startswith(("all_reduce(", "reduce("))

    def _gather_after_leave(self, call: str, payload: bytes) -> list[bytes]:
        """Use the last membership's connections. No quorum follows a failure any more."""
        session = self.session
        membership = self._strategy.membership
        session.recorder.phase("exchange")
        parts, _ = all_gather_bytes(
            session.world, membership, [_label(call, payload)], session.device
        )
        session.recorder.phase("user")
        return _remove_labels(parts, membership.names)

    def _run_round(self, call: str, payload: bytes, before: Callable[[], None]) -> list[bytes]:
        """Return the payloads, or none if the other workers are past this call."""

        def contribute(_: int) -> GatherMessage:
            before()
            return GatherMessage(MessageKind.VALUE, payload=_label(call, payload))

        labelled = run_rounds(self._strategy, call, contribute)
        try:
            return _remove_labels(labelled or [], self._strategy.membership.names)
        except UsageError as error:
            self.session.fail(call, error)
            raise

    def _warn_if_partial(self, call: str, present: int) -> None:
        combines_values = call.startswith((*_COMBINING, "an average"))
        if combines_values and not (self.is_local() or self.is_in_step or self._required_token):
            self.session.partial_results.warn_if_step_is_partial(call, present)
            self.session.partial_results.note_if_epoch_is_partial(call)

    def _check_local_call(self, call: str) -> None:
        if call.startswith("barrier"):
            return
        if not call.startswith(("all_reduce", "reduce(")):
            raise UsageError(
                f"Workers do not step together under this sync rule, so inside an epoch {call} at "
                f"{find_script_line()} cannot work. Call it between epochs, or train without the sync "
                "rule. A loss that gathers from all workers needs the latter."
            )
        _log.warning(
            "Workers do not step together under this sync rule, so inside an epoch %s at %s "
            "counts this worker's value for every worker.",
            call,
            find_script_line(),
        )
