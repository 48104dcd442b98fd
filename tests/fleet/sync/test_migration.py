"""The sync rule's part of earlier releases' states. tests/release resumes the runs that they stored."""

import copy

import pytest

from shoal.data.ledger import SampleLedger
from shoal.migrate.rounds import convert_leases, migrate_rounds
from tests.printed import list_warnings


def convert(values, *, samples=8, epoch=0):
    ledger = convert_leases(values, samples=samples, epoch=epoch)
    return ledger and SampleLedger.from_state(ledger)


def make_state(part, values, *, rule="local_sgd", cursor=0, samples=8, **driver):
    driver |= {"rule": rule, "settings": {}, "server": {"value": None, "visits": 3}}
    progress = {"cursor": cursor, "samples": samples}
    return {"extra": {part: {"rounds": driver, **values}}, "progress": progress}


def test_leases_before_the_first_step_give_an_empty_ledger():
    pool = {"samples": 8, "mark": 0, "returned": [], "discarded": 0, "leases": {}}
    assert convert({"pool": pool, "drawn": {}}) == convert({"mark": {}}) == SampleLedger(samples=8)
    assert convert({"mark": {}}, samples=None) is None


def test_skipped_and_missed_samples_are_not_used():
    pool = {"samples": 8, "mark": 8, "returned": [], "discarded": 0, "leases": {}, "skipped": 2}
    ledger = convert({"pool": pool, "drawn": {}, "missed": 1}, epoch=1)
    assert (ledger.used, ledger.discarded, ledger.skipped) == (5, 1, 2)


def test_open_leases_keep_their_counts():
    pool = {"samples": 20, "mark": 16, "returned": [[2, 4]], "used": 5, "discarded": 1}
    pool["leases"] = {"w0": [[8, 12]], "w1": [[12, 16]]}
    state = {"pool": pool, "drawn": {"w0": 3}, "missed": 0, "unshared": {"w0": 1, "w1": 2}}
    ledger = convert(state, samples=20)
    assert ledger.free.spans == ((2, 4), (11, 20))
    assert (ledger.used, ledger.discarded) == (6, 3)


def test_background_leases_count_within_each_epoch_and_may_be_older_than_the_weights():
    assert convert({"mark": {"epochs": [[2, 8, 3, []]]}}, epoch=2).free.spans == ((19, 24),)
    state = {"mark": {"epochs": [[0, 8, 6, [[2, 3]]]], "used": 4, "discarded": 1}}
    assert convert(state).free.spans == ((2, 3), (6, 8))
    later = convert(state, epoch=1)
    assert (later.free.spans, later.used) == (((8, 16),), 7)


def test_the_groups_cursors_become_coverage():
    values = {"group": 1, "groups": 2, "samples": 9, "cursors": {0: 5, 1: 5}}
    state = migrate_rounds(make_state("shoal.groups", values, cursor=7, samples=5))
    group = state["extra"]["shoal.groups"]
    assert group["accounts"]["surviving"] == group["rounds"]["coverage"] == "0-4,4-9,9-10,13-15"
    assert group["rounds"]["server"]["version"] == 3
    assert migrate_rounds(copy.deepcopy(state)) == state


@pytest.mark.parametrize(
    ("rule", "driver", "warnings"),
    [("diloco", {}, 1), ("diloco", {"ends_on_mean": True}, 0), ("leader", {}, 0)],
)
def test_a_run_that_loses_its_last_outer_step_says_so(rule, driver, warnings, caplog):
    migrate_rounds(make_state("shoal.sync", {"ledger": None}, rule=rule, **driver))
    assert len(list_warnings(caplog)) == warnings
