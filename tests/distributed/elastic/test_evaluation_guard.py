"""An evaluation on only some workers is detected before any reduction."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest
import torch

from shoal.distributed.elastic.operations import EvaluationGuard
from shoal.distributed.elastic.peers import PeerInfo
from shoal.distributed.elastic.state_server import StateServer
from shoal.errors import UsageError

SCORES, GRADIENTS = torch.zeros(9, dtype=torch.float64), torch.zeros(300)


class Connected:
    is_broken = False

    def broken(self) -> bool:
        return self.is_broken


class Worker:
    def __init__(self, name: str) -> None:
        self.server = StateServer("127.0.0.1", "secret", 5.0)
        self.server.enter("m1")
        self.opening = EvaluationGuard(name, self.server)
        self.member = PeerInfo(name=name, nonce="", state=f"127.0.0.1:{self.server.port}")

    def begin(self, peer: Worker, tensor: torch.Tensor, *, evaluates: bool) -> None:
        self.opening.evaluates = evaluates
        self.opening.begin(tensor, Connected(), "m1", peer.member, 30.0)  # type: ignore[arg-type]

    def end_exchange(self) -> None:
        self.server.end_exchange()
        self.opening.is_due = True


@pytest.fixture
def pair() -> Iterator[tuple[Worker, Worker]]:
    workers = Worker("w0"), Worker("w1")
    yield workers
    for worker in workers:
        worker.server.close()


def test_evaluating_alone_raises(pair: tuple[Worker, Worker]) -> None:
    one, other = pair
    other.begin(one, GRADIENTS, evaluates=False)
    with pytest.raises(UsageError, match=r"w0 is evaluating while w1 is training.*on every worker"):
        one.begin(other, SCORES, evaluates=True)


def test_guard_waits_for_a_late_peer(pair: tuple[Worker, Worker]) -> None:
    one, other = pair
    found: list[BaseException] = []

    def evaluate() -> None:
        try:
            one.begin(other, SCORES, evaluates=True)
        except UsageError as error:
            found.append(error)

    for worker in pair:
        worker.begin(one, GRADIENTS, evaluates=False)
    one.end_exchange()  # the peer is still in the previous step
    thread = threading.Thread(target=evaluate)
    thread.start()
    other.end_exchange()
    assert thread.is_alive()
    other.begin(one, GRADIENTS, evaluates=False)
    thread.join(30)
    assert not thread.is_alive() and len(found) == 1


def test_guard_checks_once_per_evaluation(pair: tuple[Worker, Worker]) -> None:
    one, other = pair
    one.server.set_first_reduction(f"evaluate: {SCORES.dtype} {SCORES.numel()}")
    other.begin(one, SCORES, evaluates=True)
    one.begin(other, SCORES, evaluates=True)
    for worker in pair:
        worker.end_exchange()
    other.server.close()
    one.begin(other, SCORES, evaluates=True)


def test_guard_ignores_a_peer_that_is_gone_or_in_another_membership(
    pair: tuple[Worker, Worker],
) -> None:
    one, other = pair
    other.server.enter("m2")
    other.begin(one, GRADIENTS, evaluates=False)
    one.begin(other, SCORES, evaluates=True)
    one.end_exchange()
    one.begin(other, GRADIENTS, evaluates=False)
    one.end_exchange()
    other.server.close()
    one.begin(other, SCORES, evaluates=True)
