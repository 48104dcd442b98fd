"""A run chooses the keys that its rule leaves out once, and does not end on an outer step."""

import json

import pytest
import torch
from torch import nn

import shoal
from shoal._support.worker_env import OVERRIDES_VARIABLE
from shoal.fleet.sync.rounds.choice import RuleChoice
from shoal.sync import BMUF, RULES, DiLoCo, LeaderGated, SlowMo, SparseLoCo
from shoal.sync.defaults import PAPER_SETTINGS
from tests.fleet.sync.rounds.thread_fleet import ThreadFleet
from tests.printed import list_printed


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(torch.ones(8, 1))


def start(**options):
    """Return a model whose weight grows by 1 in each step, with its optimizer and fleet."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    return model, optimizer, shoal.init(model, optimizer, **options)


def train(model, fleet, batches):
    for x in batches:
        fleet.backward(-model(x).mean())
        fleet.step()


def list_choices(caplog):
    return [line for line in list_printed(caplog) if line.startswith("Training with")]


@pytest.fixture
def local_sgd(monkeypatch):
    monkeypatch.setenv(OVERRIDES_VARIABLE, json.dumps({"sync": "local_sgd:wire=bf16"}))


@pytest.mark.usefixtures("local_sgd")
def test_a_resume_for_more_steps_keeps_the_choice(tmp_path, caplog):
    for steps in 24, 120:
        model, _, fleet = start(run_dir=tmp_path, resume=True)
        with fleet:
            train(model, fleet, fleet.steps(torch.ones(8, 1), local_batch=1, max_steps=steps))
    assert list_choices(caplog) == [
        "Training with --sync local_sgd:sync_every=2,wire=bf16, chosen for 24 updates on 1 worker.",
        "Training with --sync local_sgd:sync_every=2,wire=bf16, which the run has chosen.",
    ]


@pytest.mark.usefixtures("local_sgd")
def test_a_run_from_the_scripts_own_checkpoint_plans_for_what_is_left(caplog):
    model, _, fleet = start()
    with fleet:
        for _ in fleet.epochs(1000, start=997):
            train(model, fleet, fleet.batches(torch.ones(8, 1), local_batch=1))
    (line,) = list_choices(caplog)
    assert "sync_every=2,wire=bf16, chosen for 24 updates" in line


@pytest.mark.usefixtures("local_sgd")
def test_a_plain_loop_plans_in_updates_not_batches(caplog):
    model, optimizer, fleet = start()
    with fleet:
        for _ in fleet.epochs(2):
            for index, x in enumerate(fleet.batches(torch.ones(72, 1), local_batch=1), start=1):
                model(x).mean().backward()
                if index % 4 == 0:
                    optimizer.step()
                    optimizer.zero_grad()
    (line,) = list_choices(caplog)
    assert "sync_every=3,wire=bf16, chosen for 36 updates" in line


@pytest.mark.usefixtures("local_sgd")
def test_an_unknown_length_is_named_with_its_values(caplog):
    model, _, fleet = start()
    with fleet:
        for _ in fleet.epochs(1):
            train(model, fleet, fleet.batches(Stream(), local_batch=1))
    (line,) = list_choices(caplog)
    assert line.endswith("sync_every=16,wire=bf16, since the run's length is unknown.")


@pytest.mark.parametrize("name", PAPER_SETTINGS)
def test_a_class_chooses_as_the_option_does(name, monkeypatch):
    def find_rule(**options):
        model, _, fleet = start(**options)
        with fleet:
            train(model, fleet, fleet.steps(torch.ones(8, 1), local_batch=1, max_steps=24))
            return fleet._rounds.rule

    own = find_rule(sync=RULES[name]())
    monkeypatch.setenv(OVERRIDES_VARIABLE, json.dumps({"sync": name}))
    assert own == find_rule() and own.sync_every == 2


def test_a_script_is_told_what_its_rule_has_chosen_and_a_resume_keeps_that(tmp_path, caplog):
    for steps in 24, 120:
        model, _, fleet = start(sync=DiLoCo(outer_lr=0.5), run_dir=tmp_path, resume=True)
        with fleet:
            train(model, fleet, fleet.steps(torch.ones(8, 1), local_batch=1, max_steps=steps))
    rule = "Training with DiLoCo at sync_every=2, outer_momentum=0.29"
    assert list_choices(caplog) == [
        f"{rule}, chosen for 24 updates on 1 worker.",
        f"{rule}, which the run has chosen.",
    ]


def test_workers_with_different_plans_take_the_first_choice():
    fleet = ThreadFleet([nn.Linear(1, 1) for _ in range(3)], DiLoCo())
    for worker, updates in zip(fleet.workers, (None, 60, 6400), strict=True):
        worker.rounds.choice = RuleChoice(DiLoCo(outer_lr=1.0))
        worker.rounds.choice.plan(updates=updates, workers=3, is_final=updates is not None)
    rules = fleet.run_sync_point(lambda worker, exchange: worker.rounds.rule)
    assert rules == [DiLoCo(sync_every=5, outer_lr=1.0, outer_momentum=0.5)] * 3


def test_a_state_with_an_empty_choice_has_the_papers_values():
    choice = RuleChoice(DiLoCo(sync_every=8))
    choice.load_state_dict({"settings": {}, "is_made": True, "defaults": {}})
    choice.plan(updates=1000, workers=3, is_final=True)
    assert choice.rule == DiLoCo(sync_every=8, outer_lr=0.7, outer_momentum=0.9)


LOOPS = {
    "steps": (None, {"max_steps": 8}),
    "samples": (None, {"max_samples": 16}),
    "epochs": (2, {}),
    "stream": (2, {}),
    "drop_last": (2, {"drop_last": True}),
    "limit_steps": (4, {"limit_steps": 2}),
}


@pytest.mark.parametrize("loop", LOOPS)
def test_the_last_round_only_averages_however_the_length_is_given(loop):
    epochs, options = LOOPS[loop]
    data = Stream() if loop == "stream" else torch.ones(8 + (loop == "drop_last"), 1)
    model, _, fleet = start(sync=DiLoCo(sync_every=4, outer_lr=1.0, outer_momentum=0.5))
    with fleet:
        if epochs is None:
            train(model, fleet, fleet.steps(data, local_batch=2, **options))
        else:
            for _ in fleet.epochs(epochs):
                train(model, fleet, fleet.batches(data, local_batch=2, **options))
        # The first round makes 6 of its 4 steps. A second outer step would make 7 of the others.
        assert model.weight.item() == 6 + 4


@pytest.mark.parametrize(
    "rule",
    [
        DiLoCo(sync_every=4, outer_lr=0.7, outer_momentum=0.9),
        LeaderGated(sync_every=4, outer_lr=0.7, outer_momentum=0.9),
        SparseLoCo(sync_every=4, outer_lr=1.0, outer_momentum=0.5, density=1.0, decay=1.0),
        SlowMo(sync_every=4, slow_lr=2.0),
        BMUF(sync_every=4, nesterov=True),
    ],
    ids=lambda rule: rule.name,
)
def test_no_rule_ends_on_its_outer_step(rule):
    weights = []
    for steps in 4, 5:
        model, _, fleet = start(sync=rule)
        with fleet:
            train(model, fleet, fleet.steps(torch.ones(8, 1), local_batch=1, max_steps=steps))
            weights.append(model.weight.item())
    assert weights[0] == pytest.approx(4) and weights[1] > 6
