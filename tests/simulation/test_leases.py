import hypothesis
import hypothesis.strategies as st
import numpy as np
import pytest

from shoal.data import Order
from shoal.errors import UsageError
from shoal.papers.simulation.leases import ShardedSampler, SharedSampler

MOVES = st.lists(
    st.tuples(st.sampled_from(["draw", "commit", "drop"]), st.integers(0, 4), st.integers(0, 9)),
    max_size=60,
)


@hypothesis.given(moves=MOVES, lost=st.sampled_from(["discard", "lease again"]))
def test_drawn_equals_used_plus_discarded_plus_pending(moves, lost):
    leases = SharedSampler(samples=37, seed=1, block=4, lost=lost)
    for move, worker, count in moves:
        if move == "draw":
            assert len(leases.sample(worker, count)) == count
        elif move == "commit":
            leases.commit_round([worker])
        else:
            leases.drop(worker)
        assert leases.drawn == leases.used + leases.discarded + leases.pending
    for worker in range(5):
        leases.drop(worker)
    assert leases.drawn == leases.used + leases.discarded


def test_each_sample_is_drawn_once_per_epoch():
    leases = SharedSampler(samples=40, seed=3, block=5)
    seen = [leases.sample(worker, 5) for _ in range(2) for worker in (0, 1, 2, 3)]
    assert sorted(np.concatenate(seen).tolist()) == list(range(40))
    assert np.array_equal(seen[0], Order(n=40, seed=3, epoch=0).take(0, 5))


def test_undrawn_samples_of_a_failed_worker_are_reissued():
    leases = SharedSampler(samples=100, seed=0, block=8)
    leases.sample(0, 3)
    leases.drop(0)
    order = Order(n=100, seed=0, epoch=0)
    assert np.array_equal(leases.sample(1, 5), order.take(3, 8))
    assert (leases.drawn, leases.discarded) == (8, 3)


@pytest.mark.parametrize("policy", ["again", "lease again"])
def test_reissued_samples_are_not_counted_as_discarded(policy):
    leases = SharedSampler(samples=100, seed=0, block=4, lost=policy)
    lost = leases.sample(0, 4)
    leases.drop(0)
    assert np.array_equal(leases.sample(1, 4), lost)
    assert (leases.drawn, leases.discarded, leases.pending) == (4, 0, 4)


@hypothesis.given(moves=MOVES)
def test_no_sample_is_used_twice_or_skipped_when_lost_ones_are_drawn_again(moves):
    leases = SharedSampler(samples=1000, seed=1, block=4, lost="again")
    held, used = {worker: [] for worker in range(5)}, []
    for move, worker, count in moves:
        if move == "draw":
            held[worker] += leases.sample(worker, count).tolist()
            continue
        if move == "commit":
            leases.commit_round([worker])
            used += held[worker]
        else:
            leases.drop(worker)
        held[worker] = []
    assert leases.used == len(used)
    for worker in held:
        leases.drop(worker)
    assert sorted(used + leases.sample(0, 1000 - len(used)).tolist()) == list(range(1000))


def test_fixed_shards_are_disjoint_and_each_is_shuffled_anew_every_pass():
    shards = ShardedSampler(samples=11, seed=5, workers=3)
    parts = [set(shards.sample(worker, 8).tolist()) for worker in range(3)]
    assert sorted(map(len, parts)) == [3, 4, 4]
    assert set.union(*parts) == set(range(11))
    passes = shards.sample(0, 4), shards.sample(0, 4)
    assert set(passes[0].tolist()) == set(passes[1].tolist()) == parts[0]
    shards.commit_round([0, 1])
    shards.drop(2)
    assert (shards.drawn, shards.used, shards.discarded, shards.pending) == (32, 24, 8, 0)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: SharedSampler(samples=0, seed=0, block=1), "got 0 and 1"),
        (lambda: SharedSampler(samples=1, seed=0, block=1, lost="keep"), "got 'keep'"),
        (lambda: ShardedSampler(samples=2, seed=0, workers=3), "of 2 samples for 3 workers"),
    ],
)
def test_out_of_range_error_names_the_value(make, message):
    with pytest.raises(UsageError, match=message):
        make()
