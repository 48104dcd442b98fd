"""With shards="fixed", each worker keeps its shard through membership changes."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.data.allocator import LostPolicy, take_first
from shoal.data.leases import ReplicatedLeases
from shoal.data.shards import ShardedOrder
from shoal.distributed.base import Membership, SyncPoint
from shoal.errors import UsageError
from shoal.fleet.batch_policy import batch_policy
from shoal.fleet.rounds.leases import LeaseAssigner
from shoal.fleet.step.plan import Batching
from shoal.simulation.leases import ShardedSampler

SEED = 7


class Fleet:
    """One worker's view of the lease assignment."""

    def __init__(self, samples: int, local_batch: int, lost: LostPolicy = "again") -> None:
        self.assigner = LeaseAssigner(lost, has_shards=True)
        self.assigner.pool = ReplicatedLeases(samples=samples)
        self.cut = Batching(
            policy=batch_policy("proportional"),
            samples=samples,
            local_batch=local_batch,
            micro_batch=local_batch,
        )
        self.used: dict[str, list[int]] = {}
        self.sync_count = 0

    @property
    def pool(self) -> ReplicatedLeases:
        assert self.assigner.pool is not None
        return self.assigner.pool

    def meet(self, names: list[str], drawn: dict[str, int], steps: int = 2) -> None:
        """Commit the drawn counts and assign the next leases."""
        pool = self.pool
        for name, count in drawn.items():
            for start, stop in take_first(pool.allocator.leases[name], count):
                self.used.setdefault(name, []).extend(range(start, stop))
        notes = {
            name: {"period": pool.period if name in drawn else "-", "drawn": drawn.get(name, 0)}
            for name in names
        }
        sync_point = SyncPoint(Membership(names=tuple(names), ranks=(0,), token="t"), notes)
        known = [name for name in names if name in drawn]
        self.assigner.commit(sync_point, known, together=False)
        self.sync_count += 1
        global_batch = self.cut.policy.global_batch(self.cut.local_batch, len(names))
        self.assigner.assign(
            self.cut,
            sync_point,
            global_batch=global_batch,
            steps=steps,
            period=str(self.sync_count),
        )
        # Round-trip the state, as healing and checkpoints do.
        kept = json.loads(json.dumps(self.assigner.state_dict(self.assigner.seen)))
        self.assigner.load_state_dict(kept)

    def held(self, name: str) -> int:
        """Return the size of a worker's lease."""
        return sum(stop - start for start, stop in self.pool.allocator.leases[name])

    def samples(self, name: str) -> list[int]:
        """Return the samples that a worker has trained, in order."""
        n = self.pool.samples
        found: list[int] = []
        for position in self.used.get(name, []):
            epoch, offset = divmod(position, n)
            order = ShardedOrder(n=n, seed=SEED, epoch=epoch, parts=self.assigner.shard_count)
            found += order.take(offset, offset + 1).tolist()
        return found


def test_shards_match_the_simulator() -> None:
    fleet, names = Fleet(36, local_batch=4), ["w0", "w1", "w2"]
    fleet.meet(names, {})
    while fleet.pool.cursor < 3 * 36:
        fleet.meet(names, {name: fleet.held(name) for name in names})
    virtual = ShardedSampler(samples=36, seed=SEED, workers=3)
    for number, name in enumerate(names):
        assert fleet.samples(name) == virtual.sample(number, 36).tolist()
        assert Counter(fleet.samples(name)) == dict.fromkeys(range(number, 36, 3), 3)


@given(
    samples=st.integers(4, 40),
    local_batch=st.integers(1, 5),
    lost=st.sampled_from(["again", "discard"]),
    turns=st.lists(
        st.tuples(
            st.lists(st.integers(0, 5), min_size=1, max_size=4, unique=True),
            st.lists(st.floats(0, 1), min_size=6, max_size=6),
        ),
        min_size=1,
        max_size=12,
    ),
)
def test_shards_stay_disjoint_and_accounted_under_membership_changes(
    samples, local_batch, lost, turns
) -> None:
    fleet = Fleet(samples, local_batch, lost)
    for present, parts in turns:
        names = [f"w{number}" for number in sorted(present)]
        before = fleet.pool.allocator.leases
        drawn = {
            name: int(part * fleet.held(name))
            for name, part in zip(names, parts, strict=False)
            if name in before
        }
        fleet.meet(names, drawn)
        pool = fleet.pool
        trained = [position for rows in fleet.used.values() for position in rows]
        assert len(trained) == len(set(trained)) == pool.allocator.used
        assigned = sum(fleet.held(name) for name in names)
        assert assigned > 0, "as long as there are workers the run continues"
        assert pool.cursor + assigned + pool.count_free() == pool.epoch_span[1]
        assert fleet.assigner.parts is not None
        parts_held = fleet.assigner.parts.held
        for name, spans in pool.allocator.leases.items():
            part = parts_held[name]
            for start, stop in spans:
                order = ShardedOrder(
                    n=samples, seed=SEED, epoch=pool.epoch, parts=fleet.assigner.shard_count
                )
                rows = order.take(start % samples, start % samples + stop - start)
                assert (rows % fleet.assigner.shard_count == part).all()


def test_abandoned_shard_goes_to_a_joiner_or_is_discarded() -> None:
    fleet = Fleet(24, local_batch=4)
    fleet.meet(["w0", "w1", "w2"], {})
    fleet.meet(["w0", "w1"], {"w0": 8, "w1": 8})
    # Shard 2 has no owner, so the epoch ends after 8 samples from each of the others.
    assert (fleet.pool.allocator.used, fleet.pool.allocator.discarded, fleet.pool.epoch) == (
        16,
        8,
        1,
    )
    fleet.meet(["w0", "w1", "w7"], {"w0": 4, "w1": 4})
    assert fleet.assigner.parts is not None and fleet.assigner.parts.held["w7"] == 2
    assert fleet.held("w7") == 8, "it begins where the part was left"


def test_shared_shard_is_trained_once() -> None:
    fleet = Fleet(24, local_batch=2)
    fleet.meet(["w0", "w1"], {})
    names, drawn = ["w0", "w1", "w2"], {"w0": 4, "w1": 4}
    while fleet.pool.epoch == 0:
        fleet.meet(names, drawn)
        drawn = {name: fleet.held(name) for name in names}
    assert sorted(fleet.samples("w0") + fleet.samples("w2")) == list(range(0, 24, 2))


def test_every_worker_gets_a_batch_even_if_the_global_batch_is_small() -> None:
    fleet = Fleet(24, local_batch=8)
    fleet.cut = replace(fleet.cut, policy=batch_policy("constant:8"))
    names = ["w0", "w1"]
    fleet.meet(names, {})
    for _ in range(3):
        fleet.meet(names, {name: fleet.held(name) for name in names})
    assert fleet.pool.epoch >= 1 and fleet.pool.allocator.discarded == 0
    assert {*fleet.samples("w0"), *fleet.samples("w1")} == set(range(24))


def test_more_workers_than_samples() -> None:
    fleet = Fleet(2, local_batch=1)
    with pytest.raises(UsageError, match=r"fixed shards of 2 samples for 3 workers.*fewer"):
        fleet.meet(["w0", "w1", "w2"], {})
