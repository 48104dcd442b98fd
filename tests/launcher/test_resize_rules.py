"""The rules of a resize in restart mode, at their boundaries."""

from types import SimpleNamespace

import pytest

from shoal.errors import UsageError
from shoal.launcher.membership.mode import Attempt
from shoal.launcher.resume_arguments import Checkpoint
from shoal.launcher.size_placeholders import BatchSplit, check_placeholders, fill_placeholders
from shoal.launcher.supervisor.checkpoint_wait import CheckpointWait, count_unsaved
from shoal.launcher.supervisor.resize_policy import Ending, choose_size, may_be_caused_by_size
from shoal.launcher.supervisor.resizes import TrainedSize, find_trained_size
from shoal.migrate.events import upgrade_events


def test_every_size_that_divides_the_batch_keeps_it():
    for batches in range(1, 40):
        split = BatchSplit(3 * batches, 3)
        sizes = split.list_sizes()
        assert sizes == [size for size in range(1, 40) if batches % size == 0]
        assert {size * split.count_accumulation(size) for size in sizes} == {batches}


def test_every_placeholder_is_filled():
    values = BatchSplit(6, 1).compute_values(2)
    assert fill_placeholders("{workers}x{accumulation}/{workers}{x}", values) == "2x3/2{x}"


@pytest.mark.parametrize(
    ("own", "added", "refusal"),
    [
        ("", "", "needs"),
        ("{workers}", "{accumulation}", "Only --resume-args"),
        ("{workers}", "", None),
        ("", "{workers}", None),
        ("{accumulation}", "{accumulation}", None),
    ],
)
def test_the_script_must_learn_its_size_at_every_start(own, added, refusal):
    if refusal:
        with pytest.raises(UsageError, match=refusal):
            check_placeholders([own], added)
    else:
        check_placeholders([own], added)


@pytest.mark.parametrize(
    ("available", "minimum", "allowed", "size"),
    [(3, 1, None, 3), (1, 2, None, 2), (3, 2, [1, 2, 4], 2), (3, 3, [1, 2, 4], None)],
)
def test_the_largest_allowed_size_is_chosen(available, minimum, allowed, size):
    assert choose_size(available, minimum, allowed) == size


@pytest.mark.parametrize(
    ("culprit", "before_step", "after_step"),
    [
        (None, True, False),
        (SimpleNamespace(code=0, host="", will_return=False), True, False),
        (SimpleNamespace(code=1, host="", will_return=False), True, True),
        (SimpleNamespace(code=-9, host="a", will_return=True), True, False),
        (SimpleNamespace(code=-9, host="a", will_return=False), False, False),
    ],
)
def test_which_failures_point_to_the_size(culprit, before_step, after_step):
    assert may_be_caused_by_size(Ending.FAILED_WITHOUT_STEP, culprit) == before_step
    assert may_be_caused_by_size(Ending.FAILED_AFTER_STEP, culprit) == after_step


def test_an_attempts_end_keeps_what_is_known_of_its_schedule():
    trained = {"kind": "trained_size", "workers": 2, "schedule_counts_workers": True}
    ended = {"kind": "attempt_end", "workers": 2, "steps": 5, "reason": "stop"}
    assert find_trained_size(upgrade_events([trained, ended])) == TrainedSize(2, True)


def step_at(*times):
    return Attempt(
        steps=len(times), step_times=list(enumerate(times, 1)), has_compiled_steps=not times
    )


@pytest.mark.parametrize(
    ("times", "without", "unsaved"), [((), None, None), ((99, 100), 2, 0), ((99, 101, 102), 3, 2)]
)
def test_unsaved_steps_are_those_after_the_checkpoint(times, without, unsaved):
    assert count_unsaved(step_at(*times), None) == without
    assert count_unsaved(step_at(*times), Checkpoint((), 100, "")) == unsaved


@pytest.mark.parametrize(
    ("times", "now", "is_file", "is_over"),
    [
        ((102,), 103, True, False),  # The file's clock may be two seconds behind.
        ((102.5,), 103, True, True),
        ((101, 102), 103, True, True),
        ((500,), 500, True, True),
        ((110, 111, 170), 170, True, True),
        ((110, 111, 171), 171, True, False),
        ((99,), 130, True, False),
        ((99,), 131, True, True),
        ((99,), 131, False, False),
        ((), 131, False, True),  # Compiled steps are not reported.
    ],
)
def test_a_wait_ends_at_a_complete_and_recent_checkpoint(times, now, is_file, is_over):
    checkpoint = Checkpoint((), 100, __file__ if is_file else ".")
    wait = CheckpointWait("*", SimpleNamespace(find_newest=lambda: checkpoint))
    assert wait.is_over(step_at(*times), now) == is_over
    assert wait.complete == (checkpoint if is_over else None)


def test_a_wait_searches_twice_a_second():
    found = iter([None, Checkpoint((), 0, ".")])
    wait = CheckpointWait("*", SimpleNamespace(find_newest=lambda: next(found)))
    assert [wait.is_over(step_at(5), now) for now in (10, 10.4, 10.5)] == [False, False, True]
