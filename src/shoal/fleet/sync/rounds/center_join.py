"""Join a ``SparseLoCo`` run from its center, which the joiner downloads while the others train.

The *outer state* is the center and the outer momentum after some number of rounds. It is equal on all
members, and each round's messages determine the next one. So every member serves its outer state and the
messages of its latest rounds, and a worker joins in three steps:

1. Before it asks for a quorum, it downloads one member's outer state. It also collects the messages of the
   rounds that pass meanwhile, from all members in turn, and applies them.
2. At the sync point, it gets a snapshot without the trained weights, the outer state and the moments.
3. It applies the few rounds that it still lacks, and starts from the center with nothing unsent.

Invariant: the joiner uses a replayed outer state only if it has the checksum that the snapshot names. So
step 1 only saves time. If it fails, step 3 downloads the state while the others wait. Step 1 also ends when
the fleet is below its minimum, since the others then wait anyway, and only for a limited time.
"""

from __future__ import annotations

import logging
import math
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from concurrent import futures
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from shoal._support.tensors import byte_view
from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.elastic import threads
from shoal.distributed.elastic.world import ElasticWorld, fetch_last_notes
from shoal.distributed.transfer.client import FetchedSnapshot, fetch, latest
from shoal.distributed.transfer.serialization import TransferError
from shoal.distributed.transfer.server import WeightServer
from shoal.errors import ShoalError
from shoal.fleet.sync.rounds.choice import RuleChoice
from shoal.fleet.sync.rounds.messages import ReplicaReport
from shoal.sync.sparse_loco import SparseLoCo, SparseLoCoState
from shoal.sync.stacked import Stacked

_log = logging.getLogger(__name__)
# Another optimizer's state may hold what a fresh one cannot do without, such as a copy of the weights.
_RESTARTABLE_OPTIMIZERS = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)
_MIN_KEPT_ROUNDS = 4
_MAX_KEPT_ROUNDS = 256
_ATTEMPTS = 4
_RETRY_SECONDS = 1.0
_OUTER = "outer-"
_ROUND = "round-"


@dataclass(frozen=True, eq=False)
class OuterState:
    """The ``[1, d]`` center and outer momentum after ``rounds`` rounds, in host memory."""

    rounds: int
    center: Tensor
    buffer: Tensor

    @property
    def checksum(self) -> int:
        center, buffer = (byte_view(tensor).numpy().data for tensor in (self.center, self.buffer))
        return zlib.crc32(buffer, zlib.crc32(center))


class CenterJoin:
    """Both sides of the protocol: a member serves its rounds, and a joiner follows them."""

    def __init__(self, choice: RuleChoice, world: ElasticWorld, server: WeightServer) -> None:
        self._choice = choice
        self._world = world
        self._server = server
        self._outer: OuterState | None = None  # the newest that this worker has
        self._served_center: Tensor | None = None  # the rule's tensor that it was copied from
        self._served_rounds: deque[int] = deque()
        self._coverage = EMPTY
        self._is_prefetching = False

    @property
    def _rule(self) -> SparseLoCo:
        assert isinstance(self._choice.rule, SparseLoCo)
        return self._choice.rule

    # A member's side

    def publish(self, state: SparseLoCoState, messages: Tensor, coverage: Coverage) -> None:
        """Serve a round's ``messages`` and their result, which accounts for ``coverage``.

        The kept messages take about as much memory as the center.
        """
        previous = self._outer
        self._outer = outer = OuterState(state.rounds, state.center.cpu(), state.buffer.cpu())
        self._served_center = state.center
        self._coverage = coverage
        kept = min(max(outer.center.nbytes // messages.nbytes, _MIN_KEPT_ROUNDS), _MAX_KEPT_ROUNDS)
        self._served_rounds.append(outer.rounds)
        while len(self._served_rounds) > kept:
            self._server.withdraw(f"{_ROUND}{self._served_rounds.popleft()}")
        publish, limit = self._server.publish, 2 * _MAX_KEPT_ROUNDS
        publish(f"{_ROUND}{outer.rounds}", {"messages": messages}, keep=limit)
        tensors = {"center": outer.center, "buffer": outer.buffer}
        publish(f"{_OUTER}{outer.rounds}", tensors, keep=limit)
        if previous is not None and previous.rounds != outer.rounds:
            self._server.withdraw(f"{_OUTER}{previous.rounds}")

    def withdraw(self) -> None:
        """Stop serving, because this worker's outer state no longer follows from the served rounds."""
        if self._outer is not None:
            self._server.withdraw(f"{_OUTER}{self._outer.rounds}")
        while self._served_rounds:
            self._server.withdraw(f"{_ROUND}{self._served_rounds.pop()}")
        self._served_center = None

    def serves_center(self, center: Tensor) -> bool:
        """Return whether the rule's ``center`` is served, and its samples are known.

        It is not before the first round after a start, a resume or an unfreezing.
        """
        return center is self._served_center and bool(self._coverage)

    def omit_from(
        self,
        tree: dict[str, Any],
        driver: dict[str, Any],
        names: Sequence[Sequence[str]],
        optimizer: torch.optim.Optimizer,
    ) -> None:
        """Take out of a snapshot what a joiner derives from the outer state.

        Args:
            driver: The sync driver's part of ``tree``.
            names: The keys in the model's state of each parameter in the center.
        """
        assert self._outer is not None
        model = tree["model"]
        tree["center_join"] = {
            "address": self._server.address,
            "oldest_round": self._served_rounds[0],
            "checksum": self._outer.checksum,
            "layout": [(list(keys), list(model[keys[0]].shape)) for keys in names],
        }
        for keys in names:
            model |= dict.fromkeys(keys)
        if type(optimizer) in _RESTARTABLE_OPTIMIZERS:
            tree["optimizer"]["state"] = {}
        driver["state"] = {k: v for k, v in driver["state"].items() if not isinstance(v, Tensor)}
        driver["coverage"] = self._coverage.encode()

    # A joiner's side

    def prefetch(self) -> None:
        """Follow a running fleet's outer state until this worker is about a round behind."""
        self._is_prefetching = True
        for attempt in range(_ATTEMPTS):
            try:
                notes = fetch_last_notes(self._world.link)
                if not notes or self._is_cancelled():
                    return
                reports = [ReplicaReport.decode(note) for note in notes]
                self._choice.agree(report.choice for report in reports)
                addresses = [report.address for report in reports]
                # The last rank is least likely to share its link with the supervisor.
                self._download(addresses[(-1 - attempt) % len(addresses)], addresses)
                return
            except (OSError, ShoalError) as error:
                _log.info("Could not download the center in the background: %s", error)

    def restore_omitted(self, tree: dict[str, Any], driver: dict[str, Any]) -> None:
        """Invert :meth:`omit_from`, with the center as the weights.

        Raises:
            TransferError: The snapshot's source does not serve its outer state.
        """
        self._is_prefetching = False
        source = tree.pop("center_join")
        outer = self._catch_up(source, driver["state"]["rounds"])
        sizes = [torch.Size(shape).numel() for _, shape in source["layout"]]
        parts = outer.center[0].clone().split(sizes)
        for (keys, shape), part in zip(source["layout"], parts, strict=True):
            tree["model"] |= dict.fromkeys(keys, part.view(shape))
        fresh = self._rule.state_dict(self._rule.init(outer.center, Stacked(1)))
        driver["state"] = fresh | driver["state"] | {"center": outer.center, "buffer": outer.buffer}

    def _download(self, source: str, addresses: list[str]) -> None:
        first = self._fetch_latest_round(source)
        download = threads.submit(lambda: self._fetch_outer(source, first), "shoal-center")
        waiting: list[Tensor] = []
        while not download.done():
            number = first + len(waiting) + 1
            try:
                waiting.append(self._fetch_messages(addresses, number, download.done))
            except TransferError:
                # The next round is late, or the download's end has cancelled the wait.
                futures.wait([download], _RETRY_SECONDS)
        self._outer = download.result()
        for messages in waiting:
            self._apply(messages)
        behind = math.inf
        while 0 < (missing := self._fetch_latest_round(source) - self._outer.rounds) < behind:
            behind = missing
            for _ in range(missing):
                self._apply(self._fetch_messages(addresses, self._outer.rounds + 1))

    def _catch_up(self, source: dict[str, Any], target: int) -> OuterState:
        self.withdraw()
        address = source["address"]
        own = self._outer
        if own is not None and own.rounds + 1 >= source["oldest_round"]:
            with suppress(ShoalError):  # such as the messages of a model that has since grown
                for number in range(own.rounds, target):
                    self._apply(self._fetch_messages([address], number + 1))
        if self._outer is None or self._outer.checksum != source["checksum"]:
            _log.warning("Downloading the center while the other workers wait.")
            self._outer = self._fetch_outer(address, target)
        return self._outer

    def _apply(self, messages: Tensor) -> None:
        outer = self._outer
        assert outer is not None
        center, buffer = self._rule.take_outer_step(outer.center, outer.buffer, messages)
        self._outer = OuterState(outer.rounds + 1, center, buffer)

    def _fetch_latest_round(self, address: str) -> int:
        """Return a member's last round. A request for its outer state waits until that is served."""
        seconds = self._server.idle_seconds
        key = latest(address, self._world.secret, idle_seconds=seconds, prefix=_ROUND)
        if key is None:
            raise TransferError(f"{address} serves no center yet.")
        return int(key.removeprefix(_ROUND))

    def _fetch_outer(self, address: str, number: int) -> OuterState:
        return OuterState(number, **self._fetch([address], f"{_OUTER}{number}").tensors)

    def _fetch_messages(
        self, addresses: list[str], number: int, stop: Callable[[], bool] = lambda: False
    ) -> Tensor:
        """Ask the members in turn, and remove from ``addresses`` those that another had to replace."""
        turn = number % len(addresses)
        sources = addresses[turn:] + addresses[:turn]
        fetched = self._fetch(sources, f"{_ROUND}{number}", stop)
        for failed in sources[: sources.index(fetched.source)]:
            addresses.remove(failed)
        return fetched.tensors["messages"]

    def _fetch(
        self, sources: list[str], key: str, stop: Callable[[], bool] = lambda: False
    ) -> FetchedSnapshot:
        return fetch(
            sources,
            key,
            self._world.secret,
            idle_seconds=self._server.idle_seconds,
            stop=lambda: stop() or self._is_cancelled(),
        )

    def _is_cancelled(self) -> bool:
        world = self._world
        return world.wants_to_leave or (self._is_prefetching and world.lacks_workers)
