"""Schedulers that were planned from ``len(loader)``. The oracle is the scheduler in a plain loop."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import shoal
from shoal.sync import LocalSGD
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers
from tests.survivors import survivors

pytestmark = pytest.mark.slow

EPOCHS = 3
LOADER = DataLoader(torch.ones(60, 2), batch_size=4)


def cosine(optimizer, steps):
    return lr_scheduler.CosineAnnealingLR(optimizer, steps)


def train(world, planned, *, make=cosine, loader=LOADER, stretch=True, own=False, **options):
    """Return the lr of each step that this worker commits, and the scheduler's last position."""
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler, rates, stop = make(optimizer, planned), [], options.pop("stop", None)
    if not own:
        options |= {"scheduler": scheduler, "scheduler_steps": planned if stretch else None}
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        for _ in fleet.epochs(EPOCHS):
            for x in fleet.batches(loader):
                fleet.backward(model(x).mean())
                if fleet.step():
                    rates.append(fleet.lr)
                    if own:
                        scheduler.step()
                    if fleet.step_count == stop:
                        fleet.stop()
    return rates, scheduler.last_epoch


def plain_rates(planned, every=1):
    optimizer = torch.optim.SGD(nn.Linear(2, 1).parameters(), lr=0.1)
    scheduler, rates = cosine(optimizer, planned), []
    for _ in range(planned):
        rates.append(scheduler.get_last_lr()[0])
        optimizer.step()
        scheduler.step()
    return rates[::every]


@pytest.mark.parametrize(
    ("workers", "drop_last", "planned", "every"),
    [(1, False, 45, 1), (2, False, 24, 1), (2, True, 21, 1), (3, False, 45, 3)],
    ids=["plain", "ddp", "ddp with drop_last", "accelerate"],
)
def test_rates_equal_those_of_the_original(workers, drop_last, planned, every, caplog):
    loader = DataLoader(LOADER.dataset, batch_size=4, drop_last=drop_last)
    rates, position = run_workers(workers, partial(train, planned=planned, loader=loader))[0]
    assert rates == plain_rates(planned, every) and position == planned
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("script", [ThreadScript(kills={0: 4}), ThreadScript(joins={2: 4})])
def test_the_schedule_ends_with_the_run_after_a_resize(script):
    for result in survivors(run_workers(3, partial(train, planned=45), script), script):
        assert result[1] == 45 and result[0] == sorted(set(result[0]), reverse=True)


def test_the_schedule_ends_with_the_run_under_a_sync_rule():
    assert train(None, 90, sync=LocalSGD(sync_every=2)) == (plain_rates(90, 2), 90)


def test_a_resume_continues_the_schedule(tmp_path):
    first, _ = train(None, 90, run_dir=tmp_path, stop=20)
    rest, _ = train(None, 90, run_dir=tmp_path, resume=True)
    assert first + rest == plain_rates(90, 2)


def with_warm_up(optimizer, steps):
    parts = [lr_scheduler.LinearLR(optimizer, 0.1, total_iters=5), cosine(optimizer, steps - 5)]
    return lr_scheduler.SequentialLR(optimizer, parts, [5])


def as_transformers(optimizer, steps):
    factor = partial(
        lambda s, num_training_steps: 1 - s / num_training_steps, num_training_steps=steps
    )
    return lr_scheduler.LambdaLR(optimizer, factor)


def linear(optimizer, steps):
    return lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=steps)


@pytest.mark.parametrize("own", [False, True])
@pytest.mark.parametrize("make", [cosine, with_warm_up, as_transformers, linear])
@pytest.mark.release_check
def test_a_schedule_that_misses_the_end_of_the_run_is_reported(make, own, caplog):
    run = partial(train, make=make, stretch=False, own=own)
    run_workers(2, partial(run, planned=24))
    assert list_warnings(caplog) == []
    run_workers(2, partial(run, planned=45))
    assert (
        caplog.text.count("planned for 45 steps, but at a global batch of 8 it will get about 24")
        == 1
    )


def test_a_warm_up_may_end_early_but_a_decay_may_not(caplog):
    train(None, 5, make=lambda o, n: lr_scheduler.LinearLR(o, 0.1, total_iters=n), stretch=False)
    assert not caplog.text
    train(None, 5, stretch=False)
    assert "about 45, so it ends before the run does" in caplog.text


def test_scheduler_steps_needs_a_scheduler():
    with pytest.raises(shoal.UsageError, match="Also pass scheduler="):
        train(None, 5, own=True, scheduler_steps=5)
