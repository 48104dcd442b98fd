"""Coverage behaves as a set, and the ledger accounts for every position once."""

import json
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.data.coverage import Coverage
from shoal.data.ledger import SampleLedger

POSITIONS = st.sets(st.integers(0, 30))


def cover(positions):
    return Coverage.of((position, position + 1) for position in positions)


def listed(coverage):
    return [position for start, stop in coverage.spans for position in range(start, stop)]


@given(POSITIONS, POSITIONS, st.integers(0, 35), st.integers(0, 35))
def test_coverage_is_a_set(one, other, first, last):
    assert cover(one) | cover(other) == cover(one | other)
    assert cover(one) - cover(other) == cover(one - other)
    assert listed(cover(one).slice(first, last)) == sorted(one)[first:last]
    assert cover(one).within((first, last)) == cover(one & set(range(first, last)))
    assert (cover(one).size, cover(one).prefix) == (len(one), min(set(range(32)) - one))
    assert Coverage.decode(cover(one).encode()) == cover(one)


def test_equal_positions_have_equal_spans():
    parts = Coverage.of([(2, 4), (6, 6)]), Coverage.of([(0, 2)])
    assert Coverage.union(parts).spans == ((0, 4),)


def test_spans_are_cut_where_epochs_end():
    coverage = Coverage.of([(3, 10), (12, 16)])
    assert coverage.split_epochs(4) == [(3, 4), (4, 8), (8, 10), (12, 16)]


@pytest.mark.parametrize("text", ["3", "2-2", "4-2", "1-2-3", "a-b", "1-2,", "-1-2"])
def test_malformed_text_is_rejected(text):
    with pytest.raises(ValueError, match=r"expected ranges|invalid literal"):
        Coverage.decode(text)


@given(st.integers(1, 12), st.lists(st.tuples(POSITIONS, POSITIONS, st.booleans()), max_size=10))
def test_each_position_is_used_written_off_or_free(samples, turns):
    """In each turn some free positions are trained, and the updates of others are lost."""
    ledger, held, given_up = SampleLedger(samples), set(), set()
    for trained, lost, skips in turns:
        epoch = ledger.epoch
        free = listed(ledger.free)
        held = (held - lost) | {free[index] for index in trained if index < len(free)}
        ledger.reconcile(cover(held))
        given_up |= set(range(epoch * samples)) - held
        if skips:
            given_up |= set(listed(ledger.free))
            ledger.skip_rest()
        ledger = SampleLedger.from_state(json.loads(json.dumps(ledger.state_dict())))
        assert ledger.epoch >= epoch
        assert (ledger.used, ledger.discarded + ledger.skipped) == (len(held), len(given_up))
        assert set(listed(ledger.free)) == set(range(*ledger.epoch_span)) - held - given_up


def test_a_sample_lost_after_its_epoch_is_offered_until_it_is_trained_or_abandoned():
    ledger = SampleLedger(samples=4)
    ledger.reconcile(cover(range(4)))
    ledger.reconcile(cover([3]), rereads=True)
    assert (listed(ledger.late), ledger.used, ledger.discarded) == ([0, 1, 2], 1, 3)
    ledger.reconcile(cover([0, 3]), abandoned=cover([1]), rereads=True)
    assert (listed(ledger.late), ledger.used, ledger.discarded) == ([2], 2, 2)
    ledger.reconcile(cover([0, 3]))  # The epoch can no longer be read.
    assert (listed(ledger.late), ledger.epoch) == ([], 1)


def test_the_launcher_can_import_coverage_without_torch():
    program = "import sys, shoal.data.coverage; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)
