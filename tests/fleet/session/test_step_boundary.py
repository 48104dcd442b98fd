"""State is captured only at a step boundary, and totals of an interrupted epoch are reported."""

import pytest
import torch
import torch.distributed as dist

import shoal
from tests.support.threads import Ended, ThreadScript, ThreadWorld, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))


def start(world, **options):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1, bias=False)
    return model, shoal.init(
        model, torch.optim.SGD(model.parameters(), 0.1), world=world, **options
    )


def train_with_swap(world, run_dir, call, in_body):
    model, fleet = start(world, run_dir=run_dir, resume=True, seed=0)
    average = fleet.register("average", torch.zeros(1, 4))

    def call_with_average():
        trained = model.weight.detach().clone()
        model.weight.data.copy_(average)
        for _ in range(2):
            if call == "evaluate":
                fleet.evaluate(X, lambda model, x: {"y": (model(x).sum(), len(x))}, local_batch=4)
            else:
                fleet.gather(1)
        model.weight.data.copy_(trained)

    with fleet:
        for _ in fleet.epochs(2):
            for x in fleet.batches(X, local_batch=4):
                fleet.backward((model(x) - 1).square().mean())
                if fleet.step():
                    if in_body:
                        call_with_average()
                    average.lerp_(model.weight.detach(), 0.5)
            if not in_body:
                call_with_average()
    return model.weight.detach(), average


@pytest.mark.slow
@pytest.mark.parametrize("exchange", [1, 2])
@pytest.mark.parametrize("in_body", [False, True])
@pytest.mark.parametrize("call", ["evaluate", "gather"])
@pytest.mark.parametrize("cause", ["preemption", "lost supervisor"])
@pytest.mark.ci_covers(2)
def test_a_stop_does_not_save_swapped_weights(
    tmp_path, monkeypatch, cause, call, in_body, exchange
):
    def run(name, script=None):
        return run_workers(2, lambda w: train_with_swap(w, tmp_path / name, call, in_body), script)

    expected = run("whole")
    if cause == "preemption":
        assert (
            run("run", ThreadScript(leaves={0: exchange, 1: exchange})) == [Ended("left", 75)] * 2
        )
    else:
        start_step = ThreadWorld.start_step

        def stop_in_a_call(world, *, shrink_only=False):
            if shrink_only and world.exchange >= exchange:
                raise shoal.ResumableStop("The supervisor is gone.")
            return start_step(world, shrink_only=shrink_only)

        with monkeypatch.context() as patch, pytest.raises(shoal.ResumableStop):
            patch.setattr(ThreadWorld, "start_step", stop_in_a_call)
            run("run")
    assert list((tmp_path / "run/checkpoints").glob("step-*"))
    torch.testing.assert_close(run("run"), expected)


def count_around_validation(world, run_dir, *, saves_in=None):
    """Change a shared part, a rank's part and a number in the model between the batches and collectives."""
    model, fleet = start(world, run_dir=run_dir, resume=True, seed=0)
    model.temperature = 1.0
    average = fleet.register("average", torch.zeros(1, 4))
    history = fleet.register("history", [], per_rank=True)
    with fleet:
        for epoch in fleet.epochs(2):
            for x in fleet.batches(X, local_batch=4):
                fleet.backward((model(x) * model.temperature - 1).square().mean())
                fleet.step()
            average.lerp_(model.weight.detach(), 0.5)
            model.temperature *= 0.5
            for call in range(10):
                history.append([fleet.rank, epoch, call])
                fleet.gather(1)
            if epoch == saves_in:
                fleet.checkpoint()
                raise InterruptedError
    return model.weight.detach(), average, history


@pytest.mark.slow
@pytest.mark.parametrize("exchange", [1, 10])
@pytest.mark.release_check
def test_a_stop_in_a_validation_does_not_repeat_what_preceded_it(tmp_path, exchange):
    def run(name, script=None):
        return run_workers(2, lambda world: count_around_validation(world, tmp_path / name), script)

    run("run", ThreadScript(leaves={0: exchange, 1: exchange}))
    run("run", ThreadScript(leaves={0: 2, 1: 2}))
    torch.testing.assert_close(run("run"), run("whole"), rtol=0, atol=0)


def test_a_checkpoint_after_the_batches_does_not_repeat_what_preceded_it(tmp_path):
    with pytest.raises(InterruptedError):
        count_around_validation(None, tmp_path / "run", saves_in=0)
    resumed = count_around_validation(None, tmp_path / "run")
    torch.testing.assert_close(resumed, count_around_validation(None, tmp_path / "whole"))


def sum_each_epoch(world, total, **options):
    model, fleet = start(world, **options)
    sums = []
    with fleet:
        for _ in fleet.epochs(2):
            samples = 0
            for x in fleet.batches(X, local_batch=2):
                fleet.backward(model(x).mean())
                samples += fleet.step() * len(x)
            sums.append(total(fleet, samples))
    return sums


def sum_with_torch(_, value):
    dist.all_reduce(tensor := torch.tensor(value))
    return int(tensor)


@pytest.mark.parametrize("total", [shoal.Fleet.all_reduce, sum_with_torch])
@pytest.mark.parametrize(
    ("script", "first"),
    [(ThreadScript(kills={0: 2}, joins={2: 3}), 12), (ThreadScript(joins={2: 2}), 16)],
)
@pytest.mark.fast_cases(1)
def test_a_sum_over_an_epoch_is_noted_only_if_it_lost_a_worker(caveats, total, script, first):
    shoal.init_process_group()
    try:
        results = run_workers(3, lambda world: sum_each_epoch(world, total), script)
    finally:
        dist.destroy_process_group()
    assert results[1] == [first, 16]
    assert (f"at {__file__}:" in caveats.getvalue()) == (first < 16)


@pytest.mark.slow
def test_a_sum_over_a_resumed_epoch_is_noted(tmp_path, caplog, caveats):
    def worker(world):
        return sum_each_epoch(world, shoal.Fleet.all_reduce, run_dir=tmp_path, resume=True)

    run_workers(1, worker, ThreadScript(leaves={0: 2}))
    assert run_workers(1, worker) == [[10, 16]]
    assert "or was resumed" in caveats.getvalue() and "or was resumed" not in caplog.text


def test_a_function_that_calls_eval_does_not_silence_the_caveat_about_totals(caveats):
    def validate(model, fleet):
        model.eval()
        return fleet.all_reduce(1)

    def worker(world):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with shoal.init(model, optimizer, world=world) as fleet:
            for _ in fleet.epochs(1):
                for x in fleet.batches(torch.ones(8, 1), local_batch=1):
                    fleet.backward(model(x).mean())
                    fleet.step()
                validate(model, fleet)

    run_workers(2, worker, ThreadScript(kills={0: 1}))
    assert "lost a worker" in caveats.getvalue()
