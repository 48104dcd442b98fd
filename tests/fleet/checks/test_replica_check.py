"""State that differs between workers is corrected, reported or refused, by its kind."""

import copy
import functools

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import shoal
from tests.fleet.small_fleet import classes, classifier
from tests.support.threads import ThreadScript, run_workers


class Run:
    """Twelve steps in two epochs. Subclasses add code at some place in the loop."""

    def __init__(self, world, **options):
        self.number = world.number if world else 0
        self.model = classifier()
        self.model.register_buffer("scale", torch.ones(()))
        self.model.register_buffer("features", torch.full((6,), self.number), persistent=False)
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.meter = nn.Linear(1, 1)
        self.build()
        with shoal.init(
            self.model, self.optimizer, world=world, batch_policy="constant:8", **options
        ) as self.fleet:
            self.after_init()
            self.fleet.register("meter", self.meter)
            for epoch in self.fleet.epochs(2):
                for x, y in self.fleet.batches(classes(48), local_batch=4):
                    logits = self.model(x + self.model.features) * self.model.scale
                    self.fleet.backward(F.cross_entropy(logits, y))
                    if self.fleet.step():
                        self.after_step(self.fleet.step_count)
                self.after_epoch(epoch)

    def build(self):
        pass

    def after_init(self):
        pass

    def after_step(self, step):
        pass

    def after_epoch(self, epoch):
        pass


def messages(caplog):
    return [
        r.getMessage()
        for r in caplog.records
        if r.levelname == "WARNING" and "join " not in r.getMessage()
    ]


def test_nonpersistent_buffers_reach_joiners_and_equal_replicas_are_silent(caplog):
    for run in run_workers(3, Run, ThreadScript(joins={2: 5}, leaves={1: 5})):
        assert not isinstance(run, Run) or not run.model.features.any()
    assert not [text for text in messages(caplog) if "differ" in text]


def test_a_difference_after_the_last_periodic_check_stops_the_run_and_is_checkpointed(tmp_path):
    class Late(Run):
        def after_step(self, step):
            self.model[0].bias.data += self.number * (step == 11)

    with pytest.raises(shoal.UsageError, match=r"differ at step 12: parameter '0\.bias'"):
        run_workers(2, functools.partial(Late, run_dir=tmp_path))
    assert not (tmp_path / "model.safetensors").exists()
    assert (tmp_path / "checkpoints" / "step-000000000012").exists()


def test_a_join_is_followed_by_a_check():
    class Joiner(Run):
        def build(self):
            self.model.register_load_state_dict_post_hook(self.spoil)

        def spoil(self, model, _):
            model[0].bias.data += self.number

    with pytest.raises(shoal.UsageError, match=r"differ at step 11: parameter '0\.bias'"):
        run_workers(2, Joiner, ThreadScript(joins={1: 10}))


@pytest.mark.parametrize("stops_early", [False, True])
def test_weights_that_the_primary_loads_after_training_are_only_a_warning(stops_early, caplog):
    class Best(Run):
        def after_epoch(self, epoch):
            if stops_early:
                self.fleet.stop()
            if (stops_early or epoch == 1) and self.fleet.is_primary:
                self.model[0].bias.data.zero_()

    assert not run_workers(2, Best)[0].model[0].bias.any()
    assert "The parameter '0.bias' differs between t0 and t1" in caplog.text


@pytest.mark.parametrize(
    ("find", "expected"),
    [
        (lambda run: run.meter.bias, "The registered state 'meter.bias' differs"),
        (lambda run: run.model.features, "The buffer 'features' differs"),
        (
            lambda run: run.optimizer.state[run.model[0].bias].setdefault("seen", torch.zeros(2)),
            "The optimizer state '0.bias.seen' differs",
        ),
        (lambda run: run.model.scale, "Buffer scale was edited between steps"),
    ],
)
@pytest.mark.fast_cases(1)
def test_state_per_worker_gets_one_warning(find, expected, caplog):
    class PerWorker(Run):
        def after_step(self, step):
            find(self).data += self.number

    first, second = run_workers(2, PerWorker)
    torch.testing.assert_close(first.model.state_dict(), second.model.state_dict())
    (message,) = messages(caplog)
    assert expected in message


def test_equal_edits_and_rounding_are_silent(caplog):
    class Rounded(Run):
        def after_step(self, step):
            self.model.scale *= 0.9
            self.meter.weight.data *= 1 + self.number * 2**-22

    run_workers(2, Rounded)
    assert not messages(caplog)


@pytest.mark.parametrize("registered", [False, True])
def test_a_copy_of_weights_that_rank_zero_replaces_gets_a_warning(registered, caplog):
    class Target(Run):
        def build(self):
            self.model[0].weight.data += self.number * (1 + registered)

        def after_init(self):
            self.target = copy.deepcopy(self.model)
            if registered:
                self.meter = self.target

    run_workers(2, Target)
    assert ("the script holds a copy of it" in caplog.text) != registered


def test_a_state_that_cannot_be_stored_is_reported_at_the_first_step(tmp_path):
    class Unstorable(Run):
        def build(self):
            self.optimizer.register_step_post_hook(
                lambda optimizer, *_: optimizer.state[self.model[0].bias].update(f=print)
            )

        def after_step(self, step):
            steps.append(step)

    steps = []
    with pytest.raises(shoal.UsageError, match="holds a builtin_function_or_method"):
        Unstorable(None, run_dir=tmp_path)
    assert not steps
    assert Unstorable(None).fleet.step_count == 12


@pytest.mark.parametrize(
    ("policy", "advice"),
    [
        ("constant:12", "--batch-policy split:12 instead"),
        ("split:12", "values that all workers share"),
    ],
)
def test_a_loop_that_has_an_all_reduce_is_not_told_to_add_one(policy, advice, caplog):
    def worker(world):
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with shoal.init(model, optimizer, world=world, batch_policy=policy) as fleet:
            centre = fleet.register("centre", torch.zeros(1))
            for x in fleet.steps(torch.arange(48.0)[:, None], local_batch=4, max_steps=3):
                torch.distributed.all_reduce(total := x.sum())
                centre += total + fleet.rank
                fleet.backward(model(x).mean())
                fleet.step()

    shoal.init_process_group()
    try:
        run_workers(2, worker)
    finally:
        torch.distributed.destroy_process_group()
    (message,) = [text for text in messages(caplog) if "differs between" in text]
    assert advice in message and "fleet.all_reduce" not in message
