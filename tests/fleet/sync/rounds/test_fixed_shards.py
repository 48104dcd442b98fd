"""With shards="fixed", each worker keeps its shard through membership changes."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import asdict, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.data.coverage import Coverage
from shoal.data.ledger import SampleLedger
from shoal.data.shards import ShardedOrder
from shoal.data.spans import LostPolicy
from shoal.errors import UsageError
from shoal.fleet.step.batch_policy import batch_policy
from shoal.fleet.step.plan import Batching
from shoal.fleet.sync.rounds.leases import ShardAssignment
from shoal.papers.simulation.leases import ShardedSampler

SEED = 7


class Fleet:
    """One worker's view of the shards."""

    def __init__(self, samples: int, local_batch: int, lost: LostPolicy = "again") -> None:
        self.shards, self.ledger, self.lost = ShardAssignment(), SampleLedger(samples), lost
        self.cut = Batching(
            policy=batch_policy("proportional"),
            samples=samples,
            local_batch=local_batch,
            micro_batch=local_batch,
        )
        self.used: dict[str, list[int]] = {}
        self.leases: dict[str, Coverage] = {}

    def run_sync_point(self, names: list[str], drawn: dict[str, int], steps: int = 2) -> None:
        """Commit the drawn counts and assign the next leases."""
        for name, count in drawn.items():
            for start, stop in self.leases[name].slice(0, count).spans:
                self.used.setdefault(name, []).extend(range(start, stop))
        held = Coverage.of((at, at + 1) for used in self.used.values() for at in used)
        lost = [lease for name, lease in self.leases.items() if name not in drawn]
        self.ledger.reconcile(held, Coverage.union(lost if self.lost == "discard" else []))
        self.shards.assign(names)
        self.shards.end_epoch_if_finished(self.ledger)
        split = self.shards.split(names, self.ledger, self.cut, steps=steps)
        self.leases = dict(zip(names, map(Coverage.of, split.spans), strict=True))
        # Round-trip the state, as healing and checkpoints do.
        self.shards = ShardAssignment(**json.loads(json.dumps(asdict(self.shards))))

    def held(self, name: str) -> int:
        """Return the size of a worker's lease."""
        return self.leases[name].size

    def samples(self, name: str) -> list[int]:
        """Return the samples that a worker has trained, in order."""
        n = self.ledger.samples
        found: list[int] = []
        for position in self.used.get(name, []):
            epoch, offset = divmod(position, n)
            order = ShardedOrder(n=n, seed=SEED, epoch=epoch, parts=self.shards.count)
            found += order.take(offset, offset + 1).tolist()
        return found


def test_shards_match_the_simulator() -> None:
    fleet, names = Fleet(36, local_batch=4), ["w0", "w1", "w2"]
    fleet.run_sync_point(names, {})
    while fleet.ledger.cursor < 3 * 36:
        fleet.run_sync_point(names, {name: fleet.held(name) for name in names})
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
        before = fleet.leases
        drawn = {
            name: int(part * fleet.held(name))
            for name, part in zip(names, parts, strict=False)
            if name in before
        }
        fleet.run_sync_point(names, drawn)
        ledger = fleet.ledger
        trained = [position for rows in fleet.used.values() for position in rows]
        assert len(trained) == len(set(trained)) == ledger.used
        assigned = sum(fleet.held(name) for name in names)
        assert assigned > 0, "as long as there are workers the run continues"
        assert ledger.cursor + ledger.free.size == ledger.epoch_span[1]
        parts_held = fleet.shards.held
        for name, lease in fleet.leases.items():
            part = parts_held[name]
            for start, stop in lease.spans:
                order = ShardedOrder(
                    n=samples, seed=SEED, epoch=ledger.epoch, parts=fleet.shards.count
                )
                rows = order.take(start % samples, start % samples + stop - start)
                assert (rows % fleet.shards.count == part).all()


def test_abandoned_shard_goes_to_a_joiner_or_is_discarded() -> None:
    fleet = Fleet(24, local_batch=4)
    fleet.run_sync_point(["w0", "w1", "w2"], {})
    fleet.run_sync_point(["w0", "w1"], {"w0": 8, "w1": 8})
    # Shard 2 has no owner, so the epoch ends after 8 samples from each of the others.
    assert (fleet.ledger.used, fleet.ledger.discarded, fleet.ledger.epoch) == (
        16,
        8,
        1,
    )
    fleet.run_sync_point(["w0", "w1", "w7"], {"w0": 4, "w1": 4})
    assert fleet.shards.held["w7"] == 2
    assert fleet.held("w7") == 8, "it begins where the part was left"


def test_shared_shard_is_trained_once() -> None:
    fleet = Fleet(24, local_batch=2)
    fleet.run_sync_point(["w0", "w1"], {})
    names, drawn = ["w0", "w1", "w2"], {"w0": 4, "w1": 4}
    while fleet.ledger.epoch == 0:
        fleet.run_sync_point(names, drawn)
        drawn = {name: fleet.held(name) for name in names}
    assert sorted(fleet.samples("w0") + fleet.samples("w2")) == list(range(0, 24, 2))


def test_every_worker_gets_a_batch_even_if_the_global_batch_is_small() -> None:
    fleet = Fleet(24, local_batch=8)
    fleet.cut = replace(fleet.cut, policy=batch_policy("constant:8"))
    names = ["w0", "w1"]
    fleet.run_sync_point(names, {})
    for _ in range(3):
        fleet.run_sync_point(names, {name: fleet.held(name) for name in names})
    assert fleet.ledger.epoch >= 1 and fleet.ledger.discarded == 0
    assert {*fleet.samples("w0"), *fleet.samples("w1")} == set(range(24))


def test_more_workers_than_samples() -> None:
    fleet = Fleet(2, local_batch=1)
    with pytest.raises(UsageError, match=r"fixed shards of 2 samples for 3 workers.*fewer"):
        fleet.run_sync_point(["w0", "w1", "w2"], {})
