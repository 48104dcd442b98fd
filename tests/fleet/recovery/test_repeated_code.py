"""Code that a resume or a join runs a second time takes effect once."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import shoal
from tests.fleet.small_fleet import accuracy, classes, classifier
from tests.support.threads import ThreadScript, run_workers

DATA = classes(25)


@pytest.mark.parametrize("stop_at", [4, 6])
@pytest.mark.parametrize("sync", [None, shoal.sync.Leader(sync_every=2, pull=0.1)])
@pytest.mark.fast_cases(1)
def test_code_around_the_batches_applies_once_through_a_stop_and_a_resume(tmp_path, stop_at, sync):
    def run(stop_at=None, **options):
        model, counts = classifier(), nn.Module()
        counts.register_buffer("calls", torch.zeros(2))
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        with shoal.init(model, optimizer, sync=sync, **options) as fleet:
            fleet.register("counts", counts)
            for _ in fleet.epochs(3):
                counts.calls[0] += 1
                model[0].weight.data.mul_(0.5)
                optimizer.state.clear()
                fleet.evaluate(DATA, accuracy)
                for x, y in fleet.batches(classes(24), local_batch=8):
                    fleet.backward(F.cross_entropy(model(x), y))
                    if fleet.step() and fleet.step_count == stop_at:
                        fleet.stop()
                counts.calls[1] += 1
                if sync is None:
                    model[0].bias.data.mul_(0.5)
        return model.state_dict(), counts.calls

    run(stop_at, run_dir=tmp_path)
    torch.testing.assert_close(run(run_dir=tmp_path, resume=True), run(), rtol=0, atol=0)


@pytest.mark.parametrize("registered", [False, True])
def test_a_scheduler_whose_load_adds_is_loaded_once(tmp_path, registered):
    class AddingScheduler:
        def __init__(self, optimizer):
            self.optimizer = optimizer
            self.steps = 0
            self.step(0)

        def step(self, increment):
            self.steps += increment
            self.optimizer.param_groups[0]["lr"] = 0.1 / (1 + self.steps)

        def state_dict(self):
            return {"steps": self.steps}

        def load_state_dict(self, state):
            self.step(state["steps"])

    def run(stop_at=None, **options):
        model = classifier()
        scheduler = AddingScheduler(torch.optim.SGD(model.parameters()))
        with shoal.init(model, scheduler.optimizer, **options) as fleet:
            if registered:
                fleet.register("scheduler", scheduler)
            for _ in fleet.epochs(2):
                for x, y in fleet.batches(classes(24), local_batch=8):
                    fleet.backward(F.cross_entropy(model(x), y))
                    if fleet.step():
                        scheduler.step(1)
                    if fleet.step_count == stop_at:
                        fleet.stop()
        return model.state_dict(), scheduler.steps

    run(4, run_dir=tmp_path)
    torch.testing.assert_close(run(run_dir=tmp_path, resume=True), run(), rtol=0, atol=0)


def test_numbers_outside_the_state_dict_reach_joiners_idle_workers_and_resumes(tmp_path):
    def run(world=None, stop_at=None, **options):
        model, average = classifier(), nn.Linear(1, 1)
        model.temperature = 1.0
        average.updates = 0
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with shoal.init(
            model, optimizer, world=world, batch_policy="constant:12", **options
        ) as fleet:
            fleet.register("average", average)
            for _ in fleet.epochs(3):
                model.temperature *= 2
                for x, y in fleet.batches(DATA, local_batch=6):
                    fleet.backward(F.cross_entropy(model(x) / model.temperature, y))
                    if fleet.step():
                        average.updates += 1
                        if average.updates == stop_at:
                            fleet.stop()
        return model.temperature, average.updates

    assert run_workers(2, run, ThreadScript(joins={1: 4})) == [(8.0, 9)] * 2
    run(stop_at=4, run_dir=tmp_path)
    assert run(run_dir=tmp_path, resume=True) == (8.0, 9)


def test_a_numbers_first_change_after_a_failed_step_is_undone():
    def run(world):
        model = classifier()
        model.updates = 0
        optimizer = torch.optim.SGD(model.parameters())
        with shoal.init(model, optimizer, world=world) as fleet:
            for x, y in fleet.batches(classes(24), local_batch=4):
                optimizer.zero_grad()
                F.cross_entropy(model(x), y).backward()
                optimizer.step()
                model.updates += 1
        return model.updates

    assert run_workers(2, run, ThreadScript(failures={0: (0, 1)})) == [3, 3]


def test_a_joiner_keeps_an_assigned_number_that_the_state_does_not_carry():
    def run(world):
        model = classifier()
        model.temperature = 1.0
        seen = set()
        with shoal.init(model, torch.optim.SGD(model.parameters()), world=world) as fleet:
            for epoch in fleet.epochs(2):
                model.temperature = 0.5**epoch
                for x, y in fleet.batches(classes(24), local_batch=4):
                    model.last_input = x
                    seen.add(model.temperature)
                    fleet.backward(F.cross_entropy(model(x), y))
                    fleet.step()
        return seen

    assert run_workers(2, run, ThreadScript(joins={1: 8})) == [{1.0, 0.5}, {0.5}]


def test_the_length_of_a_cache_stays_with_its_worker():
    def run(world):
        model = classifier()
        model.length = 1
        model.register_buffer("cache", torch.zeros(1), persistent=False)
        with shoal.init(model, torch.optim.SGD(model.parameters()), world=world) as fleet:
            for _ in fleet.steps(DATA, local_batch=2, max_steps=5):
                assert len(model.cache) == model.length
                model.length += 1
                model.cache = torch.zeros(model.length)
                fleet.skip()
        return model.length

    assert run_workers(2, run, ThreadScript(joins={1: 2})) == [6, 4]


def test_a_joiner_fills_its_own_cache_of_several_tensors():
    def run(world):
        model = classifier()
        model.length = 0
        model.cache = None
        with shoal.init(model, torch.optim.SGD(model.parameters()), world=world) as fleet:
            for _ in fleet.steps(DATA, local_batch=2, max_steps=5):
                if model.length < 4:
                    model.length = 4
                    model.cache = torch.ones(4), torch.zeros(4)
                fleet.skip()
        return model.cache is not None

    assert run_workers(2, run, ThreadScript(joins={1: 2})) == [True, True]


@pytest.mark.slow
@pytest.mark.parametrize("samples", [24, 25])
@pytest.mark.parametrize("evaluate", [False, True])
@pytest.mark.parametrize("exchange", [1, 2, 3, 4])
@pytest.mark.ci_covers(2)
def test_a_worker_that_is_healed_across_an_epoch_s_end_runs_the_next_top(
    exchange, evaluate, samples
):
    def run(world=None):
        model, epochs = classifier(), []
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with shoal.init(model, optimizer, world=world, batch_policy="constant:12") as fleet:
            for epoch in fleet.epochs(3):
                epochs.append(epoch)
                model[0].weight.data.mul_(0.5)
                for x, y in fleet.batches(classes(samples), local_batch=6):
                    fleet.backward(F.cross_entropy(model(x * (epoch + 1)), y))
                    fleet.step()
                if evaluate:
                    fleet.evaluate(DATA, accuracy)
                model[0].bias.data.mul_(0.5)
                optimizer.param_groups[0]["lr"] *= 0.5
        return model.state_dict(), epochs

    found = run_workers(2, run, ThreadScript(failures={exchange: {1}}))
    torch.testing.assert_close(found, [run()] * 2)
