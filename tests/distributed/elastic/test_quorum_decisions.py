"""What the rendezvous makes of each quorum."""

from contextlib import closing
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest

from shoal.distributed.control.base import SupervisorState
from shoal.distributed.elastic import peers, quorum_search, rendezvous
from shoal.distributed.elastic.peers import MemberLost, RendezvousError
from shoal.distributed.elastic.rendezvous import Rendezvous
from shoal.distributed.transfer.serialization import TransferError
from shoal.errors import PlannedRestart, ResumableStop, UsageError
from tests.distributed.elastic.fake_peers import LATER, NEW, NOW, TIMING, FakePeers
from tests.printed import list_warnings

JOINER = {"position": NEW, "last": "", "active": "", "shrink_only": False}
PAIR = {"w1": {}}
TRIO = {"w1": {}, "w2": {}}


@pytest.fixture
def make(monkeypatch):
    return partial(FakePeers, monkeypatch)


def renew(fleet, *quorums, **options):
    """Return the members. The rendezvous must ask for exactly these quorums."""
    fleet.quorums += quorums
    try:
        fleet.is_healing = quorum_search.renew(
            fleet.rendezvous, **{"shrink_only": False, "intact": False} | options
        )
    finally:
        assert fleet.quorums == []
    return " ".join(fleet.rendezvous.membership.names)


def list_changes(fleet):
    return [(change.kind, *change.names) for change in fleet.world.take_changes()]


def test_the_first_worker_starts_the_run_and_serves_its_state(make):
    fleet = make(position=NEW)
    assert renew(fleet, PAIR, shrink_only=True) == "w0 w1"
    (request,), (call,) = fleet.requests, fleet.calls
    assert (request.last, request.shrink_only, request.trained) == ("", False, False)
    assert (request.note, request.start_rank) == ("", None)
    assert call.announce
    assert call.status == {"nonce": request.nonce, "waiting": "yes"}
    assert fleet.statuses["w0"] == {"nonce": request.nonce}
    fleet.holder.bootstrap.assert_called_once_with()
    (receivers,) = fleet.holder.snapshot_for.call_args.args
    assert len(receivers) == 1
    fleet.server.publish.assert_called_once_with(
        request.nonce, fleet.holder.snapshot_for.return_value, shared=True
    )
    assert fleet.is_healing


def test_all_shards_start_with_one_history_and_the_seed_of_rank_zero(make):
    fleet = make(position=replace(NEW, seed=1), replica_size=2, shard=1)
    assert renew(fleet, {"w1": {"position": replace(NEW, seed=2)}}) == "w1 w0"
    token = fleet.rendezvous.membership.token
    fleet.holder.bootstrap.assert_called_once_with(lineage=token, seed=2)


def test_a_shard_connects_to_its_replica_and_to_its_holders(make):
    group = make(replica_size=2, shard=1).start(4).rendezvous.group
    assert group.names == ["w1", "w0", "w3", "w2"]
    assert (group.replica.names, group.holders.names) == (["w1", "w0"], ["w0", "w2"])
    assert len({group.token, group.replica.token, group.holders.token}) == 3


def test_a_worker_keeps_the_rank_that_its_script_has_read(make):
    fleet = make()
    fleet.link.start_rank = 1
    assert renew(fleet, {"w1": {"start_rank": 0}, "w2": {"start_rank": 2}}) == "w1 w0 w2"
    assert fleet.rendezvous.membership.ranks == (1,)


def test_a_worker_that_lags_loads_a_peers_state(make):
    fleet = make().start(3)
    assert renew(fleet, {"w2": {"position": LATER}}) == "w0 w2"
    fleet.holder.restore.assert_called_once_with("state of host:2")
    assert list_changes(fleet) == [("kill", "w1")]
    assert (fleet.calls[0].members, fleet.calls[0].announce) == (["w0", "w1", "w2"], False)
    fleet.link.ready.assert_called_once()


@pytest.mark.parametrize(
    ("quorum", "is_kept"),
    [
        (PAIR, True),
        ({"w1": {"active": ""}}, False),
        ({"w1": {"position": LATER}}, False),
        (TRIO, False),
    ],
)
def test_only_a_confirmed_membership_keeps_its_connections(make, quorum, is_kept):
    fleet = make().start(2)
    group, token = fleet.rendezvous.group, fleet.rendezvous.membership.token
    fleet.joins = 3
    renew(fleet, quorum, intact=True)
    assert (fleet.rendezvous.group is group) == is_kept
    assert (fleet.rendezvous.membership.token == token) == is_kept
    assert not fleet.rendezvous.has_join_request


def test_a_lost_reply_closes_the_connections(make):
    fleet = make().start(2)
    group = fleet.rendezvous.group
    fleet.coordinator.has_lost_reply = True
    renew(fleet, None, PAIR, intact=True)
    assert group.is_closed
    assert fleet.requests[1].active == ""
    assert fleet.calls[1].members == ["w0"]  # w1 does not listen any more.


@pytest.mark.parametrize("error", [RendezvousError, TransferError])
def test_a_failed_transfer_is_tried_again_until_the_deadline(make, monkeypatch, error):
    fleet = make().start(2)
    monkeypatch.setattr(rendezvous, "fetch_state", Mock(side_effect=error("w1 is gone")))
    with pytest.raises(ResumableStop, match="after 10 s: w1 is gone"):
        renew(fleet, *[{"w1": {"position": LATER}}] * 10, intact=True)
    assert [bool(request.active) for request in fleet.requests[:2]] == [True, False]
    assert fleet.rendezvous.group is None
    assert fleet.rendezvous.connectivity.needs_check


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_transfer_that_a_stop_interrupts_causes_no_warning(
    make, monkeypatch, caplog, is_stopping
):
    fleet = make().start(2)

    def fail(*arguments, **options):
        fleet.is_asked_to_leave = is_stopping
        raise TransferError("No such snapshot")

    monkeypatch.setattr(rendezvous, "fetch_state", fail)
    fleet.quorums += [{"w1": {"position": LATER}}] * 10
    with pytest.raises(ResumableStop):
        quorum_search.renew(fleet.rendezvous, shrink_only=False, intact=False)
    expected = set() if is_stopping else {"Rendezvous failed: No such snapshot. Retrying."}
    assert set(list_warnings(caplog)) == expected


def test_a_member_that_is_lost_while_gpus_connect_causes_no_warning(make, monkeypatch, caplog):
    fleet = make().start(2)
    enter = Mock(side_effect=MemberLost("NCCL could not connect the members"))
    monkeypatch.setattr(fleet.rendezvous, "enter", enter)
    fleet.quorums += [{"w1": {"position": LATER}}] * 10
    with pytest.raises(ResumableStop):
        quorum_search.renew(fleet.rendezvous, shrink_only=False, intact=False)
    assert enter.called and list_warnings(caplog) == []


def test_training_waits_for_the_minimum_and_says_so_once(make, caplog):
    fleet = make(min_workers=3).start(3)
    assert renew(fleet, PAIR, PAIR, PAIR, PAIR | {"w3": JOINER}) == "w0 w1 w3"
    assert caplog.text.count("only 2 of at least 3 workers are present") == 1
    assert caplog.records[-1].is_event
    assert not fleet.rendezvous.is_below_minimum


def test_a_busy_peer_does_not_prolong_the_wait_for_the_minimum(make):
    fleet = make(min_workers=3).start(3)
    fleet.statuses["w1"] = {}
    with pytest.raises(ResumableStop, match="only 2 of at least 3"):
        renew(fleet, *[PAIR] * 10)


def test_the_supervisor_can_lower_the_minimum_and_raise_it(make):
    fleet = make(min_workers=3).start(3)
    fleet.link.state = SupervisorState(min_workers=2)
    assert renew(fleet, {}, PAIR) == "w0 w1"
    fleet.link.state = SupervisorState(min_workers=4)
    assert fleet.rendezvous.required_workers == 4


def test_an_evaluation_ends_below_the_minimum_and_without_a_joiner(make):
    fleet = make(min_workers=2).start(2)
    assert renew(fleet, {"w2": JOINER}, shrink_only=True) == "w0"
    assert fleet.rendezvous.is_below_minimum


def test_a_joiner_waits_for_a_trained_fleet_without_a_deadline(make):
    fleet = make(position=NEW)
    fleet.is_trained = True
    member = {"position": NOW, "last": "token"}
    renew(fleet, *[{}] * 12, {"w1": member | {"shrink_only": True}}, {"w1": member})
    fleet.holder.bootstrap.assert_not_called()
    assert fleet.requests[0].trained


def test_no_run_starts_if_a_peer_knows_of_a_trained_worker(make):
    fleet = make(position=NEW)
    with pytest.raises(ResumableStop, match="a trained worker is still alive"):
        renew(fleet, *[{"w1": {"trained": True}}] * 10)


def test_no_run_starts_if_one_has_trained_since_the_request(make):
    fleet = make(position=NEW)
    fleet.link.trained = lambda: fleet.now > 0
    renew(fleet, {}, {"w1": {"position": NOW}})
    fleet.holder.bootstrap.assert_not_called()


def test_a_joiner_on_another_device_is_refused(make):
    member = {"position": NOW, "last": "token", "versions": {"device": "cuda (NCCL)"}}
    with pytest.raises(UsageError, match=r"on cpu \(Gloo\), but the fleet trains on cuda"):
        renew(make(position=NEW), {"w1": member})


@pytest.mark.parametrize(("status", "quorums"), [({}, 4), ({"left": "yes"}, 1), (None, 1)])
def test_a_quorum_without_a_live_member_is_refused_for_a_while(make, status, quorums):
    fleet = make().start(3)
    fleet.statuses |= {"w1": {}, "w2": status}
    assert renew(fleet, *[PAIR] * quorums) == "w0 w1"


def test_nobody_waits_for_a_member_that_has_departed(make):
    fleet = make().start(3)
    fleet.statuses["w2"] = {}
    fleet.rendezvous.departed = frozenset({"w2"})
    renew(fleet, PAIR)
    assert fleet.calls[0].members == ["w0", "w1"]
    assert list_changes(fleet) == [("leave", "w2")]
    assert not fleet.rendezvous.departed


def test_a_sync_point_waits_for_a_live_member_without_a_deadline(make):
    fleet = make().start(2)
    fleet.statuses["w1"] = {}
    fleet.link.joins = lambda: fleet.now
    renew(fleet, *[{}] * 12, {"w1": {"note": "theirs"}}, note="mine")
    assert fleet.rendezvous.notes == {"w0": "mine", "w1": "theirs"}
    assert not fleet.rendezvous.has_join_request


def test_a_sync_point_that_lacks_no_live_member_has_a_deadline(make):
    fleet = make(min_workers=3).start(3)
    fleet.statuses["w1"] = {}
    with pytest.raises(ResumableStop, match="timed out"):
        renew(fleet, *[PAIR] * 10, note="mine")


def test_the_wait_for_a_peer_in_its_script_has_no_deadline(make):
    fleet = make().start(2)
    fleet.statuses["w1"] = {}
    assert renew(fleet, *[None] * 12, PAIR) == "w0 w1"


@pytest.mark.parametrize(("status", "reachable"), [({"waiting": "yes"}, True), ({}, False)])
def test_any_other_wait_has_one(make, status, reachable):
    fleet = make(position=replace(NOW, commits=0)).start(2)
    fleet.is_trained = True
    fleet.statuses["w1"] = status
    fleet.coordinator.reachable = reachable
    with pytest.raises(ResumableStop, match=r"timed out after 10 s\. "):
        renew(fleet, *[None] * 10)


@pytest.mark.parametrize(
    ("options", "calls_peers"),
    [
        ({"intact": True}, True),
        ({"note": "mine"}, True),
        ({"note": "mine", "intact": True}, False),
        ({"note": "mine", "intact": True, "is_called": True}, True),
    ],
)
def test_a_waiting_worker_calls_its_peers_unless_they_come_anyway(make, options, calls_peers):
    fleet = make().start(2)
    fleet.link.announce.reset_mock()
    renew(fleet, PAIR, **options)
    assert fleet.link.announce.called == calls_peers
    assert not fleet.calls[0].announce


@pytest.mark.parametrize(("note", "departed"), [(None, ()), ("mine", ()), (None, {"w2"})])
def test_a_leaver_does_not_wait_after_a_failure(make, note, departed):
    fleet = make().start(3)
    fleet.is_asked_to_leave = True
    fleet.rendezvous.departed = frozenset(departed)
    with pytest.raises(ResumableStop, match="asked to leave"):
        renew(fleet, note=note)


@pytest.mark.parametrize("intact", [True, False])
def test_a_leaver_brings_its_local_steps_to_the_sync_point(make, intact):
    fleet = make().start(3)
    fleet.is_asked_to_leave = True
    fleet.statuses["w1"] = {}
    fleet.rendezvous.departed = frozenset(() if intact else {"w2"})
    assert renew(fleet, {}, PAIR, note="mine", intact=intact, is_called=True) == "w0 w1"
    assert fleet.calls[0].announce


def test_a_leaver_does_not_wait_for_the_minimum(make):
    fleet = make(min_workers=2).start(2)
    fleet.is_asked_to_leave = True
    with pytest.raises(ResumableStop, match="asked to leave"):
        renew(fleet, {}, note="mine", intact=True)


def test_a_graceful_leave_needs_no_quorum(make):
    fleet = make().start(3)
    token = fleet.rendezvous.membership.token
    assert fleet.rendezvous.shrink({"w1"})
    assert fleet.rendezvous.group.names == ["w0", "w2"]
    assert fleet.rendezvous.membership.token != token


@pytest.mark.parametrize(
    ("quorum", "reason"),
    [
        (None, "did not answer"),
        ({}, "only 1 of at least 2"),
        ({"w2": JOINER}, "w1 is no longer"),
        ({"w1": {"active": ""}}, "w1 is no longer"),
        ({"w1": {"position": LATER}}, "w0 is no longer"),
        ({"w1": {"is_in_doubt": True}}, "its vote"),
        (TRIO, "w2 is joining with its own state"),
    ],
)
def test_training_continues_only_during_a_plain_join(make, quorum, reason):
    fleet = make(min_workers=2).start(2)
    request = fleet.rendezvous.build_background_request()
    fleet.quorums += [PAIR | {"w2": JOINER}, quorum]
    assert list(fleet.rendezvous.request_in_background(request).election.sources) == ["w2"]
    with pytest.raises(RendezvousError, match=reason):
        fleet.rendezvous.request_in_background(request)


# Without w3, w2 is preferred to w0, because it started as rank 0.
WITHOUT_ME = {"w1": {}, "w2": {"start_rank": 0}}


def test_a_worker_without_a_replica_is_a_spare_until_one_forms(make):
    fleet = make(replica_size=2, min_workers=2).start(4)
    fleet.is_trained = True
    group = fleet.rendezvous.group
    renew(fleet, *[WITHOUT_ME] * 12, TRIO | {"w5": JOINER})
    assert group.is_closed
    assert fleet.events == [{"kind": "spare", "shard": 0}]
    assert fleet.reports == [{"phase": "quorum", "commits": -1, "is_spare": True}]
    assert (fleet.requests[1].last, fleet.calls[1].announce) == ("", False)
    assert not fleet.rendezvous.is_spare
    assert list_changes(fleet) == []


@pytest.mark.parametrize(("min_workers", "status"), [(4, None), (2, {})])
def test_nobody_is_a_spare_while_the_others_wait_too(make, min_workers, status):
    fleet = make(replica_size=2, min_workers=min_workers).start(4)
    fleet.statuses["w3"] = status
    renew(fleet, WITHOUT_ME, TRIO | {"w3": {}}, intact=True)
    assert fleet.events == []
    assert fleet.requests[1].active == ""


def test_a_joiner_that_an_evaluation_keeps_out_is_no_spare(make):
    fleet = make(replica_size=2, position=NEW)
    member = {"position": NOW, "last": "token"}
    evaluating = dict.fromkeys(TRIO, member | {"shrink_only": True})
    renew(fleet, evaluating, dict.fromkeys(TRIO, member) | {"w3": {}})
    assert fleet.events == []


def test_a_member_that_becomes_a_spare_has_not_failed(make):
    fleet = make(replica_size=2).start(6)
    fleet.rendezvous.departed = frozenset({"w5"})
    assert renew(fleet, TRIO) == "w0 w1"
    assert list_changes(fleet) == [("leave", "w2", "w5"), ("kill", "w3", "w4")]


@pytest.mark.parametrize(
    ("quorum", "shrink_only", "reason"),
    [
        ({"w2": {}}, False, "No worker holds shard 1"),
        (WITHOUT_ME, True, "lost its replica"),
        (dict.fromkeys(TRIO, {"position": replace(LATER, epoch=1)}), False, "ended an epoch"),  # noqa: RUF024
        (WITHOUT_ME | {"w4": {"start_rank": 4}}, False, "several spares"),
    ],
)
def test_a_shard_that_is_of_no_use_starts_again(make, quorum, shrink_only, reason):
    fleet = make(replica_size=2, position=replace(NOW, commits=0)).start(4)
    with pytest.raises(PlannedRestart, match=reason):
        renew(fleet, quorum, shrink_only=shrink_only)


@pytest.mark.parametrize(("peer", "status"), [({"active": "token"}, None), ({}, {})])
def test_a_shard_is_not_lost_while_its_holder_may_still_come(make, peer, status):
    fleet = make(replica_size=2).start(4)
    fleet.statuses["w1"] = status
    assert renew(fleet, {"w2": peer}, PAIR) == "w0 w1"


def test_a_joiner_does_not_restart_for_a_lost_shard(make):
    fleet = make(replica_size=2, position=NEW)
    assert renew(fleet, {"w2": {"position": NOW}}, PAIR) == "w0 w1"


def test_a_leave_must_keep_every_shard_and_whole_replicas(make):
    mine = make(replica_size=2).start(4).rendezvous
    assert mine.loses_shard({"w1", "w3"})
    assert not mine.loses_shard({"w1"})
    assert not mine.shrink({"w1"})
    assert mine.shrink({"w2", "w3"})


def test_a_leaver_does_not_restart_for_a_lost_shard(make):
    fleet = make(replica_size=2).start(4)
    fleet.is_asked_to_leave = True
    fleet.rendezvous.departed = frozenset({"w1", "w3"})
    with pytest.raises(ResumableStop, match="asked to leave"):
        renew(fleet, {"w2": {}}, note="mine")


def test_a_joiner_without_a_replica_is_a_spare(make):
    fleet = make(replica_size=2, position=NEW)
    members = {name: {"position": NOW, "last": "token"} for name in TRIO}
    renew(fleet, members, members | {"w3": {}})
    assert fleet.events == [{"kind": "spare", "shard": 0}]


@pytest.mark.parametrize(
    ("options", "quorum", "reason"),
    [
        ({"replica_size": 2}, TRIO, "only 2 of at least 4 workers form whole replicas"),
        ({"replica_size": 2}, WITHOUT_ME, "this worker is in no complete replica"),
        (
            {},
            {"w1": {"shrink_only": True, "last": "another"}},
            "the fleet is evaluating or runs other versions",
        ),
    ],
)
def test_a_timeout_gives_the_reason_of_the_last_refusal(make, options, quorum, reason):
    fleet = make(min_workers=4, **options).start(4)
    with pytest.raises(ResumableStop, match=rf"after 10 s: {reason}\. "):
        renew(fleet, *[quorum] * 9, None)


def test_a_run_has_its_state_before_its_first_commit(make):
    fleet = make(position=replace(NOW, commits=0)).start(2)
    fleet.is_trained = True
    assert renew(fleet, {}) == "w0"


def test_a_link_without_a_minimum_lowers_none(make):
    fleet = make(min_workers=2)
    fleet.link.state = SupervisorState()
    with closing(Rendezvous(fleet.link, TIMING, "cpu", 2, lambda: False)) as rendezvous:
        assert rendezvous.required_workers == 2


@pytest.mark.parametrize("is_trained", [False, True])
def test_a_joiner_tries_its_gpu_before_it_interrupts_the_fleet(make, monkeypatch, is_trained):
    fleet, checks = make(), []
    monkeypatch.setattr(rendezvous.nccl, "check_alone", lambda *given: checks.append(given))
    fleet.rendezvous.resources.uses_nccl = True
    fleet.is_trained = is_trained
    renew(fleet, PAIR)
    renew(fleet, PAIR)
    assert checks == [("w0", fleet.rendezvous.resources.device)] * is_trained


@pytest.mark.parametrize(("note", "quorums"), [(None, [{}]), ("mine", [{}, PAIR])])
def test_only_a_sync_point_waits_for_a_member_that_answers_slowly(make, monkeypatch, note, quorums):
    fleet = make().start(2)
    monkeypatch.setattr(peers, "fetch_status", lambda _, __, seconds: {} if seconds > 1 else None)
    assert renew(fleet, *quorums, note=note).split() == ["w0", *quorums[-1]]


def test_only_a_refusal_is_followed_by_a_pause_which_grows_with_the_fleet(make, monkeypatch):
    fleet, pauses = make(min_workers=40), []
    monkeypatch.setattr(quorum_search, "sleep", pauses.append)
    most, everyone = ({f"w{n}": {} for n in range(1, size)} for size in (39, 40))
    renew(fleet, None, PAIR, most, everyone)
    short, long = pauses
    assert 0 < short < long < 5


NEEDS_RANK_ZERO = {"w1": {"needs_rank_zero": True, "start_rank": 1}}
NEW_RANK_ZERO = {"w2": JOINER | {"start_rank": 0}}


def test_the_wait_for_a_new_rank_zero_has_no_deadline(make, caplog):
    fleet = make().start(2)
    assert renew(fleet, *[NEEDS_RANK_ZERO] * 12, NEEDS_RANK_ZERO | NEW_RANK_ZERO) == "w2 w1 w0"
    assert list_warnings(caplog) == [
        "Waiting for a quorum: no worker has run the script's set-up as rank 0."
    ]


def test_an_evaluation_ends_without_rank_zero_and_the_next_step_asks_again(make):
    fleet = make().start(2)
    assert renew(fleet, NEEDS_RANK_ZERO | NEW_RANK_ZERO, shrink_only=True) == "w0 w1"
    assert fleet.rendezvous.is_below_minimum


def test_a_replica_does_not_wait_for_a_rank_zero_that_is_a_spare(make):
    fleet = make(replica_size=2).start(2)
    assert renew(fleet, NEEDS_RANK_ZERO | NEW_RANK_ZERO) == "w0 w1"


def test_a_request_says_whether_the_script_needs_rank_zero(make):
    fleet = make()
    fleet.link.state = replace(fleet.link.state, awaits_rank_zero=True)
    fleet.link.needs_rank_zero = True
    renew(fleet, {"w1": {"start_rank": 0}})
    assert fleet.requests[0].needs_rank_zero is True


@pytest.mark.parametrize("is_needed", [False, True])
def test_the_warning_about_a_silent_peer_says_whether_training_waits(make, caplog, is_needed):
    fleet = make()
    fleet.link.state = replace(fleet.link.state, awaits_rank_zero=True)
    fleet.link.needs_rank_zero = is_needed
    renew(fleet, {"w1": {"start_rank": 0}, "w2": {"start_rank": 2}})
    for name in "w1", "w2":
        fleet.world._operations._on_silent_peer(name)
    rank_zero, other = list_warnings(caplog)
    assert ("training waits" in rank_zero) == is_needed
    assert other == "Worker w2 is not responding. Continuing without it."
