"""What the loop body does after a step takes effect once per step, on every worker."""

import random

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim.swa_utils import AveragedModel

import shoal
from shoal.data import Order
from tests.fleet.small_fleet import accuracy, classes, classifier, same_bits, train
from tests.support.threads import Ended, ThreadScript, run_workers
from tests.survivors import survivors

DATA = classes(25)  # with a global batch of 12, an epoch's last step has one sample


def after_step(model, ema):
    with torch.no_grad():
        model[0].weight.clamp_(-0.3, 0.3)
    ema.update_parameters(model)


def plain_run():
    model = classifier()
    ema, optimizer, losses = AveragedModel(model), torch.optim.SGD(model.parameters(), lr=0.5), {}
    for epoch in range(3):
        for rows in torch.as_tensor(Order(n=25, seed=0, epoch=epoch).take(0, 25)).split(12):
            optimizer.zero_grad()
            F.cross_entropy(model(DATA[0][rows]), DATA[1][rows]).backward()
            optimizer.step()
            losses[len(losses) + 1] = F.cross_entropy(model(DATA[0]), DATA[1]).item()
            after_step(model, ema)
    return ema.state_dict(), losses


def fleet_run(world=None, *, evaluate=False, fail_at=None, **options):
    model = classifier()
    ema, optimizer, losses = AveragedModel(model), torch.optim.SGD(model.parameters(), lr=0.5), {}
    with shoal.init(
        model, optimizer, world=world, batch_policy="constant:12", seed=0, **options
    ) as fleet:
        fleet.register("ema", ema)
        for _ in fleet.epochs(3):
            for x, y in fleet.batches(DATA, local_batch=4):
                if fleet.step_count == fail_at:
                    raise MemoryError
                fleet.backward(F.cross_entropy(model(x), y))
                if fleet.step():
                    if evaluate:
                        losses[fleet.step_count] = fleet.evaluate(DATA, accuracy, local_batch=7)[
                            "loss"
                        ]
                    after_step(model, ema)
    return ema.state_dict(), losses


@pytest.mark.slow
@pytest.mark.parametrize("evaluate", [False, True])
@pytest.mark.parametrize("exchange", range(1, 10))
@pytest.mark.parametrize("event", ["failures", "kills", "joins", "leaves"])
@pytest.mark.ci_covers(2)
def test_ema_clamping_and_evaluation_match_the_plain_loop(event, exchange, evaluate):
    script = ThreadScript(**{event: {exchange: {1}} if event == "failures" else {2: exchange}})
    expected_ema, expected_losses = plain_run()
    results = run_workers(3, lambda world: fleet_run(world, evaluate=evaluate), script)
    assert len(results[0][1]) == (9 if evaluate else 0)
    for ema, losses in survivors(results, script):
        torch.testing.assert_close(ema, expected_ema)
        assert losses == pytest.approx({step: expected_losses[step] for step in losses}, abs=1e-5)


def test_the_only_worker_with_samples_passes_on_its_state_before_it_leaves():
    results = run_workers(3, fleet_run, ThreadScript(leaves={0: 2}))
    assert results[0] == Ended("left", 0)
    torch.testing.assert_close(results[1][0], plain_run()[0])


@pytest.mark.slow
def test_rank_zero_follows_an_evaluation_after_a_step_that_it_saw_fail():
    results = run_workers(3, lambda w: fleet_run(w, evaluate=True), ThreadScript(failures={4: {0}}))
    ema, losses = plain_run()
    assert 2 not in results[0][1] and results[1][1][2] == pytest.approx(losses[2])
    torch.testing.assert_close(results[0][0], ema)


@pytest.mark.parametrize(
    "sync", [shoal.sync.AllReduce(), shoal.sync.Leader(sync_every=2, pull=0.1)]
)
@pytest.mark.fast_cases(1)
def test_checkpoints_include_the_loop_body(tmp_path, sync):
    options = {"run_dir": tmp_path, "checkpoint_seconds": 1e-9, "sync": sync}
    with pytest.raises(MemoryError):
        fleet_run(fail_at=5, **options)
    assert list((tmp_path / "checkpoints").iterdir())
    torch.testing.assert_close(fleet_run(resume=True, **options)[0], plain_run()[0])


@pytest.mark.parametrize("draw", [np.random.rand, random.random])
@pytest.mark.fast_cases(1)
def test_numpy_and_random_draws_resume(tmp_path, draw):
    def loss(model, batch):
        return F.cross_entropy(model(batch[0] * draw()), batch[1])

    def run(**options):
        np.random.seed(0)
        random.seed(0)
        return train(loss=loss, **options)

    run(run_dir=tmp_path, until=5)
    resumed, next_draw = run(run_dir=tmp_path, resume=True), draw()
    assert same_bits(resumed.model, run().model)
    assert next_draw == draw()


def test_diverging_replicas_name_the_parameter_and_the_advice_works():
    def worker(world, max_norm):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(64, 8, max_norm=max_norm), nn.Linear(8, 2))
        with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.5), world=world) as fleet:
            for x in fleet.steps(torch.arange(64), local_batch=8, max_steps=6):
                fleet.backward(model(x).square().mean())
                if fleet.step() and max_norm is None:
                    model[0].weight.data.renorm_(2, 0, 1.0)
        return model

    with pytest.raises(shoal.UsageError, match=r"Replicas differ at step 2: parameter '0\.weight'"):
        run_workers(2, lambda world: worker(world, 1.0))
    assert same_bits(*run_workers(2, lambda world: worker(world, None)))


def test_a_rounding_difference_between_replicas_is_corrected():
    def worker(world):
        def loss(model, batch):
            if (world.number, world.exchange) == (1, 0):
                model[0].weight.data.mul_(1 + 2**-22)
            return F.cross_entropy(model(batch[0]), batch[1])

        return train(world, data=classes(64), loss=loss).model

    assert same_bits(*run_workers(2, worker))


@pytest.mark.parametrize("joins_at", range(1, 7))
@pytest.mark.fast_cases(1)
def test_per_epoch_changes_apply_once_through_a_join_and_a_stop(joins_at):
    def worker(world):
        model, counts = classifier(), nn.Module()
        counts.register_buffer("calls", torch.zeros(2))
        with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), world=world) as fleet:
            fleet.register("counts", counts)
            for epoch in fleet.epochs(9):
                counts.calls[0] += 1
                for _ in fleet.batches(classes(24), local_batch=4):
                    fleet.skip()
                counts.calls[1] += 1
                if epoch == 3 and world.number == 2:
                    fleet.stop()
        return counts.calls.tolist()

    assert run_workers(3, worker, ThreadScript(joins={2: joins_at})) == [[4, 4]] * 3


def test_a_gradient_hook_gets_a_warning(caplog):
    def worker(world):
        model = classifier()
        model[0].weight.register_hook(lambda gradient: gradient.clamp(-1, 1))
        train(world, model=model, epochs=1)

    run_workers(2, worker)
    assert "gradient hook of 0.weight" in caplog.text
