"""Schedules: known answers, bounds, warm-up with each, and lengths."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.errors import UsageError
from shoal.scaling import At, LearningRate, Unscaled, schedules
from shoal.scaling.schedules import Decay, Schedule

TOTAL = 6_400
MAKERS: dict[str, Callable[[int], Schedule]] = {
    "constant": lambda warmup: schedules.constant(warmup_samples=warmup),
    "linear_decay": lambda warmup: schedules.linear_decay(warmup_samples=warmup, floor=0.25),
    "cosine": lambda warmup: schedules.cosine(warmup_samples=warmup, floor=0.25),
    "polynomial": lambda warmup: schedules.polynomial(warmup_samples=warmup, floor=0.25, power=3),
    "step": lambda warmup: schedules.step([3_200, 4_800], factor=0.5, warmup_samples=warmup),
}


@pytest.mark.parametrize("workers", [1, 4])
def test_cosine_over_6400_samples(workers: int) -> None:
    """One and four workers have the same rate at sample 3,200 and end at the floor."""
    rate = LearningRate(rule=Unscaled(), schedule=schedules.cosine(floor=0.1).resolve(TOTAL))
    global_batch = 8 * workers

    def lr(samples: int) -> float:
        at = At(
            step=samples // global_batch,
            samples=samples,
            global_batch=global_batch,
            momentum=0.9,
            epoch_samples=TOTAL,
        )
        return rate.before_step(rate.rule.init(at), at).lr(0.2)

    assert lr(0) == 0.2
    assert lr(3_200) == pytest.approx(0.2 * 0.55, rel=1e-15)
    assert lr(TOTAL) == 0.2 * 0.1


@pytest.mark.parametrize("name", MAKERS)
def test_warmup_composes_with_each(name: str) -> None:
    warm, cold = MAKERS[name](1_600).resolve(TOTAL), MAKERS[name](0).resolve(TOTAL)
    assert [warm(samples) for samples in (0, 400, 800, 1_200)] == [0.0, 0.25, 0.5, 0.75]
    assert warm(1_600) == cold(0) == 1.0
    assert warm(TOTAL) == cold(TOTAL)


@pytest.mark.parametrize("name", MAKERS)
@settings(max_examples=60, deadline=None)
@given(
    warmup=st.integers(0, TOTAL // 2),
    samples=st.lists(st.floats(0, 2 * TOTAL), min_size=2, max_size=30),
)
def test_factors_lie_in_0_1_and_never_rise_after_the_warmup(
    name: str, warmup: int, samples: list[float]
) -> None:
    schedule = MAKERS[name](warmup).resolve(TOTAL)
    values = [schedule(position) for position in sorted(samples)]
    assert all(0.0 <= value <= 1.0 for value in values)
    late = [schedule(position) for position in sorted(samples) if position >= warmup]
    assert all(right <= left + 1e-15 for left, right in pairwise(late))


def test_known_values() -> None:
    assert [schedules.linear_decay(total_samples=100)(at) for at in (0, 25, 100)] == [1, 0.75, 0]
    assert schedules.polynomial(total_samples=100)(50) == 0.25
    assert schedules.polynomial(power=1, total_samples=100)(30) == schedules.linear_decay(
        total_samples=100
    )(30)
    assert schedules.cosine(total_samples=100, floor=0.2)(50) == pytest.approx(0.6, rel=1e-15)
    assert schedules.cosine(total_samples=100)(25) == pytest.approx(0.853553390593, rel=1e-12)
    stepped = schedules.step([30, 60], factor=0.1)
    assert [stepped(at) for at in (0, 29.9, 30, 59, 60)] == pytest.approx([1, 1, 0.1, 0.1, 0.01])
    assert [schedules.linear_warmup(4)(at) for at in (0, 1, 4, 9)] == [0.0, 0.25, 1.0, 1.0]


def test_by_name_matches_direct_construction() -> None:
    assert schedules.by_name("cosine", warmup_samples=5) == schedules.cosine(warmup_samples=5)
    assert schedules.by_name("step", milestones_samples=[3]) == schedules.step([3])
    assert set(schedules.MAKERS) == {*MAKERS, "linear_warmup"}


def test_length_is_that_of_the_run_unless_given() -> None:
    assert schedules.cosine().resolve(100) == schedules.cosine(total_samples=100)
    given = schedules.cosine(total_samples=50)
    assert given.resolve(100) == given
    assert given(80) == 0.0


def test_unresolved_schedule_raises() -> None:
    with pytest.raises(UsageError, match=r"schedules\.cosine .* resolve"):
        schedules.cosine()(10)


def test_custom_decay_shape() -> None:
    kept = Decay(owner="mine", shape=lambda fraction: float(fraction < 0.5), total_samples=10)
    assert [kept(at) for at in (0, 4, 5, 10)] == [1.0, 1.0, 0.0, 0.0]


@pytest.mark.parametrize(
    ("make", "named"),
    [
        (lambda: schedules.cosine(warmup_samples=-1), "expects warmup_samples"),
        (lambda: schedules.cosine(floor=1.5), "expects floor"),
        (lambda: schedules.cosine(floor=float("nan")), "expects floor"),
        (lambda: schedules.cosine(total_samples=0), "expects total_samples"),
        (lambda: schedules.cosine(warmup_samples=50_000).resolve(6_400), "expects warmup_samples"),
        (lambda: schedules.polynomial(power=0), "expects power"),
        (lambda: schedules.linear_warmup(0), "expects warmup_samples"),
        (lambda: schedules.step([]), "expects milestones_samples"),
        (lambda: schedules.step([20, 10]), "expects milestones_samples"),
        (lambda: schedules.step([10, 10]), "expects milestones_samples"),
        (lambda: schedules.step([10, 10], warmup_samples=10), "expects milestones_samples"),
        (lambda: schedules.by_name("cosin"), "Unknown schedule 'cosin'"),
        (lambda: schedules.by_name("cosine", power=2), "'power'"),
        (lambda: schedules.by_name("step", factor=0.1), "milestones_samples"),
        (lambda: schedules.step([10], warmup_samples=11), "expects milestones_samples"),
        (lambda: schedules.step([10], factor=2), "expects factor"),
    ],
)
def test_invalid_settings_are_named_in_the_error(make: Callable[[], object], named: str) -> None:
    with pytest.raises(UsageError) as caught:
        make()
    assert named in str(caught.value)
