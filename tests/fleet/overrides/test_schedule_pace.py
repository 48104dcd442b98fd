"""How far a run has come, where its schedule ends, and what follows if the two differ."""

import math
from fractions import Fraction
from types import SimpleNamespace

import pytest
import torch
from torch.optim import lr_scheduler

from shoal.errors import UsageError
from shoal.fleet.optim.schedulers import SchedulerClock
from shoal.fleet.overrides.scheduler_length import (
    GrowthClock,
    ScheduleLengthCheck,
    StretchedClock,
    find_decay_steps,
    measure_progress,
)
from tests.fleet.fake_session import commit, make_session
from tests.fleet.overrides.test_scheduler_length import (
    as_transformers,
    cosine,
    linear,
    with_warm_up,
)


class Decay:
    def __init__(self, total_steps=None, last_epoch=0):
        self.total_steps = total_steps
        self.last_epoch = last_epoch

    def step(self):
        self.last_epoch += 1


@pytest.mark.parametrize(
    ("length", "share"),
    [
        ({}, None),
        ({"max_steps": 8, "max_samples": 600}, 1 / 4),
        ({"max_steps": 8, "max_samples": 120}, 1 / 2),
        ({"max_steps": 80, "max_epochs": 4}, 1 / 8),
        ({"max_samples": 50}, 1),
    ],
)
def test_the_nearest_limit_gives_the_progress(length, share):
    session = make_session(**length)
    commit(session, 30, steps=2)
    assert measure_progress(session, 30) == share


@pytest.mark.parametrize(
    ("data", "drop_last", "epochs"),
    [
        ({}, False, "3/2"),
        ({}, True, "5/3"),
        ({"limit_steps": 9}, False, "3/2"),
        ({"limit_steps": 1}, False, "2"),
        ({"limit_steps": 8, "length": None}, False, "5/4"),
        ({"length": None}, False, None),
    ],
)
def test_an_epoch_counts_the_steps_that_a_plain_loop_takes(data, drop_last, epochs):
    session = make_session(max_epochs=4)
    vars(session.epochs.source).update(data)
    session.epochs.source.reader.settings.drop_last = drop_last
    session.progress.skipped = 10
    session.executor.progress = SimpleNamespace(cursor=150)  # with local steps
    assert measure_progress(session, 30) == (epochs and Fraction(epochs) / 4)


@pytest.mark.parametrize(
    ("make", "end"),
    [
        *((make, 20) for make in (cosine, with_warm_up, as_transformers, linear)),
        (lr_scheduler.PolynomialLR, 20),
        (lambda o, n: lr_scheduler.OneCycleLR(o, 1, n), 20),
        (lambda o, n: lr_scheduler.ChainedScheduler([linear(o, 5), cosine(o, n)]), 20),
        (lambda o, n: lr_scheduler.LinearLR(o, total_iters=n), None),
        (lambda o, n: lr_scheduler.ConstantLR(o, total_iters=n), None),
        (
            lambda o, n: lr_scheduler.SequentialLR(
                o, [cosine(o, n), lr_scheduler.StepLR(o, 1)], [n]
            ),
            None,
        ),
    ],
)
def test_only_a_decay_has_an_end(make, end):
    assert find_decay_steps(make(torch.optim.SGD([torch.zeros(1)]), 20)) == end


def test_a_stretched_schedule_needs_the_runs_length_once_it_has_a_batch():
    clock = StretchedClock([Decay()], 20, make_session(), 2)
    clock.seek(0, 0)
    with pytest.raises(UsageError, match="needs the length of the run"):
        clock.seek(0, 0, 10)


@pytest.mark.parametrize("source", ["script", "skip", "run without scheduler_steps"])
def test_a_stretched_schedule_does_not_repeat_loaded_steps(source):
    session, decay = make_session(max_steps=10), Decay(last_epoch=6 * (source == "skip"))
    clock = StretchedClock([decay], 20, session, 2)
    decay.last_epoch = 6
    if source == "script":
        clock.seek(0, 0, 10)
    commit(session, steps=3)
    if source == "skip":
        clock.skip(30)
    elif source != "script":
        clock.load_state_dict({"batch": 5, "samples": 30, "epoch": 0})
    clock.seek(30, 0, 10)
    commit(session)
    clock.seek(40, 0)
    assert decay.last_epoch == 8


@pytest.mark.parametrize(
    ("reference", "max_steps", "pace"), [(0, None, 0.25), (5, None, 2), (0, 6, 0.5)]
)
def test_a_growing_batch_sets_the_pace_by_its_samples(reference, max_steps, pace):
    policy = SimpleNamespace(samples=40, count_samples=lambda steps: 20 * steps)
    session = make_session(growth=SimpleNamespace(policy=policy, max_steps=max_steps))
    clock = GrowthClock([decay := Decay()], reference, session)
    assert clock.count_per_step(decay, 10) == pace
    assert clock.count_per_step(Decay(), 10) is None


def watch(planned, **length):
    session, decay = make_session(**length), Decay(planned)
    session.executor.rates.finder.list_all = lambda: [object(), Decay(), decay]
    return session, decay, ScheduleLengthCheck(session)


def train(session, decay, check, batches, **options):
    for batch in batches:
        check(commit(session, batch, **options))
        decay.step()


@pytest.mark.parametrize(
    ("planned", "length", "batches", "warning"),
    [
        (100, {"max_steps": 95}, [10] * 3, None),
        (100, {"max_steps": 105}, [10] * 3, None),
        (100, {"max_steps": 94}, [10] * 3, "about 94, so the run ends before it does"),
        (100, {"max_steps": 106}, [10] * 3, "about 106, so it ends before the run does"),
        (110, {"max_epochs": 10}, [10] * 3, None),
        (111, {"max_epochs": 10}, [10] * 3, "scheduler_steps=111"),
        (100, {"max_epochs": 10}, [10, 10, 5, 10, 10], None),
        (100, {"max_epochs": 10}, [10, 10, 5, 5, 20, 20], "batch of 5 it will get about 198"),
        (100, {"max_epochs": 10}, [100] * 3, None),  # It may be a schedule by epochs.
        (100, {}, [10] * 3, None),
    ],
)
def test_a_decay_that_misses_the_end_is_reported_once(planned, length, batches, warning, caplog):
    train(*watch(planned, **length), batches)
    assert [warning in message for message in caplog.messages] == [True] * bool(warning)


def test_a_short_step_does_not_show_the_pace(caplog):
    session, decay, check = watch(60, max_samples=600)
    for missing_samples in (0, 5):
        step = commit(session)
        step.plan.stop -= missing_samples
        session.progress.cursor -= missing_samples
        check(step)
        decay.step()
    assert caplog.messages == []


@pytest.mark.parametrize(("has_clock", "final"), [(False, 20), (True, 120)])
def test_the_pace_includes_accumulated_and_deferred_steps(has_clock, final, caplog):
    session, decay, check = watch(60, max_steps=60)
    clock = session.executor.rates.clock = SchedulerClock([decay] * has_clock, 5)
    check.advice = "Plan it again."
    check._list_lines = lambda: ["train.py:7"]
    for _ in range(3):
        check(commit(session, is_accumulated=True))
        step = commit(session, steps=2)
        clock.advance(session.progress.cursor)
        check(step)
        if not has_clock:
            decay.step()
    assert f"about {final}," in caplog.text
    assert "len(loader) at train.py:7. Plan it again." in caplog.text


@pytest.mark.parametrize("skipped", [{0}, {1}, {1, 2}, {1, 3}])
@pytest.mark.parametrize(("planned", "warnings"), [(100, 0), (50, 1)])
def test_skipped_batches_do_not_show_the_pace(skipped, planned, warnings, caplog):
    session, decay, check = watch(planned, max_steps=100)
    for step in range(10):
        check(commit(session, is_accumulated=step in skipped))
        if step not in skipped:
            decay.step()
    assert len(caplog.messages) == warnings


@pytest.mark.parametrize("case", ["rank 1", "replaced", "unmeasurable", "not stepped"])
def test_only_rank_0_reports_and_only_a_pace_that_counts(case, caplog):
    session, decay, check = watch(100, max_steps=10)
    session.executor.rates.is_user_owned = case != "replaced"
    check.is_measurable = lambda scheduler: case != "unmeasurable"
    stepped = Decay() if case == "not stepped" else decay
    train(session, stepped, check, [10] * 3, rank=int(case == "rank 1"))
    assert not caplog.messages


def with_function(function):
    return lambda optimizer: lr_scheduler.LambdaLR(optimizer, function)


COSINE = with_function(lambda n: 1 + math.cos(math.pi * n / 100))
UNKNOWN_LENGTHS = {
    "cosine": (COSINE, True),
    "late decay": (with_function(lambda n: max(0, min(1, (100 - n) / 10))), True),
    "table": (with_function(lambda n: ([1.0] * 101)[n]), True),
    "milestones": (lambda o: lr_scheduler.MultiStepLR(o, [15]), True),
    "constant": (with_function(lambda n: 1), False),
    "warm-up": (with_function(lambda n: min(1, n / 20)), False),
    "torch's warm-up": (lambda o: lr_scheduler.LinearLR(o, total_iters=20), False),
}


def train_without_length(make, batches, **length):
    optimizer = torch.optim.SGD([torch.zeros(1)])
    session, scheduler = make_session(**length), make(optimizer)
    optimizer.step()
    session.executor.rates.finder.list_all = lambda: [scheduler]
    session.executor.rates.unscaled = scheduler.get_last_lr
    train(session, scheduler, ScheduleLengthCheck(session), batches)


@pytest.mark.parametrize("name", UNKNOWN_LENGTHS)
def test_a_schedule_without_a_length_is_reported_if_a_shrink_can_matter(name, caplog):
    make, matters = UNKNOWN_LENGTHS[name]
    train_without_length(make, [10] * 2 + [5] * 30, max_epochs=10)
    assert len(caplog.messages) == matters
    for words in ("at 5 it will get about 198,", "scheduler_steps=100 ", "split:10"):
        assert (words in caplog.text) == matters


@pytest.mark.parametrize(
    ("batch", "length", "warnings"),
    [(10, {"max_epochs": 10}, 0), (5, {"max_steps": 100}, 0), (20, {"max_samples": 1000}, 1)],
)
def test_it_is_reported_only_if_the_runs_steps_change(batch, length, warnings, caplog):
    train_without_length(COSINE, [10] * 2 + [batch] * 9, **length)
    assert len(caplog.messages) == warnings
