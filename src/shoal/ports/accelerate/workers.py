"""What the script does together with the other workers: gather values, and write files."""

from __future__ import annotations

import io
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from shoal.distributed.transfer.serialization import decode, encode
from shoal.fleet.adapter_interface import AdapterInterface
from shoal.fleet.evaluation.evaluator import run_rounds
from shoal.fleet.fleet import Fleet
from shoal.fleet.state.packing import pack, unpack
from shoal.fleet.state.progress import GatherMessage, MessageKind
from shoal.fleet.state.weights import WeightOverlay


class Workers:
    """The fleet's members, as the script sees them.

    Attributes:
        name: identifies this worker in gathered values, since ranks change when a worker is lost.
        shares: whether the running code has only a share of the data, and runs on all workers.
            Otherwise a framework's reductions and gathers return this worker's own value. If it is
            False, ``torch.distributed`` sees one worker too. It is None before training.
        is_isolated: whether the running code must not communicate, because peers may be elsewhere.
        on_rank_change: tells the framework this worker's rank.
    """

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._interface = AdapterInterface(fleet)
        self._strategy = self._interface.strategy
        self._peers = self._interface.open_collectives(is_local=lambda: self.shares is False)
        self.name = uuid.uuid4().hex
        self.shares: bool | None = None
        self.is_isolated = False
        self.on_rank_change: Callable[[], None] = lambda: None
        self._was_primary = False
        self._unconfirmed: list[Callable[[], object]] = []
        self._unconfirmed_step = -1

    @property
    def rank(self) -> int:
        """The rank that a framework sees. Only the primary has 0, also with groups."""
        return 0 if self._fleet.is_primary else max(1, self._fleet.rank)

    @property
    def step_together(self) -> bool:
        """Whether all workers take every step together, so that their replicas are equal."""
        return self._strategy.session.rounds is None

    @property
    def is_closed(self) -> bool:
        return self._interface.is_closed

    @property
    def can_gather(self) -> bool:
        """Whether there are other workers at the same place. Inside an epoch of a sync rule, none is."""
        session = self._strategy.session
        is_apart = (
            session.member.is_alone or session.is_detached or session.steps.is_between_sync_points
        )
        return not (is_apart or self.is_isolated)

    @property
    def share_position(self) -> tuple[int, int]:
        """This worker's place among those that :meth:`gather_shares` covers, and their number."""
        return self._peers.position() if self.shares and self.can_gather else (0, 1)

    @contextmanager
    def sharing(self, shares: bool | None) -> Iterator[None]:
        before, self.shares = self.shares, shares
        try:
            yield
        finally:
            self.shares = before

    @contextmanager
    def isolating(self) -> Iterator[None]:
        """Run code that the peers do not run, such as the save hooks for a joiner."""
        was_isolated = self.is_isolated
        self.is_isolated = True
        try:
            with self.sharing(False):
                yield
        finally:
            self.is_isolated = was_isolated

    @contextmanager
    def working_alone(self) -> Iterator[None]:
        """Run long work that the peers wait for."""
        with self._fleet.long_operation(), self.isolating():
            yield

    def are_all_present(self) -> bool:
        """Return whether all members make this call. A failed step or a new joiner gets False."""
        return len(set(self.gather(self.name))) >= self._fleet.workers

    def gather_shares(self, value: Any) -> list[Any]:
        """Gather for the user's code: ``[value]`` unless the workers hold different shares."""
        return self.gather(value) if self.shares else [value]

    def note_if_epoch_is_partial(self, call: str) -> None:
        """Call it for the script's own sum or gather, which may be of a lost worker's totals."""
        if self.shares:
            self._strategy.session.partial_results.note_if_epoch_is_partial(call)

    def gather(self, value: Any, *, call: str = "a trainer's gather") -> list[Any]:
        """Return the values of the workers that make this call, in rank order, inside a step too.

        A lost or idle worker has no entry. Tensors arrive on the CPU.
        """
        if not self.can_gather:
            return [value]
        payload = to_bytes(value)
        if self._peers.is_in_step:
            parts = self._peers.gather(call, payload)
        else:
            parts = self._gather_between_steps(payload) or [payload]
        return [from_bytes(part) for part in parts]

    def average(self, tensor: Tensor) -> Tensor:
        """Return the mean over the workers that make this call. It is any value if a step has failed."""
        return self._peers.average(tensor) if self.can_gather else tensor

    def _gather_between_steps(self, payload: bytes) -> list[bytes] | None:
        message = GatherMessage(MessageKind.VALUE, payload=payload)
        parts = run_rounds(self._strategy, "gather", lambda _: message)
        self.follow()
        return parts

    def receive_from_primary(self, value: Callable[[], Any]) -> Any:
        """Wait until rank 0 has written its files, and return its value. It gets None itself."""
        while True:
            self.follow()
            is_first, token = self._fleet.rank == 0, self._strategy.membership.token
            found = [part for part in self.gather(value() if is_first else None) if part]
            if found or token == self._strategy.membership.token:
                return found[0] if found and not is_first else None

    # Files

    def write(self, action: Callable[[], object]) -> None:
        """Run ``action`` on the primary. The others keep it, in case the primary dies before it is done.

        No message is needed. A step that commits shows that the primary got past its writes. Until then
        the model is unchanged, so a new primary can repeat them. Under a sync rule steps go on without
        the primary, and ``action`` must hold a copy of the model.
        """
        self.follow()
        if self._was_primary:
            with self.sharing(False):
                action()
            return
        if self._unconfirmed_step != self._fleet.step_count:
            self._unconfirmed = []
            self._unconfirmed_step = self._fleet.step_count
        self._unconfirmed.append(action)

    def follow(self) -> None:
        """Update the framework's rank. A new primary repeats the last one's latest writes."""
        self._was_primary = self._fleet.is_primary
        self.on_rank_change()
        if self._unconfirmed and self._was_primary:
            actions, self._unconfirmed = self._unconfirmed, []
            if self._unconfirmed_step == self._fleet.step_count or not self.step_together:
                with self._fleet.long_operation(), self.sharing(False):
                    for action in actions:
                        action()

    # The output model

    def exchange_output_model(self) -> nn.Module:
        """Return the model that ``fleet.evaluate`` uses. Under a sync rule all workers must call it."""
        model = self._strategy.output_model(None, exchange=not self.is_isolated)
        self.follow()
        return model

    def latest_output_model(self) -> nn.Module:
        """Return the model that ``fleet.save`` writes, without communicating."""
        return self._strategy.output_model(None, exchange=False)

    def is_other_model(self, model: nn.Module) -> bool:
        """Whether an output model is not the one that this worker trains."""
        return model is not self._strategy.session.executor.model

    @contextmanager
    def showing(self, model: nn.Module) -> Iterator[None]:
        """Put an output model's weights into the user's module for the duration of the block."""
        overlay = WeightOverlay(self._strategy.session.executor.model)
        if self.is_other_model(model):
            overlay.apply(model)
        try:
            yield
        finally:
            overlay.remove()


def to_bytes(value: Any) -> bytes:
    return b"".join(encode(pack(value)).chunks())


def from_bytes(payload: bytes) -> Any:
    return unpack(decode(io.BytesIO(payload).readinto, len(payload)))
