"""The code between epochs takes effect once, whichever worker sees a collective fail or comes late."""

import itertools

import pytest
import torch

import shoal
from shoal.errors import ExchangeFailed
from shoal.fleet.checks import consistency
from shoal.fleet.evaluation import evaluator
from tests.support.threads import ThreadScript, ThreadWorld, run_workers

EPOCHS = 2
STEPS_PER_EPOCH = 2


def train(world, epoch_end, stop_step=None):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1).double()
    data = torch.randn(4 * STEPS_PER_EPOCH, 2).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    shared, own, scores = {"count": 0}, {"count": 0}, []
    with shoal.init(model, optimizer, world=world, batch_policy="constant:4") as fleet:
        fleet.register("shared", shared)
        fleet.register("own", own, per_rank=True)
        fleet.register("scores", scores)
        for _ in fleet.epochs(EPOCHS):
            for x in fleet.batches(data, local_batch=2, shuffle=False):
                assert model.training
                fleet.backward(model(x).square().mean())
                fleet.step()
                if fleet.step_count == stop_step:
                    fleet.stop()
            for action in epoch_end.split():
                if action == "change":
                    model.weight.data.mul_(0.9)
                    scheduler.step()
                    shared["count"] += 1
                    own["count"] += 1
                elif action == "evaluate":
                    scores.append(fleet.evaluate(data, measure, local_batch=4)["mean"])
                elif action == "evaluate_swapped":
                    trained = model.weight.detach().clone()
                    model.weight.data.fill_(1.0)
                    scores.append(fleet.evaluate(data, measure, local_batch=4)["mean"])
                    model.weight.data.copy_(trained)
                elif action == "gather":
                    fleet.gather(0)
                elif (
                    action == "stop"
                    or (action == "stop_on_rank_0" and fleet.rank == 0)
                    or (action == "stop_at_count_2" and shared["count"] == 2)
                ):
                    fleet.stop()
            if epoch_end.endswith("break") or (epoch_end.endswith("leave_rank_1") and fleet.rank):
                break
        if "change_after_loop" in epoch_end:
            model.weight.data.mul_(0.5)
            fleet.gather(0)
    return model.state_dict(), optimizer.param_groups[0]["lr"], shared, own, scores


def measure(model, x):
    assert not model.training
    return {"mean": (model(x).sum(), len(x))}


# The code after the batches, and the steps and other collectives of a run with it.
EPOCH_ENDS = {
    "change": 4,
    "change stop": 2,
    "change break": 2,
    "evaluate change": 6,
    "change evaluate": 6,
    "evaluate_swapped": 6,
    "change stop_at_count_2 evaluate": 6,
    "change gather change evaluate change": 8,
}


@pytest.mark.parametrize(
    ("epoch_end", "failure"),
    [(code, failure) for code, count in EPOCH_ENDS.items() for failure in range(count)],
)
@pytest.mark.fast_cases(1)
def test_the_code_after_the_batches_takes_effect_once(epoch_end, failure):
    script = ThreadScript(failures={failure: [0]})
    results = run_workers(2, lambda world: train(world, epoch_end), script)
    torch.testing.assert_close(results, [train(None, epoch_end)] * 2)


@pytest.mark.parametrize(
    ("epoch_end", "stop_step", "failure"),
    [
        ("evaluate change", None, 2),
        ("evaluate change", None, 5),
        ("change gather change evaluate change", None, 2),
        ("evaluate change break", None, 2),
        ("evaluate change", 1, 2),
    ],
)
@pytest.mark.fast_cases(1)
def test_one_worker_misses_the_result_of_an_evaluation(monkeypatch, epoch_end, stop_step, failure):
    # A ThreadScript fails the first of a gather's two reductions, so the peers would fail as well.
    gather_messages = evaluator.gather_messages
    lost = []

    def gather_and_lose(session, messages):
        exchange = session.world.exchange
        result = gather_messages(session, messages)
        if (session.world.number, exchange) == (0, failure):
            lost.append(exchange)
            raise ExchangeFailed("The result was lost.")
        return result

    expected = train(None, epoch_end, stop_step)
    monkeypatch.setattr(evaluator, "gather_messages", gather_and_lose)
    results = run_workers(2, lambda world: train(world, epoch_end, stop_step))
    assert lost == [failure]
    torch.testing.assert_close(results, [expected] * 2)


def test_the_worker_that_saw_the_failure_may_stop_alone():
    code = "change stop_on_rank_0"
    results = run_workers(2, lambda world: train(world, code), ThreadScript(failures={1: [0]}))
    torch.testing.assert_close(results[0], train(None, code))
    torch.testing.assert_close(results[1][:3], results[0][:3])


def test_the_code_before_the_break_of_a_peer_alone_takes_effect_once():
    script = ThreadScript(failures={1: [0]})
    results = run_workers(2, lambda world: train(world, "change leave_rank_1"), script)
    torch.testing.assert_close(results[0], train(None, "change"))


def test_one_worker_misses_a_stop():
    code = "evaluate_swapped change"
    results = run_workers(2, lambda world: train(world, code, 1), ThreadScript(failures={1: [0]}))
    torch.testing.assert_close(results, [train(None, code, 1)] * 2)


@pytest.mark.parametrize(
    ("workers", "missed"),
    [(2, 0), (3, 1), (3, 3)],
    ids=["final barrier", "first epoch's last catch-up", "second epoch's last catch-up"],
)
@pytest.mark.fast_cases(1)
def test_one_worker_misses_a_gather_of_shoals_own(monkeypatch, workers, missed):
    gather_messages = consistency.gather_messages
    calls = itertools.count()

    def gather_and_lose(session, messages):
        result = gather_messages(session, messages)
        if session.world.number == 0 and next(calls) == missed:
            raise ExchangeFailed("The result was lost.")
        return result

    code = "change evaluate_swapped change_after_loop"
    expected = train(None, code)
    monkeypatch.setattr(consistency, "gather_messages", gather_and_lose)
    results = run_workers(workers, lambda world: train(world, code))
    assert next(calls) > missed
    torch.testing.assert_close(results, [expected] * workers)


@pytest.mark.parametrize("code", ["change break", "change stop break", "change stop"])
@pytest.mark.fast_cases(1)
def test_a_worker_that_joins_after_the_last_body_gets_the_peers_result(code):
    results = run_workers(3, lambda world: train(world, code), ThreadScript(joins={2: 2}))
    torch.testing.assert_close([result[:3] for result in results], [train(None, code)[:3]] * 3)


def test_ordinary_steps_have_no_vote(monkeypatch):
    voted = set()
    monkeypatch.setattr(ThreadWorld, "vote", lambda world: voted.add(world.exchange))
    run_workers(2, lambda world: train(world, "evaluate"))
    # Each epoch has two steps and an evaluation. The final barrier follows.
    assert voted == {1, 2, 4, 5, 6}


def test_a_world_without_a_vote_still_heals(monkeypatch):
    monkeypatch.delattr(ThreadWorld, "vote")
    script = ThreadScript(failures={1: [0], 3: [1]})
    results = run_workers(2, lambda world: train(world, "change"), script)
    torch.testing.assert_close(results, [train(None, "change")] * 2)


def test_a_repeat_in_a_world_without_a_vote_is_reported(monkeypatch, caplog):
    monkeypatch.delattr(ThreadWorld, "vote")
    run_workers(2, lambda world: train(world, "evaluate"), ThreadScript(failures={1: [0]}))
    assert "needs a vote() method" in caplog.text
