"""State that a script keeps itself: plain values, and the epoch of its own checkpoint."""

import argparse
import dataclasses
import random
from collections import deque

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import shoal
from shoal.fleet.state.plain_values import InPlaceState
from shoal.sync import AllReduce, LocalSGD
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers


def start(**options):
    model = nn.Linear(1, 1)
    return model, shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), **options)


@dataclasses.dataclass
class Totals:
    steps: int = 0


def count_steps(world=None, stop=None, **options):
    model, fleet = start(world=world, batch_policy="constant:2", **options)
    number = fleet.register("number", 0)
    table, history = {"steps": 0, "best": None}, []
    tensor, array, generator = torch.zeros(1), np.zeros(1), torch.Generator().manual_seed(0)
    arguments, totals = argparse.Namespace(steps=0), Totals()
    for index, value in enumerate([table, history, tensor, array, generator, arguments, totals]):
        assert fleet.register(str(index), value) is value
    with fleet:
        for x in fleet.steps(torch.ones(12, 1), local_batch=1, max_steps=6):
            fleet.backward(model(x).mean())
            if fleet.step():
                number.value += 1
                table["steps"] += 1
                history.append(torch.rand((), generator=generator).item())
                tensor += 1
                array += 1
                arguments.steps += 1
                totals.steps += 1
                if fleet.step_count == stop:
                    fleet.stop()
    counts = [number.value, table["steps"], tensor.item(), array[0], arguments.steps, totals.steps]
    return counts, history


def expected_counts():
    generator = torch.Generator().manual_seed(0)
    return [6] * 6, [torch.rand((), generator=generator).item() for _ in range(6)]


def test_plain_values_reach_a_joiner():
    assert run_workers(2, count_steps, ThreadScript(joins={1: 3})) == [expected_counts()] * 2


def test_plain_values_survive_a_resume(tmp_path):
    count_steps(run_dir=tmp_path, stop=2)
    assert count_steps(run_dir=tmp_path, resume=True) == expected_counts()


def change_nested_values(world=None, stop=None, **options):
    model, fleet = start(world=world, batch_policy="constant:2", **options)
    data = np.arange(8)
    total, recent, seen, rng = np.zeros(2), deque(maxlen=4), set(), np.random.default_rng(0)
    table = {-1: data[:2], "aliased": [total, recent, seen, rng], "pairs": {}}
    fleet.register("table", table)
    with fleet:
        for x in fleet.steps(torch.ones(12, 1), local_batch=1, max_steps=6):
            fleet.backward(model(x).mean())
            if fleet.step():
                step = fleet.step_count
                total += table[-1] + rng.random()
                table[-1] = table[-1][::-1] + step
                recent.append(data[step::-1])
                seen.add(step)
                table["pairs"][step, 0.5] = np.array(["a" * step]), np.array(step, np.float32)
                if step == 1:
                    table["new"] = deque([1], 2), frozenset([1]), np.zeros((0, 2))
                    table["rngs"] = random.Random(1), np.random.RandomState(1), torch.Generator()
                    table["rngs"][2].manual_seed(1)
                if step == stop:
                    fleet.stop()
    python, legacy, generator = table["rngs"]
    draws = python.random(), legacy.rand(), torch.rand((), generator=generator)
    return repr([data, total, recent, seen, draws, table[-1], table["pairs"], table["new"]])


def test_values_in_a_container_reach_a_joiner_and_survive_a_resume(tmp_path, caplog):
    expected = change_nested_values()
    assert run_workers(2, change_nested_values, ThreadScript(joins={1: 3})) == [expected] * 2
    assert list_warnings(caplog) == []
    change_nested_values(run_dir=tmp_path, stop=2)
    assert change_nested_values(run_dir=tmp_path, resume=True) == expected


def test_a_registered_number_whose_result_is_dropped_is_reported(caplog):
    with start()[1] as fleet:
        fleet.register("best", float("inf"))
    assert "fleet.register('best', ...) was never used" in caplog.text


DATA = torch.arange(8.0)[:, None]


def train_from(world=None, first=2, stop=None, **options):
    model, fleet = start(world=world, **options)
    loader, seen = DataLoader(DATA, 2, sampler=DistributedSampler(DATA, 1, 0)), []
    with fleet:
        for epoch in fleet.epochs(4, start=first):
            for x in fleet.batches(loader):
                assert fleet.epoch == epoch
                fleet.backward(model(x).mean())
                if fleet.step():
                    seen += [(epoch, int(value)) for value in x]
            if epoch == stop:
                fleet.stop()
    return seen


def plain_order(epochs):
    sampler = DistributedSampler(DATA, 1, 0)
    return [(e, index) for e in epochs for index in (sampler.set_epoch(e), *sampler)[1:]]


@pytest.mark.parametrize("sync", [AllReduce(), LocalSGD(sync_every=3)])
@pytest.mark.parametrize("first", [2, 4])
def test_start_trains_the_later_epochs_in_their_own_order(first, sync):
    assert train_from(first=first, sync=sync) == plain_order(range(first, 4))


def test_the_runs_epoch_wins_over_start(tmp_path):
    assert train_from(first=1, run_dir=tmp_path, stop=1) == plain_order([1])
    assert train_from(first=3, run_dir=tmp_path, resume=True) == plain_order([2, 3])
    first, joiner = run_workers(
        2, lambda w: train_from(w, 2 - w.number), ThreadScript(joins={1: 2})
    )
    assert joiner and sorted(first + joiner) == sorted(plain_order([2, 3]))


@pytest.mark.parametrize("workers", [1, 2])
def test_drop_last_drops_a_step_that_accumulates_too_few_batches(workers):
    def worker(world):
        model, fleet = start(world=world)
        loader = DataLoader(torch.ones(10 * workers, 1), 2, drop_last=True)
        with fleet:
            for _ in fleet.epochs(2):
                for x in fleet.batches(loader, local_batch=4):
                    fleet.backward(model(x).mean())
                    fleet.step()
        return fleet.step_count, fleet.samples_seen

    assert run_workers(workers, worker) == [(4, 16 * workers)] * workers


@pytest.mark.parametrize("arange", [np.arange, torch.arange])
def test_a_replaced_view_is_not_loaded_into_the_data_that_it_showed(arange):
    def make_part():
        data = arange(100)
        table = {"window": data[:2]}
        part = InPlaceState(table)
        part.begin_training()
        return data, table, part

    data, table, part = make_part()
    joiners = [make_part() for _ in range(20)]
    for step, (own_data, own_table, own_part) in enumerate(joiners, 1):
        del table["window"]
        table["window"] = data[step : step + 2]  # Python gives it the id of an earlier view.
        own_part.load_state_dict(part.state_dict())
        assert own_table["window"].tolist() == [step, step + 1]
        assert own_data.tolist() == list(range(100))
