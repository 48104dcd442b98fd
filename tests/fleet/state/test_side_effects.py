"""Objects that do not expect to be saved before the first update, or loaded in the middle of a loop."""

import sys
from functools import partial
from pathlib import Path
from types import ModuleType

import pytest
import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_optimizer_state_dict,
    set_optimizer_state_dict,
)

import shoal
from shoal.fleet.state.parts import Part
from shoal.fleet.state.side_effects import saving
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers

StatefulDataLoader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
pytestmark = pytest.mark.filterwarnings("ignore:.set_vital. is deprecated")  # in torchdata

ROWS = torch.randn(6, 4, generator=torch.Generator().manual_seed(0))
FLAT = StateDictOptions(flatten_optimizer_state_dict=True)


class Container(torch.optim.Optimizer):
    """Holds the real optimizer in a list and saves it by parameter names, as torchtitan does."""

    def __init__(self, model, kind=torch.optim.Adam):
        self.model = model
        self.optimizers = [kind(model.parameters(), lr=0.1, weight_decay=0.1)]
        super().__init__(model.parameters(), {"lr": 0.1})

    def step(self):
        self.optimizers[0].step()

    def state_dict(self):
        return get_optimizer_state_dict(self.model, self.optimizers, options=FLAT)

    def load_state_dict(self, state):
        set_optimizer_state_dict(self.model, self.optimizers, state, options=FLAT)


def build():
    model = nn.Linear(4, 1, bias=False)
    nn.init.ones_(model.weight)
    return model


def update(model, optimizer, batch):
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def cycle(loader):
    while True:
        yield from loader


def train(world=None, steps=8, *, has_functions=False, **options):
    """Without a world, this is plain PyTorch. All workers draw the same batches."""
    model = build()
    optimizer = Container(model)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer.optimizers[0], 0.9)
    loader = StatefulDataLoader(ROWS, batch_size=2)
    batches = cycle(loader)

    def loop(numbers):
        for _ in numbers:
            update(model, optimizer, next(batches))
            scheduler.step()
        return model.weight.detach()

    if world is None:
        return loop(range(steps))
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        fleet.register("scheduler", scheduler)
        if not has_functions:
            fleet.register("loader", loader, per_rank=True)
        else:
            fleet.register(
                "loader", save=loader.state_dict, load=loader.load_state_dict, per_rank=True
            )
        return loop(fleet.updates(steps))


@pytest.mark.parametrize("has_functions", [False, True])
@pytest.mark.parametrize("failed", [(0,), (1, 2), (3,)], ids=str)
@pytest.mark.fast_cases(1)
def test_retries_and_a_resume_equal_plain_pytorch(tmp_path, failed, has_functions):
    script = partial(train, has_functions=has_functions, run_dir=tmp_path)
    events = ThreadScript(failures={step: [0, 1] for step in failed})
    run_workers(2, partial(script, steps=5), events)
    results = run_workers(2, partial(script, resume=True))
    torch.testing.assert_close(results, [train()] * 2)


@pytest.mark.parametrize("processes", [0, 1])
def test_a_held_iterator_follows_a_load_and_the_next_one_starts_an_epoch(processes):
    loader = StatefulDataLoader(range(3), batch_size=None, num_workers=processes)
    part = Part.from_object("loader", loader)
    held = iter(loader)
    next(held)
    state = part.save()
    for _ in range(2):
        part.load(state)
        random_state = torch.get_rng_state()
        assert [next(held), next(held)] == [1, 2]
        assert torch.equal(torch.get_rng_state(), random_state)
    assert list(loader) == [0, 1, 2]


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam])
def test_the_scripts_own_get_optimizer_state_dict_acts_as_in_torch(kind):
    def loop(model, optimizer, numbers):
        get_optimizer_state_dict(model, optimizer)
        for _ in numbers(3):
            update(model, optimizer, ROWS)
            get_optimizer_state_dict(model, optimizer)  # SGD has no state, so it steps each time.

    expected, model = build(), build()
    loop(expected, kind(expected.parameters(), lr=0.1), range)
    optimizer = kind(model.parameters(), lr=0.1)
    with shoal.init(model, optimizer) as fleet:
        loop(model, optimizer, fleet.updates)
    assert torch.equal(model.weight, expected.weight)


@pytest.mark.parametrize(
    "name",
    [
        "Adadelta",
        "Adafactor",
        "Adagrad",
        "Adam",
        "AdamW",
        "Adamax",
        "ASGD",
        "NAdam",
        "RAdam",
        "RMSprop",
    ],
)
def test_saving_a_new_optimizer_changes_no_update_or_warns(name, caplog):
    weights = []
    for is_saved in (False, True):
        model = build()
        optimizer = Container(model, getattr(torch.optim, name))
        if is_saved:
            Part.from_object("optimizer", optimizer).save()
        for _ in range(2):
            update(model, optimizer, ROWS)
        weights.append(model.weight)
    is_exact = name not in ("ASGD", "NAdam")
    assert torch.equal(*weights) == is_exact
    assert ("take an extra step" not in caplog.text) == is_exact


def test_a_schedule_warns_if_it_may_miss_the_inner_optimizers(caplog):
    model = build()
    container = Container(model)
    schedule = shoal.scaling.schedules.Constant()
    shoal.init(model, container.optimizers, schedule=schedule).close()
    assert list_warnings(caplog) == []
    shoal.init(model, container, schedule=schedule).close()
    assert "Container.optimizers have their own learning rates" in caplog.text


def test_the_first_state_is_reset_whatever_torch_calls_its_helper(monkeypatch):
    module = sys.modules[get_optimizer_state_dict.__module__]
    renamed = ModuleType(module.__name__)
    monkeypatch.setitem(sys.modules, module.__name__, renamed)
    source = Path(module.__file__).read_text().replace("_init_optim_state", "_prepare_state")
    exec(source, vars(renamed))
    model = build()
    optimizer = torch.optim.Adam(model.parameters())
    with saving():
        renamed.get_optimizer_state_dict(model, optimizer)
    assert optimizer.state[model.weight]["step"] == 0
