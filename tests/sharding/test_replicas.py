"""Which workers get which shard, form replicas and are spares."""

from dataclasses import replace
from pathlib import Path

import pytest

from shoal.distributed.base import Position
from shoal.distributed.elastic import replicas
from shoal.distributed.elastic.quorum import QuorumRequest
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership.registry import WorkerRegistry

NOW = Position(5, "a")


def request(number, shard, host="a", position=NOW, **fields):
    defaults = {
        "active": "",
        "last": "token",
        "shrink_only": False,
        "trained": True,
        "versions": {},
    }
    return QuorumRequest(
        name=f"w{number}",
        nonce="",
        state=f"{host}:1",
        shard=shard,
        replica_size=2,
        position=position,
        **defaults | fields,
    )


def quorum(*requests):
    return {each.name: each for each in requests}


def rank(*requests):
    return replicas.order_ranks(replicas.select_replicas(quorum(*requests)))


def test_replicas_stay_within_their_machines():
    first = [request(0, 0, "a"), request(5, 1, "a")]
    last = [request(3, 0, "c"), request(4, 1, "c")]
    assert rank(*first, request(2, 0, "b"), *last) == ["w0", "w5", "w3", "w4"]


def test_a_spare_is_surplus_only_if_another_shard_would_add_a_replica():
    workers = [request(0, 0), request(1, 1), request(2, 0)]
    assert replicas.find_surplus(quorum(*workers)) is None
    assert replicas.find_surplus(quorum(*workers, request(3, 0))) == "w3"
    assert replicas.find_surplus(quorum(*workers, request(3, 0, position=Position(-1, "")))) == "w2"


def test_the_survivors_of_two_machines_form_a_replica():
    assert rank(request(1, 1, "a"), request(2, 0, "b")) == ["w2", "w1"]


def test_workers_keep_the_ranks_that_they_have_read():
    workers = [request(n, n % 2, host, start_rank=n) for n, host in enumerate("abba")]
    assert rank(*workers) == ["w0", "w1", "w2", "w3"]


def test_a_worker_that_lags_is_the_spare():
    behind = request(0, 0, position=Position(4, "z"), start_rank=0)
    assert rank(behind, request(1, 1), request(2, 0)) == ["w2", "w1"]


def test_a_spare_that_has_missed_an_epoch_s_end_completes_no_replica():
    members = [request(n, n, position=Position(9, "b", epoch=1)) for n in (0, 1)]
    joiner = request(5, 1, position=Position(-1, ""), last="")
    assert rank(*members, request(2, 0, last=""), joiner) == ["w0", "w1"]

    lagging = [request(n, 1, position=Position(8, "c", epoch=1), last="") for n in (3, 7)]
    assert replicas.find_surplus(quorum(*members, request(2, 0), lagging[0])) is None
    assert replicas.find_surplus(quorum(*members, request(2, 0), *lagging)) == "w7"


def test_a_shard_without_a_current_holder_is_lost():
    peers = quorum(request(0, 0), request(1, 1, position=Position(4, "z")))
    assert replicas.find_lost_shard(peers) == 1
    assert replicas.select_replicas(peers) == {}


def test_all_shards_continue_from_one_of_two_equally_long_histories():
    other = Position(5, "b")
    peers = quorum(request(0, 0, position=other), request(1, 1), request(2, 0), request(3, 1))
    assert replicas.elect_by_shard(peers).sources == {"w0": "w2"}


def test_a_replacement_completes_the_replica_of_its_machine():
    registry = WorkerRegistry(start=0, replica_size=2)
    workers = [registry.add(host) for host in "aabbcc"]
    assert [worker.shard for worker in workers] == [0, 1] * 3
    for index in 0, 3, 5:
        registry.record_exit(workers[index].name, 1)
    assert [registry.add(host).shard for host in "abc"] == [0, 1, 1]


def test_a_replica_spans_machines_that_are_too_small():
    registry = WorkerRegistry(start=0, replica_size=4)
    assert [registry.add(host).shard for host in "aabbcc"] == [0, 1, 2, 3, 0, 1]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"replica_size": 0}, "at least 1"),
        ({"replica_size": 3}, "does not divide the 4 worker"),
        ({"replica_size": 2, "groups": 2}, "with --groups"),
    ],
)
def test_a_size_that_cannot_work_is_refused(settings, message):
    with pytest.raises(UsageError, match=message):
        LaunchConfig(train_script=Path(__file__), run_dir=Path("run"), start=4, **settings)


def test_positions_are_final_once_nobody_is_connected_or_in_doubt():
    assert replicas.is_settled(quorum(request(0, 0), request(1, 1)))
    assert not replicas.is_settled(quorum(request(0, 0), request(1, 1, active="token")))
    assert not replicas.is_settled(quorum(request(0, 0), request(1, 1, is_in_doubt=True)))


def test_the_first_replica_starts_a_new_run():
    blank = Position(-1, "")
    ranks = {0: 2, 1: 3, 9: 0, 10: 1}
    peers = quorum(*(request(n, r % 2, position=blank, start_rank=r) for n, r in ranks.items()))
    election = replicas.elect_by_shard(peers)
    assert (election.starter, election.primaries) == ("w9", ("w9", "w10"))
    assert replicas.find_lost_shard(quorum(peers["w0"])) is None
    assert replicas.find_newest({}) == blank


def test_without_shards_a_tie_goes_to_the_first_worker():
    tied = request(0, 0), request(1, 0, position=Position(5, "b"))
    peers = quorum(*(replace(each, replica_size=1) for each in tied))
    assert replicas.elect_by_shard(peers).sources == {"w1": "w0"}


def test_a_state_counts_before_its_first_commit():
    positions = [Position(0, lineage) for lineage in "baaa"]
    peers = quorum(*(request(n, n % 2, position=at) for n, at in enumerate(positions)))
    assert replicas.elect_by_shard(peers).sources == {"w0": "w2"}
    assert replicas.find_lost_shard(quorum(peers["w0"])) == 1
