"""A growing batch trains as plain PyTorch does, whichever workers are present."""

import json
import math
from functools import partial

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.nn.functional import mse_loss
from torch.testing import assert_close
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import shoal
from shoal._support.worker_env import OVERRIDES_VARIABLE
from shoal.distributed.control.overrides import RunOverrides
from shoal.fleet.step.batch_policy import batch_policy
from tests.fleet.growth_oracle import (
    BY_EPOCHS,
    BY_STEPS,
    LR,
    OVERRIDES,
    POLICY,
    X,
    Y,
    decay_in_steps,
    make_decay,
    make_loader,
    make_model,
    make_optimizer,
    read_weights,
    train_plain,
)
from tests.support.threads import Ended, ThreadScript, run_workers


class Stream(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)


def over_epochs(fleet, make=make_loader, max_steps=None, **options):
    loader = make()
    for _ in fleet.epochs(3, max_steps=max_steps):
        yield from fleet.batches(loader, **options)


def over_steps(fleet):
    return fleet.steps(make_loader(), max_steps=19)


def make_sampled():
    return DataLoader(TensorDataset(X, Y), batch_sampler=torch.arange(64).view(-1, 4).tolist())


def train(world=None, *, loop=over_epochs, is_plain=False, decay=0, stop_at=None, **options):
    model = make_model()
    optimizer = make_optimizer(model)
    options.setdefault("batch_policy", POLICY)
    if decay:
        options["scheduler"] = make_decay(optimizer, decay)
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        for x, y in loop(fleet):
            if is_plain:
                optimizer.zero_grad()
                mse_loss(model(x), y).backward()
                optimizer.step()
            else:
                fleet.backward(mse_loss(model(x), y))
                fleet.step()
            if fleet.step_count == stop_at:
                fleet.stop()
    return read_weights(model)


def follow_cosine(total):
    return lambda seen, batch: (1 + math.cos(math.pi * seen / total)) / 2


COSINE = shoal.schedules.cosine()
# The arguments of train, and those of train_plain.
CASES = {
    "epochs": ({"schedule": COSINE}, (BY_EPOCHS, follow_cosine(192))),
    "steps": ({"loop": over_steps, "schedule": COSINE}, (BY_STEPS, follow_cosine(160))),
    "samples": ({"loop": lambda fleet: fleet.steps(make_loader(), max_samples=160)}, (BY_STEPS,)),
    "plain loop": ({"is_plain": True}, (BY_EPOCHS,)),
    "scheduler": ({"decay": 12}, (BY_EPOCHS, decay_in_steps(12, 192))),
    "stretched": ({"decay": 48, "scheduler_steps": 48}, (BY_EPOCHS, decay_in_steps(48, 192))),
    "scheduler in steps": ({"loop": over_steps, "decay": 19}, (BY_STEPS, decay_in_steps(19, 160))),
    "scheduler with a distant step limit": (
        {"loop": partial(over_epochs, max_steps=1000), "decay": 12},
        (BY_EPOCHS, decay_in_steps(12, 192)),
    ),
    "own rule": (
        {"scaling": shoal.scaling.Linear(reference_batch=16)},
        (BY_EPOCHS, lambda seen, batch: math.sqrt(batch / 16)),
    ),
    "stream": (
        {"loop": lambda fleet: fleet.steps(Stream(), local_batch=4, max_steps=19)},
        (BY_STEPS,),
    ),
    "batch sampler": ({"loop": partial(over_epochs, make=make_sampled)}, (BY_EPOCHS,)),
    "limit_steps": (
        {
            "loop": partial(over_epochs, make=Stream, local_batch=4, limit_steps=2),
            "schedule": COSINE,
        },
        ([4] * 5 + [8] * 4 + [16] * 3, follow_cosine(96), 32),
    ),
    "drop_last": (
        {
            "loop": partial(over_epochs, make=partial(make_loader, 12, drop_last=True)),
            "schedule": COSINE,
        },
        ([4] * 9 + [8] * 7 + [16] * 6, follow_cosine(180), 60),
    ),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases(
    "samples", "scheduler in steps", "scheduler with a distant step limit", "batch sampler"
)
def test_equals_plain_pytorch_alone_through_a_resume_and_with_changing_workers(case, tmp_path):
    options, plain = CASES[case]
    expected = train_plain(*plain)
    train(run_dir=tmp_path, stop_at=7, **options)
    assert_close(train(run_dir=tmp_path, resume=True, **options), expected)
    script = ThreadScript(joins={1: 4, 2: 9}, kills={0: 11})
    killed, *others = run_workers(3, partial(train, **options), script)
    assert killed == Ended("killed")
    assert_close(others, [expected] * 2)


def test_prefetching_follows_the_batch():
    loop = partial(over_epochs, make=partial(make_loader, 16, num_workers=1))
    assert_close(train(loop=loop), train_plain(BY_EPOCHS))


def test_a_sync_rule_doubles_at_its_next_round():
    weights = train(sync=shoal.sync.LocalSGD(sync_every=4))
    assert_close(weights, train_plain([4] * 12 + [8] * 8 + [16] * 5))


def test_the_launcher_imposes_the_growth_and_a_schedule_by_samples(monkeypatch):
    schedule = {"shapes": [[[0, 1], [1, 0]]], "groups": [{"lr": [LR, 0]}]}
    overrides = RunOverrides(
        **OVERRIDES, lr_factor=2, schedule=schedule, schedule_steps=19, max_steps=30
    )
    monkeypatch.setenv(OVERRIDES_VARIABLE, json.dumps(overrides.to_dict()))
    assert RunOverrides.from_environment() == overrides
    assert RunOverrides().to_dict() == {}
    expected = train_plain(BY_STEPS, lambda seen, batch: 2 * (1 - (seen + batch / 2) / 160))
    assert_close(train(batch_policy="proportional", stop_at=19), expected)


@pytest.mark.parametrize(("max_steps", "lengths"), [(None, [13, 8, 8]), (38, [16, 8, 8])])
def test_len_and_enumerate_count_the_batches_of_each_epoch(max_steps, lengths):
    def loop(fleet):
        for epoch in fleet.epochs(None if max_steps else 3, max_steps=max_steps):
            batches = fleet.batches(make_loader(8))
            indices = []
            for index, batch in enumerate(batches):
                indices.append((index, batches.index, len(batches)))
                yield batch
            length = lengths[min(epoch, 2)]
            assert indices == [(index, index, length) for index in range(length)]

    train(loop=loop)


def test_a_scheduler_that_the_script_steps_is_reported(caplog):
    model = make_model()
    optimizer = make_optimizer(model)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 19)
    with shoal.init(model, optimizer, batch_policy=POLICY) as fleet:
        for x, y in over_steps(fleet):
            fleet.backward(mse_loss(model(x), y))
            if fleet.step():
                scheduler.step()
    assert caplog.text.count("follows steps instead of samples") == 1


@given(st.integers(1, 10**6), st.sets(st.integers(1, 99), max_size=4))
def test_steps_and_samples_agree(steps, percents):
    policy = shoal.Growing(64, [percent / 100 for percent in sorted(percents)])
    assert sum(policy.split_steps(steps)) == steps
    total, step = policy.count_samples(steps), 0
    for share, count in zip(policy.doubles_at, policy.split_steps(steps), strict=False):
        step += count
        assert abs(policy.count_samples(steps, until=step) - share * total) <= 64


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (partial(batch_policy, "growing"), "needs its global batch"),
        (partial(batch_policy, "growing:20"), "multiple of 8"),
        (partial(batch_policy, "growing:16:5%"), "Invalid batch growth"),
        (partial(batch_policy, "growing:16:0.5,0.2"), "must ascend"),
        (partial(batch_policy, "growing:16:nan"), "must ascend"),
        (partial(shoal.Growing, 16, 0.5), "sequence of numbers"),
        (partial(RunOverrides, batch_growth=(0.5,)), "needs --global-batch"),
        (
            partial(train, loop=partial(over_epochs, make=Stream, local_batch=4)),
            "length of the run",
        ),
        (partial(train, loop=lambda fleet: fleet.updates(9)), "draws its own batches"),
        (
            partial(train, loop=partial(over_epochs, make=make_sampled), batch_policy="growing:16"),
            "starts at 2",
        ),
    ],
)
def test_refusals(call, message):
    with pytest.raises(shoal.UsageError, match=message):
        call()
