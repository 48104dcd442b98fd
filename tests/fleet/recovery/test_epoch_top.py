"""A script that evaluates before each epoch's batches gets the results of an undisturbed run."""

import functools
import json

import pytest
import torch
import torch.nn.functional as F

import shoal
from shoal.errors import ExchangeFailed
from shoal.fleet.evaluation import evaluator
from shoal.fleet.state.progress import EvaluationState
from tests.fleet.small_fleet import accuracy, classes, classifier
from tests.support.threads import Ended, ThreadScript, run_workers

DATA = classes(24)
LEADER = shoal.sync.Leader(sync_every=1)


def run(world=None, *, how="break", per_rank=False, stop_at=None, best_file=None, **options):
    """With two workers, an epoch is two rounds of evaluation and two steps."""
    model = classifier()
    model.register_buffer("tops", torch.zeros(()))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", 0.5, patience=0)
    with shoal.init(model, optimizer, world=world, batch_policy="constant:12", **options) as fleet:
        best = fleet.register("best", 1e9, per_rank=per_rank)
        history = fleet.register("history", [])
        for epoch in fleet.epochs(3):
            model.tops += 1
            history.append(epoch)
            optimizer.param_groups[0]["lr"] *= 0.9
            loss = fleet.evaluate(DATA, accuracy, local_batch=6)["loss"]
            plateau.step(loss)
            if loss < best.value:
                best.value = loss
                if best_file:
                    fleet.save(best_file)
            elif how == "break":
                break
            else:
                fleet.stop()
            for x, y in fleet.batches(DATA, local_batch=6):
                fleet.backward(F.cross_entropy(model(x), y))
                if fleet.step() and fleet.step_count == stop_at:
                    fleet.stop()
            history.append(loss)
        return fleet.step_count, history, optimizer.param_groups[0]["lr"], model.state_dict()


@functools.cache
def run_undisturbed():
    return run()


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=1e-5, atol=1e-6)


def list_evaluated_steps(run_dir):
    events = map(json.loads, (run_dir / "events.jsonl").read_text().splitlines())
    return [event["step"] for event in events if event["kind"] == "evaluate"]


@pytest.mark.parametrize("exchange", [0, 3, 4, 5, 6])
@pytest.mark.parametrize("per_rank", [False, True])
@pytest.mark.fast_cases(1)
def test_all_workers_leave_and_resume(tmp_path, exchange, per_rank):
    options = {"per_rank": per_rank, "how": "stop" if per_rank else "break", "run_dir": tmp_path}
    script = ThreadScript(leaves={0: exchange, 1: exchange})
    left = run_workers(2, lambda w: run(w, **options), script)
    assert left == [Ended("left", 75)] * 2
    resumed = run_workers(2, lambda w: run(w, resume=True, **options))
    assert_same(resumed, [run_undisturbed()] * 2)


@pytest.mark.parametrize("exchange", [4, 5, 10])
@pytest.mark.fast_cases(1)
def test_a_joiner(exchange):
    assert_same(run_workers(2, run, ThreadScript(joins={1: exchange})), [run_undisturbed()] * 2)


@pytest.mark.parametrize("exchange", range(3, 8))
@pytest.mark.fast_cases(1)
def test_a_worker_that_misses_an_exchange(exchange):
    assert_same(
        run_workers(2, run, ThreadScript(failures={exchange: {1}})), [run_undisturbed()] * 2
    )


@pytest.mark.parametrize("options", [{}, {"sync": LEADER}, {"how": "stop", "per_rank": True}])
@pytest.mark.fast_cases(1)
def test_a_resume_in_mid_epoch_records_and_saves_nothing_twice(tmp_path, options, caplog):
    file = tmp_path / "best.safetensors"
    run(stop_at=5, run_dir=tmp_path, best_file=file, **options)
    saved = file.read_bytes()
    assert_same(run(run_dir=tmp_path, resume=True, best_file=file, **options), run(**options))
    assert list_evaluated_steps(tmp_path) == [0, 2, 4]
    assert file.read_bytes() == saved
    # A best score per rank is not set back, so that repeat does not try to save.
    assert (f"fleet.save did not write {file}" in caplog.text) == ("per_rank" not in options)


def test_a_break_that_only_the_repeat_takes_warns_and_loses_nothing(tmp_path, caplog):
    run(stop_at=3, per_rank=True, run_dir=tmp_path)
    run(per_rank=True, run_dir=tmp_path, resume=True)
    assert "this is too early" in caplog.text
    assert_same(run(how="stop", per_rank=True, run_dir=tmp_path, resume=True), run_undisturbed())


def test_a_checkpoint_without_scores_warns(tmp_path, monkeypatch, caplog):
    empty = EvaluationState().state_dict()
    with monkeypatch.context() as patch:
        patch.setattr(EvaluationState, "state_dict", lambda _: empty)
        run(stop_at=3, run_dir=tmp_path)
    assert_same(run(run_dir=tmp_path, resume=True)[-1], run_undisturbed()[-1])
    assert "uses the weights of step 3" in caplog.text


def test_a_checkpoint_from_inside_the_top(tmp_path):
    def count(break_in=None, **options):
        model = classifier()
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        with shoal.init(model, optimizer, run_dir=tmp_path, **options) as fleet:
            tops = fleet.register("tops", 0)
            for epoch in fleet.epochs(3):
                tops.value += 1
                optimizer.param_groups[0]["lr"] /= 2
                if epoch == break_in:
                    fleet.checkpoint()
                    break
                for _ in fleet.batches(DATA, local_batch=24):
                    fleet.skip()
        return tops.value, optimizer.param_groups[0]["lr"]

    count(break_in=1)
    assert count(resume=True) == (3, 0.125)


@pytest.mark.parametrize("missed", ["last step", "first gather", "second gather", "no gathers"])
@pytest.mark.fast_cases(1)
def test_a_worker_that_misses_a_result_changes_its_ranks_parts_once(missed, monkeypatch):
    gather_messages = evaluator.gather_messages
    missed_call = {"first gather": 2, "second gather": 3}.get(missed)
    lost = []

    def lose_result(session, messages):
        """A scripted failure would end the gather for both workers."""
        result = gather_messages(session, messages)
        is_due = session.world.number == 1 and session.worker_state.evaluation.calls == missed_call
        if is_due and not lost:
            lost.append(missed_call)
            raise ExchangeFailed("Only the peer got the result.")
        return result

    def count(world):
        model = classifier()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with shoal.init(model, optimizer, world=world) as fleet:
            shared = fleet.register("shared", [])
            own = fleet.register("own", [], per_rank=True)
            for epoch in fleet.epochs(2):
                for _ in range(2):
                    if missed != "no gathers":
                        fleet.gather(epoch)
                    shared.append(epoch)
                    own.append(epoch)
                for x, y in fleet.batches(DATA, local_batch=6):
                    fleet.backward(F.cross_entropy(model(x), y))
                    fleet.step()
                shared.append("end")
                own.append("end")
        return shared, own

    monkeypatch.setattr(evaluator, "gather_messages", lose_result)
    script = ThreadScript(failures={"last step": {3: {1}}, "no gathers": {1: {1}}}.get(missed, {}))
    expected = [0, 0, "end", 1, 1, "end"]
    assert run_workers(2, count, script) == [(expected, expected)] * 2
