"""An in-process exchange, with one tensor row per worker."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from copy import copy

import torch
from torch import Tensor

from shoal.errors import UsageError
from shoal.sync.groups import even_groups
from shoal.sync.traffic import SCORE_BYTES, SERVER, TrafficLog
from shoal.sync.wire import Wire


class Stacked:
    """An :class:`~shoal.sync.base.Exchange` for ``[workers, d]`` tensors.

    Means accumulate in float64, so the mean of equal rows is exact.

    Args:
        workers: Number of rows, >= 1.
        groups: Number of groups of consecutive ranks. Must divide ``workers``.
        group_of: Each rank's group, instead of ``groups``.
        nodes: Each rank's node, for counting bytes. Defaults to its group.
        members: Each rank's worker number. Defaults to the rank.
        wire: ``"bf16"`` rounds messages to bfloat16, but never a worker's own weights or
            the server's value. See :func:`~shoal.sync.wire.sending_changes`.

    Raises:
        UsageError: An argument is out of range, or a list does not have one entry per rank.

    Example:
        >>> exchange = Stacked(3)
        >>> exchange.mean(torch.tensor([[1.0], [2.0], [6.0]])).item()
        3.0
        >>> exchange.traffic.total_bytes()   # 2 (p - 1) N
        16
    """

    is_together = True

    def __init__(
        self,
        workers: int,
        *,
        groups: int = 1,
        group_of: Sequence[int] | None = None,
        nodes: Sequence[int] | None = None,
        members: Sequence[int] | None = None,
        wire: Wire = "full",
    ) -> None:
        if workers < 1:
            raise UsageError(f"workers must be at least 1, got {workers}.")
        if wire not in ("full", "bf16"):
            raise UsageError(f"wire must be 'full' or 'bf16', got {wire!r}.")
        self.workers = workers
        self.ranks: tuple[int, ...] = tuple(range(workers))
        self.group_of: tuple[int, ...] = (
            even_groups(workers, groups) if group_of is None else tuple(group_of)
        )
        self.members: tuple[int, ...] = self.ranks if members is None else tuple(members)
        places = self.group_of if nodes is None else tuple(nodes)
        by_rank = {"group_of": self.group_of, "members": self.members, "nodes": places}
        for label, value in by_rank.items():
            if len(value) != workers:
                raise UsageError(
                    f"{label} needs one entry per rank for {workers} workers, got {value}."
                )
        self.wire = wire
        self.reference: Tensor | None = None
        self.traffic = TrafficLog(nodes=dict(zip(self.members, places, strict=True)))
        self.lost: Collection[tuple[int, int]] = ()
        """The (sender, receiver) rank pairs whose messages are dropped."""
        self._server: list[Tensor] = []

    @property
    def has_server(self) -> bool:
        """Whether a rule has placed a server variable."""
        return bool(self._server)

    def adopt(self, before: Stacked) -> None:
        """Carry the server's value over from the exchange before a membership change."""
        if before.has_server:
            self.server = before.server

    def only(self, rank: int) -> Stacked:
        """Return one rank's view of this exchange. It supports only ``fetch`` and ``push``."""
        view = copy(self)
        view.ranks = (rank,)
        return view

    def mean(self, x: Tensor, *, weights: Tensor | None = None) -> Tensor:
        """Average the rows. A weight adds one element to the message, and all-zero weights give 0."""
        self._need_all_rows(x, "mean")
        if self.workers == 1 and (weights is None or bool(weights[0] != 0)):
            return x
        self.traffic.record(
            "mean", self.members, self._size(x) + (0 if weights is None else self._item(x))
        )
        reference = self.reference
        sent = self._round(x if reference is None else x - reference).double()
        if weights is None:
            mean = sent.sum(dim=0, keepdim=True) / self.workers
        else:
            share = weights.to(x.device, torch.float64).unsqueeze(1)
            weighted = torch.where(share > 0, sent * share, torch.zeros_like(sent))
            total = share.sum()
            mean = weighted.sum(dim=0, keepdim=True) / torch.where(total > 0, total, 1.0)
        mean = self._round(mean.to(x.dtype))
        return mean if reference is None else reference + mean

    def largest(self, x: Tensor) -> Tensor:
        """Return the elementwise maximum, counted as a ring all-reduce."""
        self._need_all_rows(x, "largest")
        self.traffic.record("largest", self.members, x[0].numel() * x.element_size())
        return x.amax(dim=0, keepdim=True)

    def gather(self, messages: Tensor) -> Tensor:
        """Return the messages, counted as an all-gather."""
        self._need_all_rows(messages, "gather")
        self.traffic.record("gather", self.members, self._size(messages))
        return messages

    def scores(self, own: Sequence[float]) -> list[float]:
        """Return the scores, counted as an all-gather."""
        if len(own) != self.workers:
            raise UsageError(f"Expected {self.workers} scores, got {len(own)}.")
        self.traffic.record("scores", self.members, SCORE_BYTES)
        return [float(score) for score in own]

    def from_workers(self, x: Tensor, sources: Sequence[int]) -> Tensor:
        """Return each row's source row, counted as one chain per source."""
        self._need_all_rows(x, "from_workers")
        self.traffic.record_broadcasts(self.members, sources, self._size(x))
        if self.wire == "full" and len(set(sources)) == 1:
            return x[sources[0]].clone().expand_as(x)
        index = torch.tensor(list(sources), dtype=torch.int64, device=x.device)
        received = self._quantize(x).index_select(0, index)
        if self.wire == "full":
            return received
        is_own = index == torch.arange(self.workers, device=x.device)
        return torch.where(is_own.unsqueeze(1), x, received)

    def send(self, x: Tensor, targets: Sequence[int]) -> Tensor:
        """Move row r to row ``targets[r]``."""
        self._need_all_rows(x, "send")
        self.traffic.record_sends(self.members, targets, self._size(x))
        sources = sorted(self.ranks, key=targets.__getitem__)
        received = self._quantize(x)[sources]
        for source, target in self.lost:
            if targets[source] == target:
                received[target] = 0
        return received

    def place(self, value: Tensor) -> None:
        """Initialize the server's value, unless it already has one."""
        if not self._server:
            self._server.append(value.detach().clone())

    def fetch(self, row: int) -> Tensor:
        """Return the server's ``[1, d]`` value."""
        value = self.server
        self.traffic.record("fetch", (SERVER, self.members[self.ranks[row]]), value.nbytes)
        return value

    def push(self, row: int, change: Tensor) -> None:
        """Add ``change`` to the server variable."""
        value = self.server
        self.traffic.record("push", (self.members[self.ranks[row]], SERVER), self._size(change))
        self._server[0] = value + self._round(change)

    @property
    def server(self) -> Tensor:
        """The server's ``[1, d]`` value, which is not part of the rule's state.

        Raises:
            UsageError: No rule has placed one.
        """
        if not self._server:
            raise UsageError("The server has no variable yet. Call the rule's init first.")
        return self._server[0]

    @server.setter
    def server(self, value: Tensor) -> None:
        self._server[:] = [value.detach().clone()]

    def _need_all_rows(self, x: Tensor, what: str) -> None:
        if len(self.ranks) != self.workers or x.shape[0] != self.workers:
            raise UsageError(
                f"{what} needs one local row for each of {self.workers} workers, got {x.shape[0]} "
                "rows."
            )

    def _quantize(self, x: Tensor) -> Tensor:
        """Return what a peer receives for ``x``."""
        reference = self.reference
        return self._round(x) if reference is None else reference + self._round(x - reference)

    def _round(self, x: Tensor) -> Tensor:
        if self.wire == "full" or self.workers == 1 or not x.is_floating_point():
            return x
        return x.to(torch.bfloat16).to(x.dtype)

    def _item(self, x: Tensor) -> int:
        return 2 if self.wire == "bf16" and x.is_floating_point() else x.element_size()

    def _size(self, x: Tensor) -> int:
        return x[0].numel() * self._item(x)
