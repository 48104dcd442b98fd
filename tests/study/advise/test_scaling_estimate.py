"""The method of ``shoal advise TRAIN.PY``, on a known loss surface of another form than its model."""

import math
from dataclasses import replace
from functools import cache, partial

import pytest

import shoal
from shoal.errors import ResumableStop, UsageError
from shoal.study.advise import growing_batch
from shoal.study.advise.loss_surface import Observation
from shoal.study.advise.script_advice import write_answer
from shoal.study.advise.script_options import AdviceSettings, OptionTable
from shoal.study.advise.short_runs import (
    RunSettings,
    SampleBudget,
    estimate_scaling,
    plan_trainings,
)
from shoal.study.advise.step_time import StepTime
from shoal.study.advise.steps import InconclusiveStudyError

BATCH, STEPS = 16, 4096


def model_loss(batch, steps, rate=None, *, best_rate=1.0, critical=64):
    """B_crit grows as the root of the useful samples. Without a rate, the run is tuned."""
    useful = batch * steps
    for _ in range(30):
        useful = batch * steps / (1 + batch / (critical * math.sqrt(useful / (BATCH * STEPS))))
    best = best_rate * math.sqrt(useful / steps / BATCH) * (STEPS / steps) ** 0.25
    miss = math.log2((rate or best) / best)
    return math.nan if miss > 2.5 else 1 + 20 / useful ** (1 / 3) * (1 + 0.06 * miss**2)


def measure(loss, *, limit=13, own_steps=STEPS, epoch_samples=None, stored=(), **options):
    """Return the table without communication, and the trainings that it cost."""
    settings = AdviceSettings(**options)
    budget = SampleBudget(BATCH * own_steps, limit * BATCH * own_steps)
    max_batch = settings.find_fleet_batch(BATCH, BATCH)

    def train(batch, steps, rate):
        budget.spent_samples += batch * steps
        return loss(batch, steps, rate)

    def tabulate(estimate):
        return OptionTable(
            estimate=estimate,
            settings=settings,
            step_time=StepTime(compute_seconds=1.0),
            local_batch=BATCH,
            max_batch=max_batch,
        )

    own = Observation(BATCH, own_steps, 1.0, loss(BATCH, own_steps, 1.0))
    estimate = estimate_scaling(
        train,
        own,
        budget,
        max_batch=max_batch,
        largest_wins=lambda e: tabulate(e).largest_wins(),
        epoch_samples=epoch_samples,
        stored=stored,
    )
    return tabulate(estimate), budget.spent_samples / budget.own_samples


@cache
def measure_large():
    return measure(partial(model_loss, critical=4096))


@cache
def measure_default():
    return measure(model_loss)


@pytest.mark.parametrize(("best_rate", "critical"), [(0.3, 64), (1, 32), (4, 512), (1, 4096)])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_steps_are_within_a_quarter_and_commands_reach_the_loss(best_rate, critical):
    loss = partial(model_loss, best_rate=best_rate, critical=critical)
    table, _ = measure(loss)
    goal = loss(BATCH, STEPS, 1.0)
    for option in table.list_options():
        batch, steps = option.global_batch, option.steps.value
        assert loss(batch, 1.25 * steps) < goal < loss(batch, steps / 1.25)
        assert loss(batch, option.max_steps, option.lr_factor) <= goal
    assert table.largest_wins() == (table.choose().workers == 64) == (critical == 4096)


@pytest.mark.parametrize("best_rate", [0.2, 1.0, 4.0])
@pytest.mark.parametrize("critical", [32, 128, 1024])
@pytest.mark.fast_cases(2)
@pytest.mark.ci_cases()
def test_steps_are_predicted_if_the_best_rate_does_not_follow_the_batch(best_rate, critical):
    def loss(batch, steps, rate=None):
        useful = batch * steps
        for _ in range(30):
            useful = batch * steps / (1 + batch / (critical * math.sqrt(useful / 16384)))
        miss = math.log2(rate / best_rate * (steps / 1024) ** 0.25) if rate else 0
        return math.nan if miss > 2.5 else 1 + 20 / useful ** (1 / 3) * (1 + 0.03 * miss**2)

    estimate = measure(loss, own_steps=1024, max_workers=8)[0].estimate
    goal = loss(BATCH, 1024, 1.0)
    for batch in (32, 64, 128):
        tuned = next(n for n in range(8, 2000) if loss(batch, n) <= goal)
        assert estimate.predict_steps(batch) == pytest.approx(tuned, rel=0.25)
        assert estimate.predict_rate(batch, 8) <= max(run.rate for run in estimate.runs)


def test_a_batch_near_the_size_of_the_data_counts_at_its_mean():
    def loss(batch, steps, rate=None):
        return model_loss(136 / math.ceil(136 / batch), steps, rate, critical=4096)

    table, _ = measure(loss, max_workers=8, epoch_samples=136)
    last = table.list_options()[-1]
    steps = last.steps.value
    assert last.global_batch == 128 and last.samples == 68 * steps
    assert loss(128, 1.25 * steps) < loss(BATCH, STEPS, 1.0) < loss(128, steps / 1.25)


def test_defaults_cover_eight_times_the_batch_at_a_bounded_cost():
    assert AdviceSettings().find_fleet_batch(8, 256) == 2048
    assert AdviceSettings(max_workers=64).find_fleet_batch(8, 256) == 512
    assert [plan_trainings(ratio) for ratio in (1, 8, 16, 64, 1024)] == [4, 4, 7, 13, 13]


def test_the_smallest_limit_gives_a_table_for_a_short_script_with_a_poor_rate():
    table, trainings = measure(partial(model_loss, best_rate=16), own_steps=64, limit=1.53)
    assert trainings <= 1.53 and table.estimate.measured_batch >= 4 * BATCH
    assert BATCH in table.estimate.limited_searches


@pytest.mark.parametrize(
    ("loss", "limit", "message"),
    [
        (model_loss, 0.1, "batch 16"),
        (model_loss, 0.38, "batch 64"),
        (lambda *run: 1.0, 0.8, "overfitting"),
    ],
)
def test_a_limit_that_allows_no_table_is_a_resumable_stop(loss, limit, message):
    with pytest.raises(ResumableStop, match=message):
        measure(loss, limit=limit)


def test_a_higher_limit_uses_every_stored_run_and_a_repetition_trains_none():
    def list_runs(limit, stored):
        table, _ = measure(model_loss, limit=limit, stored=stored)
        return [RunSettings(*run[:3]) for run in table.estimate.runs]

    first = list_runs(1.6, [])
    second = list_runs(5, first)
    assert set(first) < set(second)
    assert list_runs(5, list(dict.fromkeys(first + second))) == second


@pytest.mark.parametrize("options", [{"deadline_seconds": 1e6}, {"max_workers": 4}, {"limit": 2}])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_other_limits_fit_all_stored_runs_and_train_none(options):
    loss = partial(model_loss, critical=4096)
    first = measure_large()[0].estimate
    second = measure(loss, stored=[RunSettings(*run[:3]) for run in first.runs], **options)[
        0
    ].estimate
    assert sorted(second.runs) == sorted(first.runs) and second.largest_batch == 64 * BATCH
    assert second.predict_steps(512) == pytest.approx(first.predict_steps(512), rel=1e-3)


def test_time_cost_and_limits_are_those_of_the_commands_steps():
    table, _ = measure_default()

    def choose(**limits):
        return replace(table, settings=AdviceSettings(price=3600, **limits)).choose()

    for option in table.list_options()[2:-1]:
        steps, workers = option.max_steps, option.workers
        chosen = choose(deadline_seconds=steps, budget=workers * steps + 0.1)
        assert (chosen.seconds.value, chosen.cost) == pytest.approx((steps, workers * steps))
        assert choose(budget=workers * steps - 1).workers < workers
        assert choose(deadline_seconds=steps - 1).workers > workers


def test_answer_compares_with_the_script_as_it_is():
    table = replace(measure_large()[0], settings=AdviceSettings(price=3600))
    own, advised = write_answer(table)
    assert own == "Your script:  68.3m on 1 worker, for a cost of 4,096."
    assert advised.endswith(f"on 64 workers, for a cost of {64 * table.choose().max_steps:,}.")
    table = replace(table, settings=AdviceSettings(price=3600, budget=4100))
    assert write_answer(table)[1].startswith("No command beats it in time within the budget.")
    assert (table.choose().max_steps, table.choose().lr_factor) == (STEPS, 1)
    assert all("at a constant batch" in line for line in write_answer(table, replaces_growth=True))
    assert "17.1m on 4 workers" in write_answer(replace(table, own_workers=4))[0]


def test_a_batch_that_always_diverges_is_named_at_the_edge():
    def loss(batch, steps, rate):
        return model_loss(batch, steps, rate, critical=4096) if batch <= 128 else math.nan

    table, _ = measure(loss)
    assert table.largest_wins() and "All runs at 256 diverged" in table.explain_edge()


@pytest.mark.parametrize(
    ("batch", "rate", "loss", "is_near"),
    [
        (64, 20, 1e8, True),
        (16, 20, math.inf, True),
        (64, 20, 3, False),
        (64, 40, 1e8, False),
        (128, 20, 1e8, False),
    ],
)
def test_a_divergence_near_the_advised_rate_is_found(batch, rate, loss, is_near):
    run = Observation(batch, 100, rate, loss)
    estimate = replace(measure_default()[0].estimate, runs=(run,))
    assert estimate.find_near_divergence(64, 10, first_loss=2.3) == (run if is_near else None)


def test_an_answer_inside_the_first_table_costs_little():
    table, trainings = measure_default()
    assert [option.workers for option in table.list_options()] == [1, 2, 4, 8]
    assert trainings <= 2.5 and not table.largest_wins()


@pytest.mark.parametrize(
    ("limit", "max_workers", "workers", "remedy"),
    [(2, 64, 8, "--max-trainings"), (13, 12, 12, "--max-workers"), (13, 1, 1, "--max-workers")],
)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_limits_are_kept_and_named_at_the_edge(limit, max_workers, workers, remedy):
    loss = partial(model_loss, critical=4096)
    table, trainings = measure(loss, limit=limit, max_workers=max_workers)
    assert trainings <= limit and table.choose().workers == workers
    assert table.largest_wins() and remedy in table.explain_edge()


def test_a_deadline_extends_the_table():
    table, _ = measure(partial(model_loss, critical=4096), deadline_seconds=330)
    assert table.choose().workers == 32
    with pytest.raises(UsageError, match=r"deadline.*Raise --max-workers"):
        replace(table, settings=AdviceSettings(deadline_seconds=1)).choose()


def test_rate_search_at_a_larger_batch_continues_while_its_edge_wins():
    def loss(batch, steps, rate):
        return model_loss(batch, steps, rate / (1 if batch == BATCH else 16))

    estimate = measure(loss, max_workers=4)[0].estimate
    large = [run for run in estimate.runs if run.global_batch == 4 * BATCH]
    search = [run for run in large if run.steps == large[0].steps]
    assert 8 * search[0].rate <= min(search, key=lambda run: run.loss).rate < search[-1].rate
    assert not estimate.open_searches


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        (lambda batch, steps, rate: steps + abs(rate - 1), "overfit"),
        (lambda batch, steps, rate: 1.0, "overfit"),
        (lambda batch, steps, rate: 1 if steps == STEPS else math.nan, "batch 16 diverged"),
        (lambda batch, steps, rate: math.nan if batch > 16 else 1 / steps, "batch 64 diverged"),
    ],
)
def test_losses_that_cannot_be_compared_give_no_number(loss, message):
    with pytest.raises(InconclusiveStudyError, match=message):
        measure(loss)


@pytest.mark.parametrize(("gain", "spare_samples"), [(2, 1e9), (1, 1e9), (2, 0)])
def test_growing_batch_follows_its_run_and_its_command_has_a_margin(gain, spare_samples):
    rates = []

    def train(batch, steps, rate, growth):
        samples = shoal.Growing(batch, growth).count_samples(steps)
        assert samples <= spare_samples
        rates.append(rate)
        return model_loss(samples / steps, gain * steps)

    table, _ = measure_default()
    growing = growing_batch.offer(table, BATCH, train, spare_samples)
    assert growing.seconds.value == pytest.approx(growing.max_steps)
    samples = shoal.Growing(growing.global_batch, growing.batch_growth).count_samples(
        growing.max_steps
    )
    assert growing.worker_hours == pytest.approx(samples / BATCH / 3600)
    assert rates == ([] if growing.is_extrapolated else [growing.lr_factor])
    highest = max(rates or [run.rate for run in table.estimate.runs])
    assert growing.command_lr_factor < 0.9 * min(highest, growing.lr_factor)
    constant_steps = table.estimate.predict_steps(round(growing.samples / growing.steps.value))
    assert (growing.steps.value < 0.8 * constant_steps) == (gain == 2 and spare_samples > 0)


@pytest.mark.parametrize("local_batch", [BATCH // 4, 4 * BATCH])
def test_no_growing_batch_is_offered_on_other_workers_than_the_tables(local_batch):
    assert growing_batch.offer(measure_default()[0], local_batch, model_loss, 0) is None


def test_no_growing_batch_is_offered_if_it_diverges_or_lacks_workers():
    table, _ = measure_default()
    assert growing_batch.offer(table, BATCH, lambda *run: math.inf, 1e9) is None
    assert growing_batch.offer(table, BATCH, lambda *run: 10.0, 1e9) is None
    assert growing_batch.offer(replace(table, max_batch=3 * BATCH), BATCH, model_loss, 0) is None
