"""The method of ``shoal advise TRAIN.PY``, on a known loss surface of another form than its model."""

import math
from dataclasses import replace
from functools import cache, partial

import pytest

import shoal
from shoal.errors import UsageError
from shoal.study.advise import growing_batch
from shoal.study.advise.loss_surface import Observation
from shoal.study.advise.script_options import AdviceSettings, OptionTable
from shoal.study.advise.short_runs import SampleBudget, estimate_scaling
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


def measure(loss, *, limit=13, **options):
    """Return the table without communication, and the trainings that it cost."""
    settings = AdviceSettings(**options)
    budget = SampleBudget(BATCH * STEPS, limit * BATCH * STEPS)
    max_batch = settings.max_workers * BATCH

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

    own = Observation(BATCH, STEPS, 1.0, loss(BATCH, STEPS, 1.0))
    estimate = estimate_scaling(
        train, own, budget, max_batch=max_batch, largest_wins=lambda e: tabulate(e).largest_wins()
    )
    return tabulate(estimate), budget.spent_samples / budget.own_samples


@cache
def measure_default():
    return measure(model_loss)


@pytest.mark.parametrize(("best_rate", "critical"), [(0.3, 64), (1, 32), (4, 512), (1, 4096)])
def test_steps_are_within_a_quarter_and_commands_reach_the_loss(best_rate, critical):
    loss = partial(model_loss, best_rate=best_rate, critical=critical)
    table, _ = measure(loss)
    goal = loss(BATCH, STEPS, 1.0)
    for option in table.list_options():
        batch, steps = option.global_batch, option.steps.value
        assert loss(batch, 1.25 * steps) < goal < loss(batch, steps / 1.25)
        assert loss(batch, option.max_steps, option.lr_factor) <= goal
    assert table.largest_wins() == (table.choose().workers == 64) == (critical == 4096)


def test_an_answer_inside_the_first_table_costs_little():
    table, trainings = measure_default()
    assert [option.workers for option in table.list_options()] == [1, 2, 4, 8]
    assert trainings <= 2.5 and not table.largest_wins()


@pytest.mark.parametrize(
    ("limit", "max_workers", "workers", "remedy"),
    [(2, 64, 8, "--max-trainings"), (13, 12, 12, "--max-workers"), (13, 1, 1, "--max-workers")],
)
def test_limits_are_kept_and_named_at_the_edge(limit, max_workers, workers, remedy):
    loss = partial(model_loss, critical=4096)
    table, trainings = measure(loss, limit=limit, max_workers=max_workers)
    assert trainings <= limit and table.choose().workers == workers
    assert table.largest_wins() and remedy in table.explain_edge()


def test_a_deadline_extends_the_table():
    table, _ = measure(partial(model_loss, critical=4096), deadline_seconds=200)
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


@pytest.mark.parametrize(
    ("gain", "spare_samples", "is_advised"), [(2, 1e9, True), (1, 1e9, False), (2, 0, False)]
)
def test_growing_batch_is_advised_only_after_a_run_has_gained(gain, spare_samples, is_advised):
    def train(batch, steps, rate, growth):
        samples = shoal.Growing(batch, growth).count_samples(steps)
        assert samples <= spare_samples
        return model_loss(samples / steps, gain * steps)

    table, _ = measure_default()
    growing = growing_batch.offer(table, BATCH, train, spare_samples)
    assert growing.seconds.value == pytest.approx(growing.steps.value)
    assert growing.worker_hours == pytest.approx(growing.samples / BATCH / 3600)
    assert growing_batch.is_advised(growing, table.choose(), table.settings) == is_advised
    assert not growing_batch.is_advised(growing, table.choose(), AdviceSettings(budget=0.001))


def test_no_growing_batch_is_offered_if_it_diverges_or_lacks_workers():
    table, _ = measure_default()
    assert growing_batch.offer(table, BATCH, lambda *run: math.inf, 1e9) is None
    assert growing_batch.offer(table, BATCH, lambda *run: 10.0, 1e9) is None
    assert growing_batch.offer(replace(table, max_batch=3 * BATCH), BATCH, model_loss, 0) is None
