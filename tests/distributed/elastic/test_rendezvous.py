"""Rendezvous with a real coordinator and workers in threads."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from time import sleep

import pytest
import torch

from shoal.distributed.control.base import SupervisorState
from shoal.distributed.elastic import rendezvous
from shoal.distributed.elastic.peers import RendezvousError
from shoal.distributed.elastic.quorum import QuorumRequest
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.distributed.elastic.world import ElasticWorld
from shoal.errors import ExchangeFailed, ResumableStop
from tests.distributed.toy import FAST, Toy
from tests.support.coordinator import Coordinator
from tests.support.links import Board, BoardLink

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120)]

# Calls every two seconds, although the coordinator's timeout is one second.
RARELY_SEEN = ElasticTimeouts(probe_seconds=2)


@pytest.fixture
def enter(tmp_path: Path) -> Iterator[Callable[..., ElasticWorld]]:
    """Creates the worlds w0, w1, ... of one fleet."""
    server = Coordinator(join_seconds=30.0)
    Board.create(tmp_path / "board", workers=4, coordinator=server.address)
    worlds: list[ElasticWorld] = []

    def world(timing: ElasticTimeouts = FAST) -> ElasticWorld:
        worlds.append(ElasticWorld(BoardLink(tmp_path / "board", slot=len(worlds)), timing=timing))
        worlds[-1].attach(Toy(seed=len(worlds)))
        return worlds[-1]

    yield world
    for one in reversed(worlds):
        one.close()
    server.close()


def start_sync(world: ElasticWorld, *, shrink_only: bool = False) -> Future[tuple[str, ...]]:
    """Run a sync point in a thread, and resolve to its members' names."""
    found: Future[tuple[str, ...]] = Future()

    def run() -> None:
        try:
            names = world.start_sync_point({}, shrink_only=shrink_only).membership.names
            world.finish_sync_point()
            found.set_result(names)
        except BaseException as error:
            found.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return found


def join_both(first: ElasticWorld, second: ElasticWorld) -> None:
    assert start_sync(first).result(60) == ("w0",)
    entering = start_sync(second)
    while start_sync(first).result(60) == ("w0",):
        pass
    assert entering.result(60) == ("w0", "w1")


def test_member_with_a_late_heartbeat_joins_the_evaluation(
    enter: Callable[..., ElasticWorld],
) -> None:
    first, second = enter(), enter(RARELY_SEEN)
    join_both(first, second)
    was_missed, look = threading.Event(), first._rendezvous.find_missing_peer

    def find_missing_peer(peers: Mapping[str, QuorumRequest], answer_seconds: float) -> str:
        found = look(peers, answer_seconds)
        if found:
            was_missed.set()
        return found

    first._rendezvous.find_missing_peer = find_missing_peer
    waiting = start_sync(first, shrink_only=True)
    assert was_missed.wait(60)
    for there in [start_sync(second, shrink_only=True), waiting]:
        assert there.result(30) == ("w0", "w1")


def test_join_during_evaluation_is_deferred(
    enter: Callable[..., ElasticWorld],
) -> None:
    members = enter(), enter()
    join_both(*members)
    entering = start_sync(enter())
    while not members[0].is_sync_point_requested:
        sleep(0.01)
    for _ in range(3):
        for there in [start_sync(one, shrink_only=True) for one in members]:
            assert there.result(60) == ("w0", "w1")
    assert not entering.done()
    for there in [start_sync(one) for one in members]:
        assert there.result(60) == ("w0", "w1", "w2")
    assert entering.result(60) == ("w0", "w1", "w2")


def test_evaluation_does_not_wait_for_an_excluded_worker(
    enter: Callable[..., ElasticWorld],
) -> None:
    """The worker failed to connect to a membership that included it."""
    first, second = enter(), enter()
    join_both(first, second)
    rendezvous = second._rendezvous
    assert rendezvous.membership is not None
    rendezvous.membership = replace(rendezvous.membership, token="the one before")
    entering = start_sync(second)
    assert start_sync(first, shrink_only=True).result(30) == ("w0",)
    assert start_sync(first).result(30) == ("w0", "w1")
    assert entering.result(30) == ("w0", "w1")


def test_an_exchange_does_not_wait_for_a_peer_that_lost_the_quorums_reply(enter) -> None:
    """A supervisor can die between its replies."""
    patient = replace(FAST, first_exchange_seconds=300.0, heal_seconds=300.0)
    first, second = enter(patient), enter(patient)
    join_both(first, second)
    client = second._rendezvous.coordinator._idle_clients[-1]
    call = client.call

    def lose_reply(*arguments, **options):
        call(*arguments, **options)
        client.close()
        raise ConnectionResetError

    client.call = lose_reply
    retrying = start_sync(second)
    first.start_sync_point({})
    with pytest.raises(ExchangeFailed):
        first.all_reduce(torch.ones(1)).wait()
    first.finish_step(None)
    assert start_sync(first).result(30) == retrying.result(30) == ("w0", "w1")


def test_connect_timeout_doubles_until_it_suffices(enter, monkeypatch) -> None:
    limits = []

    def form_group(*, limit_seconds: float, **_: object) -> None:
        limits.append(limit_seconds)
        if limit_seconds < 20:
            raise RendezvousError("timed out")

    monkeypatch.setattr(rendezvous, "form_group", form_group)
    monkeypatch.setattr(rendezvous, "monotonic", lambda: sum(limits))
    assert enter().start_step().names == ("w0",)
    assert limits == [3, 6, 12, 24]


def test_final_error_names_a_lasting_failure(enter, monkeypatch) -> None:
    def form_group(**_: object) -> None:
        monkeypatch.setattr(rendezvous.WaitDeadline, "expired", lambda _: True)
        raise RendezvousError("NCCL could not connect")

    monkeypatch.setattr(rendezvous, "form_group", form_group)
    with pytest.raises(ResumableStop, match=r"timed out after 25 s: NCCL could not connect"):
        enter().start_step()


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_stopping_run_does_not_wait_for_its_minimum(
    enter, is_stopping: bool, monkeypatch
) -> None:
    world = enter()
    world.start_step()
    world.link.leave_requested = lambda: True
    monkeypatch.setattr(type(world.link), "state", SupervisorState(is_stopping=is_stopping))
    flags = torch.zeros(world.flag_slots)
    world.write_flags(flags)
    world.finish_step(flags)
    assert world.left and world._protocol.was_drained != is_stopping
