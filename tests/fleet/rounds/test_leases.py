"""Replicated leases use or discard every position exactly once."""

from __future__ import annotations

import json
from collections import Counter
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.data.allocator import LostPolicy, Span, clip_spans, drop_first, merge_spans
from shoal.data.leases import ReplicatedLeases
from shoal.data.shares import shares
from shoal.distributed.base import Membership, SyncPoint
from shoal.fleet.rounds.leases import LeaseAssigner, SnapshotCoverage, WorkerLease, plan_leases


def positions(spans: list[Span]) -> list[int]:
    return [position for start, stop in spans for position in range(start, stop)]


@st.composite
def some_spans(draw: st.DrawFn) -> list[Span]:
    """Spans that do not overlap, in order, some of them neighbours."""
    found: list[Span] = []
    at = 0
    for _ in range(draw(st.integers(0, 5))):
        at += draw(st.integers(0, 3))
        size = draw(st.integers(1, 6))
        found.append((at, at + size))
        at += size
    return found


# A lease is drawn fully, drawn partly, reported lost, or never reported.
FATES = ("all", "some", "gone", "silent")
TURN = st.fixed_dictionaries(
    {
        "workers": st.lists(st.integers(0, 5), min_size=1, max_size=4, unique=True),
        "parts": st.lists(st.floats(0, 1), min_size=4, max_size=4),
        "fates": st.lists(st.sampled_from(FATES), min_size=4, max_size=4),
        "ends": st.lists(st.floats(0, 1), min_size=4, max_size=4),
        "lost": st.sampled_from(["discard", "again"]),
        "is_old": st.booleans(),
    }
)


class History:
    """Compares the leases with a per-position reference model."""

    def __init__(self, samples: int) -> None:
        self.pool = ReplicatedLeases(samples=samples)
        self.used: Counter[int] = Counter()
        self.discarded: Counter[int] = Counter()

    def turn(self, turn: dict[str, Any]) -> None:
        """Assign, train, fail and commit once."""
        pool, epoch = self.pool, self.pool.epoch
        names = [f"w{number}" for number in sorted(turn["workers"])]
        counts: list[int] = []
        for part in turn["parts"][: len(names)]:
            counts.append(int(part * (pool.count_free() - sum(counts))))
        pool.assign(names, counts, period=str(turn))
        held = {name: positions(spans) for name, spans in pool.allocator.leases.items()}
        assert [len(held[name]) for name in names] == counts
        everything = [position for part in held.values() for position in part]
        assert len(everything) == len(set(everything)), "leases are disjoint"
        assert all(position // pool.samples == epoch for position in everything)
        # Round-trip the state, as healing and checkpoints do.
        pool = self.pool = ReplicatedLeases.from_state(json.loads(json.dumps(pool.state_dict())))
        if turn["is_old"]:
            # After loading a checkpoint, samples drawn since then are lost with the weights.
            pool.resume()
        else:
            self._settle(turn, held)
        self._check()

    def _settle(self, turn: dict[str, Any], held: dict[str, list[int]]) -> None:
        said: dict[str, int | None] = {}
        for (name, part), fate, end in zip(held.items(), turn["fates"], turn["ends"], strict=False):
            if fate in ("all", "some"):
                said[name] = len(part) if fate == "all" else int(end * len(part))
                self.used.update(part[: said[name]])
            elif turn["lost"] == "discard":
                self.discarded.update(part)
            if fate == "gone":
                said[name] = None
        self.pool.commit(said, lost=turn["lost"])

    def _check(self) -> None:
        pool, accounted = self.pool, self.used + self.discarded
        assert not pool.allocator.leases
        assert (pool.allocator.used, pool.allocator.discarded) == (
            self.used.total(),
            self.discarded.total(),
        )
        assert pool.cursor == pool.allocator.used + pool.allocator.discarded == accounted.total()
        assert set(accounted.values()) <= {1}
        end = (pool.epoch + 1) * pool.samples
        free = positions(clip_spans(pool.allocator.free, (0, end)))
        assert len(free) == len(set(free)) == pool.count_free()
        done = {position for position in accounted if position // pool.samples == pool.epoch}
        assert done.isdisjoint(free) and len(done) + len(free) == pool.samples


@given(samples=st.integers(1, 60), turns=st.lists(TURN, max_size=12))
def test_every_position_of_every_epoch_is_used_or_discarded_once(
    samples: int, turns: list[dict[str, Any]]
) -> None:
    """Failures, early exits, joins and serialization happen in random order."""
    history = History(samples)
    for turn in turns:
        history.turn(turn)
    epochs = history.pool.epoch + 1
    rest = {"workers": [7], "parts": [1.0], "fates": ["all"], "ends": [1.0]}
    history.turn({**rest, "lost": "discard", "is_old": False})
    assert set(history.used + history.discarded) == set(range(epochs * samples))
    assert history.pool.cursor == epochs * samples


@given(spans=some_spans(), drawn=st.integers(0, 40))
def test_drop_first(spans: list[Span], drawn: int) -> None:
    assert positions(drop_first(spans, drawn)) == positions(spans)[drawn:]


@given(spans=some_spans(), data=st.data())
def test_merging_keeps_positions_and_leaves_no_neighbours(
    spans: list[Span], data: st.DataObject
) -> None:
    shuffled = data.draw(st.permutations(spans))
    found = merge_spans(shuffled)
    assert positions(found) == sorted(positions(spans))
    assert all(one[1] < other[0] for one, other in pairwise(found))


@given(
    spans=some_spans(),
    size=st.integers(1, 9),
    micro_batch=st.integers(1, 4),
    spare=st.integers(0, 2),
)
def test_a_lease_is_drawn_once_and_in_order(
    spans: list[Span], size: int, micro_batch: int, spare: int
) -> None:
    every = positions(spans)
    steps = -(-len(every) // size) + spare
    lease = WorkerLease(spans, size=size, micro_batch=micro_batch, steps=steps)
    seen: list[int] = []
    while not lease.is_over:
        assert lease.drawn == len(seen)
        pieces = list(lease.next_step())
        assert lease.has_samples == bool(pieces)
        assert all(0 < stop - start <= micro_batch for start, stop in pieces)
        step = positions(pieces)
        assert len(step) == min(size, len(every) - len(seen))
        for index in range(len(pieces)):
            ahead = positions(pieces[index + 1 :]) + every[len(seen) + len(step) :]
            assert positions(lease.after(index)) == ahead
        seen += step
        lease.done += 1
    assert seen == every and lease.drawn == len(every)
    assert lease.next_step() == () and not lease.has_samples


@given(
    free=st.integers(0, 200),
    steps=st.integers(1, 12),
    global_batch=st.integers(1, 24),
    micro_batch=st.integers(1, 6),
    workers=st.integers(1, 9),
)
def test_leases_split_steps_like_all_reduce(
    free: int, steps: int, global_batch: int, micro_batch: int, workers: int
) -> None:
    assigned = plan_leases(
        free, steps=steps, global_batch=global_batch, micro_batch=micro_batch, workers=workers
    )
    assert sum(assigned.counts) == min(free, steps * global_batch)
    assert assigned.steps == min(steps, -(-free // global_batch))
    full = [sum(map(len, share)) for share in shares(global_batch, micro_batch, workers)]
    assert list(assigned.sizes) == full and sum(full) == global_batch
    for count, size in zip(assigned.counts, assigned.sizes, strict=True):
        # Every worker's share fits into the planned steps.
        assert count <= size * assigned.steps


def test_a_short_last_step_leaves_some_ranks_without_samples() -> None:
    assigned = plan_leases(11, steps=4, global_batch=8, micro_batch=2, workers=4)
    assert assigned.steps == 2 and assigned.counts == (4, 3, 2, 2)
    lease = WorkerLease([(0, 2)], size=2, micro_batch=2, steps=assigned.steps)
    lease.done = 1
    assert not lease.has_samples and not lease.is_over


@pytest.mark.parametrize("lost", ["discard", "again"])
def test_lost_policy_applies_to_a_failed_workers_lease(lost: LostPolicy) -> None:
    pool = ReplicatedLeases(samples=12)
    pool.assign(["w0", "w1"], [4, 4], period="a")
    pool.commit({"w0": 4}, lost=lost)
    if lost == "again":
        assert (pool.allocator.used, pool.allocator.discarded, pool.count_free()) == (4, 0, 8)
    else:
        assert (pool.allocator.used, pool.allocator.discarded, pool.count_free()) == (4, 4, 4)
    pool.assign(["w0"], [pool.count_free()], period="b")
    assert positions(pool.allocator.leases["w0"]) == list(range(4 if lost == "again" else 8, 12))


def test_overassignment_is_rejected() -> None:
    pool = ReplicatedLeases(samples=4)
    with pytest.raises(AssertionError, match="not enough free"):
        pool.assign(["w0"], [5], period="a")
    pool.assign(["w0"], [4], period="a")
    with pytest.raises(AssertionError, match="committed first"):
        pool.assign(["w0"], [0], period="b")


def test_samples_that_a_checkpoints_weights_have_not_seen_are_not_counted_as_used() -> None:
    """The leader snapshot predates a sync point that committed more samples."""
    assigner = LeaseAssigner("again")
    pool = assigner.pool = ReplicatedLeases(samples=20)
    pool.assign(["w0", "w1"], [4, 4], period="a")
    assigner.record_leader({"w1": 2})
    assert assigner.leader_coverage() == SnapshotCoverage(drawn={"w1": 2})
    pool.commit({"w0": 4, "w1": 4})
    pool.assign(["w0", "w1"], [4, 4], period="b")
    assert assigner.leader_coverage() == SnapshotCoverage(drawn={}, missed=6)
    resumed = LeaseAssigner("again")
    resumed.load_state_dict(assigner.state_dict(assigner.leader_coverage()))
    alone = Membership(names=("w7",), ranks=(0,), token="t")
    assert resumed.commit(SyncPoint(alone, {"w7": {"period": ""}}), ["w7"], together=False) == 6
    assert resumed.pool is not None
    assert (resumed.pool.allocator.used, resumed.pool.allocator.discarded) == (2, 6)
    assert clip_spans(resumed.pool.allocator.free, (0, 20)) == [(8, 20)]


def sync_point(**notes):
    return SyncPoint(Membership(names=tuple(notes), ranks=(0,), token="t"), notes)


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize(("awaits_round", "discarded"), [(True, 3), (False, 0)])
def test_updates_lost_before_their_round_count_as_discarded(awaits_round, discarded, is_resumed):
    assigner = LeaseAssigner("again")
    assigner.pool = ReplicatedLeases(samples=7)
    assigner.pool.assign(["w0", "w1"], [4, 3], period="a")
    common = {"period": "a", "since": 1}
    epoch_end = sync_point(w0=common | {"drawn": 4}, w1=common | {"drawn": 3})
    assigner.commit(epoch_end, ["w0", "w1"], together=False, awaits_round=awaits_round)
    assigner.pool.assign(["w0", "w1"], [4, 3], period="b")
    without_w1 = sync_point(w0={"period": "b", "drawn": 4})
    if is_resumed:
        state = assigner.state_dict(SnapshotCoverage(drawn={"w0": 4}))
        assigner = LeaseAssigner("again")
        assigner.load_state_dict(json.loads(json.dumps(state)))
        without_w1 = sync_point(w2={"period": ""})
    assigner.commit(without_w1, list(without_w1.notes), together=False)
    allocator = assigner.pool.allocator
    assert (allocator.used, allocator.discarded) == (11 - discarded, discarded)
    assert assigner.pool.count_free() == 3


def test_samples_that_a_joiner_copied_from_a_lost_worker_are_not_leased_again():
    assigner = LeaseAssigner("again")
    assigner.pool = ReplicatedLeases(samples=8)
    assigner.pool.assign(["w0", "w1"], [4, 4], period="a")
    retry = sync_point(w1={"period": "a", "drawn": 4}, w2={"period": "", "merged": {"w0": 3}})
    assigner.commit(retry, ["w1", "w2"], together=False)
    assert clip_spans(assigner.pool.allocator.free, (0, 8)) == [(3, 4)]
