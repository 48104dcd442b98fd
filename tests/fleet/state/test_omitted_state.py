"""State that no ``state_dict`` holds gives the plain loop's result through a join and a resume."""

import random

import numpy as np
import pytest
import torch
from torch import nn

import shoal
from tests.support.threads import ThreadScript, run_workers

X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))


class HalvesInEval(nn.Module):
    def forward(self, x):
        return x if self.training else x / 2


class Script:
    """Three epochs of four steps. Subclasses add the code under test."""

    def __init__(self):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 4), HalvesInEval(), nn.Linear(4, 1))
        self.optimizer = self.build()

    def build(self):
        return torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.5)

    def start_epoch(self, epoch):
        pass

    def end_step(self):
        pass

    def loss(self, x):
        return (self.model(x) - x[:, :1].sin()).square().mean()

    def train_plain(self):
        for epoch in range(3):
            self.start_epoch(epoch)
            for x in X.split(8):
                self.loss(x).backward()
                self.optimizer.step()
                self.optimizer.zero_grad()
                self.end_step()
        return self.model.state_dict()

    def train(self, stop_at=None, **options):
        with shoal.init(self.model, self.optimizer, batch_policy="constant:8", **options) as fleet:
            for epoch in fleet.epochs(3):
                self.start_epoch(epoch)
                for x in fleet.batches(X, local_batch=4, shuffle=False):
                    fleet.backward(self.loss(x))
                    if fleet.step():
                        self.end_step()
                        if fleet.step_count == stop_at:
                            fleet.stop()
        return self.model.state_dict()


class NoamScheduler:
    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.steps = 0

    def step(self):
        self.steps += 1
        self.optimizer.param_groups[0]["lr"] = 0.1 * min(self.steps**-0.5, self.steps / 8)


class SchedulerWithoutState(Script):
    def build(self):
        self.scheduler = NoamScheduler(super().build())
        return self.scheduler.optimizer

    def end_step(self):
        self.scheduler.step()


class SlowWeightsSGD(torch.optim.SGD):
    steps = 0
    slow = None

    def step(self):
        parameters = self.param_groups[0]["params"]
        self.slow = self.slow or [[p.detach().clone() for p in parameters]]
        super().step()
        self.steps += 1
        if self.steps % 5 == 0:
            for parameter, slow in zip(parameters, self.slow[0], strict=True):
                parameter.data.copy_(slow.lerp_(parameter.data, 0.5))


class OptimizerAttributes(Script):
    def build(self):
        return SlowWeightsSGD(self.model.parameters(), lr=0.1)


class GeneratorsInTheModel(Script):
    def build(self):
        self.model.first = torch.Generator().manual_seed(1)
        self.model.second = random.Random(2)
        self.model.third = np.random.default_rng(3)
        self.model.fourth = np.random.RandomState(4)
        return super().build()

    def end_step(self):
        model = self.model
        noise = model.second.random() + model.third.random() + model.fourth.random()
        model[0].bias.data.add_(torch.randn(4, generator=model.first) * noise, alpha=0.01)


class EvalModeFromOneEpoch(Script):
    def start_epoch(self, epoch):
        if epoch == 1:
            self.model[1].eval()


class TrainModeAgain(Script):
    def start_epoch(self, epoch):
        self.model.train(epoch != 1)


class RemovedParameters(Script):
    def start_epoch(self, epoch):
        if epoch == 1:
            self.model[0].requires_grad_(False)
            for parameter in self.model[0].parameters():
                self.optimizer.state.pop(parameter, None)
            group = self.optimizer.param_groups[0]
            group["params"] = [p for p in group["params"] if p.requires_grad]


@pytest.mark.parametrize("script", Script.__subclasses__())
@pytest.mark.fast_cases(1)
def test_a_join_and_resumes_give_the_plain_result(script, tmp_path):
    expected = script().train_plain()
    for result in run_workers(2, lambda w: script().train(world=w), ThreadScript(joins={1: 9})):
        torch.testing.assert_close(result, expected)
    for stop_at in (6, 8, None):
        result = script().train(stop_at, run_dir=tmp_path, resume=True)
    torch.testing.assert_close(result, expected)


def test_generators_that_are_seeded_per_worker_stay_different():
    def run(world):
        script = Script()
        script.model.noise = random.Random(world.number)
        script.train(world=world)
        return script.model.noise.random()

    expected = [random.Random(number).random() for number in range(2)]
    assert run_workers(2, run, ThreadScript(joins={1: 2})) == expected


def test_a_checkpoint_during_an_evaluation_does_not_resume_in_eval_mode(tmp_path):
    def run(stop_at):
        script = Script()
        with shoal.init(script.model, script.optimizer, run_dir=tmp_path, resume=True) as fleet:
            for _ in fleet.steps(X, local_batch=8, max_steps=4):
                assert script.model.training
                if fleet.skip() and fleet.step_count == stop_at:
                    script.model.eval()
                    fleet.checkpoint()
                    fleet.stop()
        return fleet.step_count

    assert [run(2), run(None)] == [2, 4]


class InitializedFromData(nn.Linear):
    """Like an ActNorm, it initializes itself in its first pass unless it has been loaded."""

    def __init__(self):
        super().__init__(1, 1)
        nn.init.ones_(self.weight)
        nn.init.zeros_(self.bias)
        self.is_initialized = False
        self.register_load_state_dict_post_hook(lambda own, _: setattr(own, "is_initialized", True))

    def forward(self, x):
        if not self.is_initialized:
            nn.init.constant_(self.bias, 3.0)
            self.is_initialized = True
        return super().forward(x)


def test_starting_with_equal_weights_runs_no_load_hook():
    def worker(world):
        model = InitializedFromData()
        with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.5), world=world) as fleet:
            for x in fleet.steps(torch.ones(4, 1), local_batch=1, max_steps=1):
                fleet.backward(model(x).mean())
                fleet.step()
        return model.bias.item()

    assert run_workers(2, worker, ThreadScript()) == [2.5, 2.5]
