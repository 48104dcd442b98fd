"""State election, rank order and admission."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.distributed.base import Position
from shoal.distributed.elastic.membership import changes_between, select_members
from shoal.distributed.elastic.quorum import QuorumRequest
from shoal.distributed.election import assign_ranks, elect, plan_transfers, rank_order
from shoal.errors import UsageError

NAMES = st.builds("{}{}".format, st.sampled_from("wx"), st.integers(0, 12))
POSITIONS = st.builds(
    Position,
    commits=st.integers(-1, 3),
    lineage=st.sampled_from(["x", "y", "z"]),
    offer=st.integers(-1, 2),
)
FLEETS = st.dictionaries(NAMES, POSITIONS, min_size=1, max_size=8)


@settings(deadline=None)
@given(FLEETS)
def test_all_members_end_with_one_state(fleet: dict[str, Position]) -> None:
    election = elect(fleet)
    held = {(fleet[name].commits, fleet[name].lineage) for name in election.primaries}
    assert len(held) == 1
    assert set(election.primaries) | set(election.sources) == set(fleet)
    assert not set(election.primaries) & set(election.sources)
    assert set(election.sources.values()) <= set(election.primaries)
    assert election.owner == min(election.primaries, key=rank_order)


@settings(deadline=None)
@given(FLEETS)
def test_no_commit_is_ever_lost(fleet: dict[str, Position]) -> None:
    election = elect(fleet)
    furthest = max(position.commits for position in fleet.values())
    assert fleet[election.owner].commits == furthest
    assert (election.starter is None) == (furthest >= 0)


@settings(deadline=None)
@given(FLEETS, st.randoms())
def test_request_order_does_not_matter(fleet: dict[str, Position], random) -> None:
    shuffled = list(fleet.items())
    random.shuffle(shuffled)
    assert elect(dict(shuffled)) == elect(fleet)


@settings(deadline=None)
@given(FLEETS)
def test_the_senders_share_the_work(fleet: dict[str, Position]) -> None:
    election = elect(fleet)
    loads = [list(election.sources.values()).count(name) for name in election.primaries]
    assert max(loads) - min(loads) <= 1


@settings(deadline=None)
@given(FLEETS)
def test_newest_checkpoint_starts_an_uninitialized_fleet(fleet: dict[str, Position]) -> None:
    blank = {n: Position(commits=-1, lineage=p.lineage, offer=p.offer) for n, p in fleet.items()}
    starter = elect(blank).starter
    assert starter is not None
    best = max(position.offer for position in blank.values())
    offering = [name for name, position in blank.items() if position.offer == best]
    assert starter == min(offering, key=rank_order)


@settings(deadline=None)
@given(FLEETS, st.randoms())
def test_no_host_sends_or_receives_the_state_twice(fleet: dict[str, Position], random) -> None:
    election, hosts = elect(fleet), {name: random.choice("abcd") for name in fleet}
    senders = plan_transfers(election, hosts)
    reached = set(election.primaries)
    for name, sender in senders.items():
        assert sender in reached and name not in reached
        reached.add(name)
    assert reached == set(fleet)
    hops = [(hosts[a], hosts[b]) for a, b in senders.items() if hosts[a] != hosts[b]]
    assert len({a for a, _ in hops}) == len({b for _, b in hops}) == len(hops)
    assert plan_transfers(election, dict.fromkeys(fleet, "a")) == election.sources


def test_majority_lineage_wins() -> None:
    fleet = {
        "a": Position(commits=7, lineage="x"),
        "b": Position(commits=7, lineage="y"),
        "c": Position(commits=7, lineage="y"),
        "d": Position(commits=6, lineage="x"),
    }
    election = elect(fleet)
    assert election.primaries == ("b", "c")
    assert election.sources == {"a": "b", "d": "c"}


def test_a_tie_goes_to_the_smallest_name() -> None:
    fleet = {"a": Position(commits=7, lineage="y"), "b": Position(commits=7, lineage="x")}
    assert elect(fleet).primaries == ("a",)


@settings(deadline=None)
@given(st.sets(NAMES), st.sets(NAMES, min_size=1), st.sets(NAMES))
def test_changes_lead_from_the_old_count_to_the_new(
    old: set[str], new: set[str], departed: set[str]
) -> None:
    changes = changes_between(sorted(old), sorted(new), departed)
    if not old:
        assert changes == []
        return
    workers = len(old)
    for change in changes:
        assert change.workers_before == workers
        workers = change.workers_after
        assert abs(workers - change.workers_before) == len(change.names)
    assert workers == len(new)
    by_kind = {change.kind: set(change.names) for change in changes}
    assert len(by_kind) == len(changes)
    assert by_kind.get("join", set()) == new - old
    assert by_kind.get("leave", set()) == (old - new) & departed
    assert by_kind.get("kill", set()) == old - new - departed


def test_ranks_follow_numbers_and_workers_of_other_machines_come_last() -> None:
    names = ["x1", "w10", "x12", "w2", "w0", "worker", "x3"]
    assert sorted(names, key=rank_order) == ["w0", "w2", "w10", "worker", "x1", "x3", "x12"]


def request(
    name: str, *, last: str = "", torch: str = "0.2.0", shrink_only: bool = False
) -> QuorumRequest:
    return QuorumRequest(
        name=name,
        position=Position(commits=5 if last else -1, lineage="x"),
        nonce=f"n-{name}",
        state="h:2",
        active=last,
        last=last,
        shrink_only=shrink_only,
        trained=True,
        versions={"shoal": "0.3.0", "torch": torch},
    )


def admitted_by_all(*requests: QuorumRequest) -> list[str]:
    """Return the membership that all admitted workers agree on."""
    peers = {one.name: one for one in sorted(requests, key=lambda one: rank_order(one.name))}
    verdicts: dict[str, list[str]] = {}
    for name, me in peers.items():
        try:
            verdicts[name] = list(select_members(me, peers))
        except UsageError:
            assert me.last == "", "only a newcomer gives up"
    agreed = {tuple(names) for names in verdicts.values()}
    assert len(agreed) == 1
    (names,) = agreed
    assert set(names) <= set(verdicts)
    return list(names)


def test_joiner_with_other_versions_is_rejected() -> None:
    old = [request("w1", last="t"), request("w2", last="t")]
    # Neither a lower rank nor a majority of joiners overrides the existing members.
    strangers = [request(name, torch="0.1.9") for name in ("w0", "w3", "w4")]
    assert admitted_by_all(*old, *strangers, request("x5")) == ["w1", "w2", "x5"]
    peers = {one.name: one for one in (*old, *strangers)}
    with pytest.raises(UsageError, match=r"'w0' runs .*0\.1\.9, but worker 'w1' runs .*0\.2\.0"):
        select_members(strangers[0], peers)


def test_majority_versions_win_at_startup() -> None:
    assert admitted_by_all(request("w0", torch="0.1.9"), request("w1"), request("w2")) == [
        "w1",
        "w2",
    ]
    assert admitted_by_all(request("w0"), request("w1", torch="0.1.9")) == ["w0"]


def test_evaluation_admits_only_its_members() -> None:
    training = [
        request("w0", last="t", shrink_only=True),
        request("w1", last="t", shrink_only=True),
    ]
    stranger = request("w2", torch="0.1.9", shrink_only=True)
    assert admitted_by_all(*training, stranger, request("w3")) == ["w0", "w1"]


def test_joining_machines_do_not_outvote_the_first_at_startup() -> None:
    others = [request(name, torch="0.1.9") for name in ("x1", "x2")]
    assert admitted_by_all(request("w0"), *others, request("x3")) == ["w0", "x3"]


def test_rank_zero_starts_the_run_unless_another_has_a_newer_checkpoint() -> None:
    fleet = dict.fromkeys(["w10", "w2", "w3"], Position(-1, ""))
    assert elect(fleet).starter == "w2"
    assert elect(fleet, "w3").starter == "w3"
    assert elect(fleet | {"w10": Position(-1, "", offer=4)}, "w3").starter == "w10"


def test_holders_and_receivers_are_paired_by_number() -> None:
    holders = dict.fromkeys(["w10", "w2"], Position(0, "x"))
    election = elect(holders | dict.fromkeys(["w11", "w3"], Position(-1, "")))
    assert (election.starter, election.sources) == (None, {"w3": "w2", "w11": "w10"})


def test_the_state_travels_in_a_chain_through_hosts_without_it() -> None:
    hosts = {"w0": "a", "w1": "b", "w2": "b", "w3": "b", "w4": "c"}
    election = elect(dict.fromkeys(hosts, Position(-1, "")))
    assert plan_transfers(election, hosts) == {"w1": "w0", "w2": "w1", "w3": "w2", "w4": "w3"}


def test_start_ranks_hold_only_with_a_rank_zero() -> None:
    assert assign_ranks({"w0": None, "w1": 2, "w2": 1, "w3": 0}) == ["w3", "w2", "w1", "w0"]
    assert assign_ranks({"w10": 1, "w2": 2, "w0": None, "w": 3}) == ["w", "w0", "w2", "w10"]
