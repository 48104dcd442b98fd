"""A script's own scheduler continues, and no step copies a trainer's weights or a wrapper's moments."""

import pytest
import torch
from torch import nn

import shoal
from shoal._support.trees import list_tensors
from shoal.fleet.default_group.backend import ElasticDefaultGroup
from shoal.fleet.optim.scheduler_roles import SchedulerRole, find_role
from tests.printed import list_warnings


class DecayScheduler:
    def __init__(self, optimizer, model):
        self.optimizer = optimizer
        self.backbone = model[0]
        self.rate = lambda steps: 1 / steps
        self.steps = 0

    def step(self):
        self.steps += 1
        self.optimizer.param_groups[0]["lr"] = self.rate(self.steps)


class Layers(DecayScheduler):
    def state_dict(self):
        return {key: value for key, value in vars(self).items() if key != "optimizer"}

    def load_state_dict(self, state):
        vars(self).update({key: value for key, value in state.items() if key in vars(self)})


class Noam(Layers):
    def zero_grad(self):
        self.optimizer.zero_grad()


class Wrapper(Layers):
    def __init__(self, optimizer, model):
        super().__init__(optimizer, model)
        del self.backbone

    def state_dict(self):
        return super().state_dict() | {"moments": self.optimizer.state_dict()}


class Trainer(Layers):
    def __init__(self, optimizer, model):
        super().__init__(optimizer, model)
        self.nets = {"g": vars(self).pop("backbone")}

    def state_dict(self):
        return super().state_dict() | {"weights": self.nets["g"].state_dict()}


def build(kind):
    model = nn.Sequential(nn.Linear(1, 1))
    optimizer = torch.optim.Adam(model.parameters())
    return model, optimizer, kind(optimizer, model)


def train(kind, *, registers=False, **options):
    model, optimizer, schedule = build(kind)
    with shoal.init(model, optimizer, **options) as fleet:
        if registers:
            fleet.register("schedule", schedule)
        for x in fleet.steps(torch.ones(8, 1), local_batch=1, max_steps=4):
            fleet.backward(model(x).mean())
            fleet.step()
            schedule.step()
            assert not list_tensors(fleet._session.executor.rates.capture())
            if fleet.step_count == 2:
                fleet.stop()
    return schedule


@pytest.mark.parametrize(
    ("kind", "registers"),
    [(kind, False) for kind in (DecayScheduler, Layers, Noam, Wrapper)]
    + [(kind, True) for kind in (Layers, Noam, Wrapper, Trainer)],
)
@pytest.mark.fast_cases(2)
def test_a_schedule_continues(kind, registers, tmp_path, caplog):
    assert train(kind, registers=registers, run_dir=tmp_path).steps == 2
    assert train(kind, registers=registers, run_dir=tmp_path, resume=True).steps == 4
    assert list_warnings(caplog) == []


def test_searches_read_a_trainers_state_once():
    calls = []

    class Counted(Trainer):
        def state_dict(self):
            calls.append(self.steps)
            return super().state_dict()

    train(Counted, unregistered_state="ignore")
    assert calls == [0]


@pytest.mark.parametrize("kind", [Layers, Noam, Wrapper, Trainer])
def test_a_released_state_keeps_functions_and_modules(kind):
    model, optimizer, schedule = build(kind)
    with shoal.init(model, optimizer) as fleet:
        fleet.register("schedule", schedule)
        (part,) = (part for part in fleet._worker_state.parts if part.name == "schedule")
        part.load({"steps": 3, "rate": None, "backbone": None, "nets": {"g": None}})
    assert schedule.steps == 3 and None not in vars(schedule).values()


def test_a_search_starts_no_collective():
    group = ElasticDefaultGroup(lambda: pytest.fail("It reached the peers."), print)

    class Gathering(Layers):
        def state_dict(self):
            group.barrier()

    assert find_role(build(Gathering)[2]) is SchedulerRole.POSSIBLE


def test_the_numbers_of_a_trainer_without_a_state_dict_are_left_alone():
    class Engine:
        __init__ = DecayScheduler.__init__
        step = DecayScheduler.step

    assert find_role(build(Engine)[2]) is SchedulerRole.NONE
