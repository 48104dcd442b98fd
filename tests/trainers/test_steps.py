"""A step's samples at another size, and the comparison of a step with its first attempt."""

import itertools
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch
from accelerate.data_loader import BatchSamplerShard, prepare_data_loader
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, SubsetRandomSampler

from shoal.trainers.first_step import compare_batches, compare_losses, digest_batch
from shoal.trainers.transformers.batches import (
    FirstSizeBatches,
    OwnSamplerBatches,
    explain_own_shares,
)


def list_steps(shards, accumulation):
    assert all(len(list(shard)) == len(shard) == len(shards[0]) for shard in shards)
    steps = zip(*(itertools.batched(shard, accumulation) for shard in shards), strict=True)
    return [sorted(s for batches in step for batch in batches for s in batch) for step in steps]


@pytest.mark.parametrize("samples", [24, 27, 29])
@pytest.mark.parametrize("drops_last", [False, True])
@pytest.mark.parametrize("size", [1, 4])
def test_each_step_has_the_samples_that_accelerate_gives_the_first_size(samples, drops_last, size):
    batches = BatchSampler(range(samples), 2, drops_last)
    first = [BatchSamplerShard(batches, 2, rank) for rank in range(2)]
    other = [FirstSizeBatches(batches, 2, 4, size, rank) for rank in range(size)]
    assert list_steps(other, 4 // size) == list_steps(first, 2)


def test_only_a_loader_with_a_batch_sampler_can_change_its_size():
    rows = range(9)
    prepared = prepare_data_loader(
        DataLoader(rows), num_processes=2, process_index=0, dispatch_batches=False
    )
    assert explain_own_shares(prepared, 2) == ""
    assert explain_own_shares(DataLoader(rows, sampler=DistributedSampler(rows, 2, 0)), 2) == ""
    assert "own loader" in explain_own_shares(DataLoader(rows, batch_size=None), 2)


ROWS = range(29)
TRAINER = SimpleNamespace()


def keep_sampler(rank, size):
    TRAINER.sampler = DistributedSampler(ROWS, size, rank)
    return DataLoader(ROWS, 2, sampler=TRAINER.sampler)


OWN_LOADERS = {
    "divides": lambda rank, size: DataLoader(ROWS, 2, sampler=DistributedSampler(ROWS, size, rank)),
    "keeps its sampler": keep_sampler,
    "does not divide": lambda rank, size: DataLoader(ROWS, 2),
    "cuts the data set": lambda rank, size: DataLoader(ROWS[rank::size], 2),
    "draws": lambda rank, size: DataLoader(ROWS, 2, sampler=SubsetRandomSampler(ROWS[rank::size])),
}


def repeat_samplers(make_loader, size, rank):
    shown = []

    @contextmanager
    def as_rank(first):
        shown.append(first)
        yield

    return OwnSamplerBatches(lambda: make_loader(shown[-1], 2), as_rank, 2, 4, size, rank)


@pytest.mark.parametrize("size", [1, 4])
def test_each_step_has_the_samples_that_an_own_sampler_gives_the_first_size(size):
    make_loader = OWN_LOADERS["divides"]
    first = [make_loader(rank, 2).batch_sampler for rank in range(2)]
    other = [repeat_samplers(make_loader, size, rank) for rank in range(size)]
    for each in (*(batches.sampler for batches in first), *other):
        each.set_epoch(3)
    assert list_steps(other, 4 // size) == list_steps(first, 2)


@pytest.mark.parametrize("name", OWN_LOADERS)
def test_only_samplers_that_divide_one_data_set_without_drawing_are_repeated(name):
    loader = OWN_LOADERS[name](0, 1)
    repeated = repeat_samplers(OWN_LOADERS[name], 1, 0)
    assert repeated.divide_as(loader, TRAINER) == (name == "divides")


def digest(*rows):
    tokens = torch.tensor(rows)
    return digest_batch({"input_ids": tokens, "attention_mask": (tokens != 9).long()})


def test_other_batches_are_named_by_their_rank_and_field():
    old = [[digest([1, 2])], [digest([3, 4])]]
    assert compare_batches(old, old) == []
    new = [[digest([1, 2])], [digest([4, 3])]]
    assert compare_batches(old, new) == ["rank 1 has other batches (input_ids)"]


def test_at_another_size_the_samples_count_and_their_padding_does_not():
    old = [[digest([1, 2])], [digest([3])]]
    assert compare_batches(old, [[digest([3, 9], [1, 2])]]) == []
    assert compare_batches(old, [[digest([4, 9], [1, 2])]]) == [
        "the ranks together have other samples"
    ]


def test_losses_are_compared_as_far_as_the_first_attempt_came():
    assert compare_losses({"1": ["nan", "2.0"]}, [[7.0], [float("nan"), 2.0, 3.0]]) == []
    assert compare_losses({"1": ["2.0"]}, [[7.0], [2.5]]) == [
        "rank 1 has a loss of 2.5 instead of 2"
    ]
