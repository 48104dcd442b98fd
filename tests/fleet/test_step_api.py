"""The public step API, and loops that count steps."""

import pytest
import torch
import torch.nn.functional as F

import shoal
from tests.fleet.small_fleet import OPTIMIZERS, classes, classifier, same_bits, train
from tests.support.threads import ThreadScript, run_workers

RULES = [shoal.sync.AllReduce(), shoal.sync.Leader(sync_every=3)]


def start(**options):
    model = classifier(dropout=0.3)
    return model, shoal.init(model, OPTIMIZERS["heavy_ball"](model.parameters()), **options)


def explicit_loop(model, fleet, *, abort_at=None):
    with fleet:
        source = fleet.source(classes(), local_batch=8, micro_batch=3)
        for _ in fleet.epochs(2):
            while step := fleet.begin_step(source):
                for x, y in list(step.micro_batches):
                    step.backward(F.cross_entropy(model(x), y))
                    if fleet.step_count == abort_at:
                        abort_at = step.abort()
                        break
                else:
                    step.commit()
    return model


@pytest.mark.parametrize("sync", RULES)
@pytest.mark.fast_cases(1)
def test_prefetching_and_aborting_do_not_change_the_result(sync):
    expected = train(model=classifier(dropout=0.3), micro_batch=3).model
    assert same_bits(explicit_loop(*start(sync=sync), abort_at=4), expected)


def test_one_worker_aborts_the_step_for_all():
    expected = run_workers(2, lambda w: explicit_loop(*start(world=w)))[0]
    models = run_workers(2, lambda w: explicit_loop(*start(world=w), abort_at=w.number or None))
    assert all(same_bits(model, expected) for model in models)


def test_callbacks_report_state_and_membership():
    def worker(world):
        (model, fleet), loads, sizes = start(world=world), [], []
        fleet.on_state_loaded(lambda: loads.append(fleet.step_count))
        fleet.on_membership_change(lambda: sizes.append(fleet.workers))
        explicit_loop(model, fleet)
        return loads, sizes

    assert run_workers(2, worker, ThreadScript(joins={1: 3})) == [([0], [1, 2]), ([3], [2])]


def test_calls_out_of_order_are_refused():
    with start()[1] as fleet:
        source = fleet.source(classes(), local_batch=8)
        step = fleet.begin_step(source)
        with pytest.raises(shoal.UsageError, match="after backward"):
            step.commit()
        with pytest.raises(shoal.UsageError, match="still open"):
            fleet.begin_step(source)


def test_sync_gradients_marks_the_last_micro_batch():
    (model, fleet), flags = start(), []
    with fleet:
        for x, y in fleet.batches(classes(10), local_batch=6, micro_batch=2):
            before = fleet.sync_gradients
            fleet.backward(F.cross_entropy(model(x), y))
            assert before == fleet.sync_gradients == fleet.step()
            flags.append(before)
    assert flags == [False, False, True, False, True]


@pytest.mark.parametrize("sync", RULES)
@pytest.mark.parametrize("limit", [{"max_steps": 20}, {"max_samples": 150}])
@pytest.mark.fast_cases(1)
def test_steps_runs_across_epochs_and_resumes(tmp_path, sync, limit):
    for each in ({"max_steps": 13}, limit, limit):
        model, fleet = start(sync=sync, run_dir=tmp_path, resume=True)
        with fleet:
            for x, y in fleet.steps(classes(), local_batch=8, **each):
                fleet.backward(F.cross_entropy(model(x), y))
                fleet.step()
    assert (fleet.step_count, fleet.samples_seen) == (20, 156)
    assert same_bits(model, train(model=classifier(dropout=0.3), until=20).model)


def test_a_schedule_spans_max_steps():
    (model, fleet), rates = start(schedule=shoal.schedules.cosine()), []
    with fleet:
        for x, y in fleet.steps(classes(32), local_batch=8, max_steps=10):
            fleet.backward(F.cross_entropy(model(x), y))
            fleet.step()
            rates.append(fleet.lr)
    assert (rates[0], rates[5]) == pytest.approx((0.05, 0.025))


@pytest.mark.parametrize("sync", RULES)
def test_a_skipped_batch_leaves_the_model_unchanged(sync):
    model, fleet = start(sync=sync)
    with fleet:
        for x, y in fleet.steps(classes(), local_batch=8, max_steps=2):
            if fleet.step_count == 1:
                fleet.skip()
                continue
            fleet.backward(F.cross_entropy(model(x), y))
            fleet.step()
    assert fleet.samples_seen == 16
    assert same_bits(model, train(model=classifier(dropout=0.3), until=1).model)


@pytest.mark.parametrize("sync", RULES)
def test_a_caught_data_error_does_not_skip_training(sync):
    def collate(samples):
        raise OSError("corrupt sample")

    with start(sync=sync)[1] as fleet, pytest.raises(shoal.UsageError, match="corrupt sample"):
        for _ in fleet.epochs(3):
            with pytest.raises(OSError):
                list(fleet.batches(list(torch.ones(8, 6)), local_batch=4, collate=collate))


@pytest.mark.parametrize("joins_at", range(2, 9))
@pytest.mark.fast_cases(1)
def test_a_joiner_skips_the_loops_that_the_run_has_finished(joins_at):
    def worker(world):
        with start(world=world)[1] as fleet:
            for max_steps in (3, 12):
                for _ in fleet.steps(classes(), local_batch=2, max_steps=max_steps):
                    fleet.skip()
            return fleet.step_count, fleet.workers

    assert run_workers(3, worker, ThreadScript(joins={2: joins_at})) == [(12, 3)] * 3


def test_a_scheduler_counts_steps_under_max_steps():
    def worker(world):
        model = classifier()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=20)
        with shoal.init(model, optimizer, scheduler=scheduler, world=world) as fleet:
            for x, y in fleet.steps(classes(), local_batch=8, max_steps=20):
                fleet.backward(F.cross_entropy(model(x), y))
                fleet.step()
        return scheduler.last_epoch

    assert run_workers(2, worker, ThreadScript(joins={1: 3})) == [20, 20]
