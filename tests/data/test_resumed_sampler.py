"""A resume between two epochs keeps the order of a script that replaces its sampler."""

import functools
import itertools
import types

import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler, WeightedRandomSampler

import shoal
from tests.printed import list_warnings

EPOCHS = 6
SAMPLES = torch.arange(8.0).unsqueeze(1)
# Each script maps the epochs in which it creates a sampler to their seeds.
SCRIPTS = {
    "kept": {0: 0},
    "replaced after one epoch": {0: 0, 1: 1},
    "replaced later": {0: 0, 2: 1},
    "replaced every second epoch": {0: 0, 2: 1, 4: 2},
    "seeded by the epoch": {epoch: epoch for epoch in range(EPOCHS)},
    "always the same seed": dict.fromkeys(range(EPOCHS), 0),
    "replaced twice in a row": {0: 0, 1: 1, 2: 2},
    "later always the same seed": {0: 0, 2: 1, 3: 1, 4: 1, 5: 1},
}
# Up to these stops, a script that continues in another way would have done exactly the same.
AMBIGUOUS = {"always the same seed": 1, "later always the same seed": 3}


def seeded(seed):
    return torch.Generator().manual_seed(seed)


def replace_samplers(seeds):
    loaders = []
    for epoch in range(EPOCHS):
        if epoch in seeds:
            sampler = RandomSampler(SAMPLES, generator=seeded(seeds[epoch]))
            loader = DataLoader(SAMPLES, batch_size=8, sampler=sampler)
        loaders.append(loader)
    return loaders.__getitem__


def start_with_a_subset():
    def get_loader(epoch):
        return DataLoader(SAMPLES if epoch else SAMPLES[:4], 8, shuffle=True, generator=seeded(0))

    return get_loader


def reweight_a_kept_sampler():
    sampler = WeightedRandomSampler(torch.ones(8), 8, generator=seeded(100))

    def get_loader(epoch):
        sampler.weights = torch.arange(1.0, 9.0).double().roll(epoch) ** 2
        return DataLoader(SAMPLES, 8, sampler=sampler, generator=seeded(epoch))

    return get_loader


def train(get_loader, epochs, run_dir):
    orders = []
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with shoal.init(model, optimizer, run_dir=run_dir, resume=True) as fleet:
        fleet.ignore_state("orders")
        for epoch in fleet.epochs(epochs):
            for batch in fleet.batches(get_loader(epoch)):
                orders.append(batch.tolist())
                fleet.backward(model(batch).mean())
                fleet.step()
    return orders


def list_orders(set_up, stop, run_dir):
    """Return the epochs' orders with a resume after ``stop`` epochs, and in plain PyTorch."""
    get_loader = set_up()
    plain = [batch.tolist() for epoch in range(EPOCHS) for batch in get_loader(epoch)]
    return train(set_up(), stop, run_dir) + train(set_up(), EPOCHS, run_dir), plain


@pytest.mark.parametrize("stop", range(1, EPOCHS - 1))
@pytest.mark.parametrize("name", SCRIPTS)
@pytest.mark.fast_cases(2)
def test_the_order_is_the_plain_one_or_a_warning_names_the_epoch(name, stop, tmp_path, caplog):
    found, plain = list_orders(lambda: replace_samplers(SCRIPTS[name]), stop, tmp_path)
    if AMBIGUOUS.get(name) == stop:
        assert found[stop] != plain[stop]
        assert caplog.text.count(f"so epoch {stop} probably had another order") == 1
    else:
        assert found == plain
        assert "another order" not in caplog.text


@pytest.mark.parametrize(
    ("set_up", "stop"),
    [
        (lambda: replace_samplers({0: 0, 3: 0}), 4),
        (start_with_a_subset, 2),
        (reweight_a_kept_sampler, 3),
    ],
)
@pytest.mark.fast_cases(1)
def test_a_sampler_with_an_unchanged_seed_keeps_its_order(set_up, stop, tmp_path):
    found, plain = list_orders(set_up, stop, tmp_path)
    assert found == plain


def test_a_kept_sampler_that_was_started_again_is_reported(tmp_path, caplog):
    found, plain = list_orders(lambda: replace_samplers({0: 0, 1: 0}), 2, tmp_path)
    assert found[2] != plain[2]
    assert caplog.text.count("started it again, so epoch 2 probably") == 1


def make_loader(generator=None):
    return DataLoader(SAMPLES, 8, shuffle=True, generator=generator or seeded(0))


def create_in_each_epoch():
    return lambda epoch: make_loader()


def keep_only_the_generator():
    generator = seeded(0)
    return lambda epoch: make_loader(generator)


def keep_it_in_an_iterator():
    generators = itertools.repeat(seeded(0))
    return lambda epoch: make_loader(next(generators))


def cache_in_an_attribute():
    data = types.SimpleNamespace(loader=None)

    def get_loader(epoch):
        data.loader = data.loader or make_loader()
        return data.loader

    return get_loader


def cache_in_a_function():
    cached = functools.cache(make_loader)
    return lambda epoch: cached()


def cache_in_a_dict():
    loaders = {}
    return lambda epoch: loaders.setdefault("train", make_loader())


@pytest.mark.parametrize(
    "set_up",
    [
        create_in_each_epoch,
        keep_only_the_generator,
        keep_it_in_an_iterator,
        cache_in_an_attribute,
        cache_in_a_function,
        cache_in_a_dict,
    ],
)
@pytest.mark.fast_cases(2)
def test_after_one_epoch_only_a_sampler_that_the_body_creates_starts_again(
    set_up, tmp_path, caplog
):
    found, plain = list_orders(set_up, 1, tmp_path)
    assert found == plain
    if set_up is create_in_each_epoch:
        assert list_warnings(caplog) == []
