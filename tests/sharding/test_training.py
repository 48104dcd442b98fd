"""An FSDP2 script trains as plain PyTorch does on the committed batches, whichever workers fail."""

import json
import os
import random
import signal
import time

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from tests.launcher.supervised import until
from tests.sharding.harness import read_rows
from tests.support.processes import reserve_port

pytestmark = pytest.mark.processes

TWO_BY_TWO = "--replica-size 2 --workers 4:4"


@pytest.mark.release_check
def test_a_kill_at_any_place_of_a_step_restarts_only_that_worker(run):
    places = ["forward", "backward", "unreduced", "reduced", "clip", "vote", "voted", "update"]
    faults = " ".join(f"{1 + 2 * i + i // 3}:{i % 4}:{place}" for i, place in enumerate(places))
    run.start(
        TWO_BY_TWO, FAULTS=faults, EPOCHS=3, MODE="evaluate,validate,save,count"
    ).wait().check(3)

    assert run.exits == {"killed": len(places), "finished": 4}
    assert not run.events("resume")
    assert "unequal shares of this step" in run.output
    dcp_to_torch_save(run.directory / "saved", run.directory / "saved.pt")
    run.check_weights(torch.load(run.directory / "saved.pt")["model"])
    run.check_weights(torch.load(run.directory / "whole.pt"))


def test_the_script_s_files_hold_true_weights_wherever_a_worker_is_lost(run):
    """In a save inside a step, as the writer whose replacement repeats the epoch's top, and between steps."""
    faults = "1:1:dcp 4:0:backward 7:3:dcp"
    run.start(TWO_BY_TWO, FAULTS=faults, EPOCHS=1, MODE="saves").wait().check(1)

    assert len(run.logs("fault")) == 3 and "crash" not in run.exits
    assert len(list(run.directory.glob("dcp-*"))) == 5
    heads = list(run.directory.glob("head-*"))
    assert len(heads) == 10
    for path in heads:
        expected = run.by_step[int(path.stem.split("-")[-1])]["head.weight"]
        torch.testing.assert_close(torch.load(path), expected)
    for name in "top-0", "open-0", "open-1", "open-2", "end-7":
        dcp_to_torch_save(run.directory / f"dcp-{name}", run.directory / "saved.pt")
        saved = torch.load(run.directory / "saved.pt")
        torch.testing.assert_close(saved, dict(run.by_step[int(name[-1])]))


def test_random_branches_agree_within_a_replica_or_are_refused(run):
    output = run.start(TWO_BY_TWO, "branches.py").wait(2).output

    assert "Epoch 0 equals plain PyTorch" in output
    assert "counts each of them 2 times" in output
    assert "ran different layers of the sharded model" in output


@pytest.mark.release_check
def test_a_frozen_teacher_is_sharded_without_the_flag(run):
    assert run.start("--workers 2", "teacher.py").wait().exits == {"finished": 2}


def test_an_hsdp_script_accumulates_unequal_shares_over_sockets(run):
    """A holder of the other shard dies while the first replacement gets its state."""
    variables = {"MODE": "hsdp,explicit,stream", "POLICY": "constant:20", "SOCKETS": 1}
    run.start(TWO_BY_TWO, FAULTS="2:1:backward 2:2:recovery", **variables).wait().check(2)

    assert any(row["filler"] for row in run.logs("batch"))
    assert run.exits == {"killed": 2, "finished": 4}
    assert not run.events("fleet_lost")


def test_a_split_batch_gives_each_shard_one_pass(run):
    """Four workers get 3, 3, 2 and 2 samples, and the one replica that is left 5 each."""
    options = "--replica-size 2 --workers 2:4"
    history = run.start(options, FAULTS="2:1:backward", POLICY="split:10", EPOCHS=1).wait().check(1)

    assert {len(commit["index"]) for commit in history[:-1]} == {10}
    assert {2, 3, 5} <= {len(row["index"]) for row in run.logs("batch")}


def test_replicas_of_one_worker_train_through_kills(run):
    variables = {"FULL": 2, "EPOCHS": 1, "MODE": "evaluate,validate,save", "POLICY": "constant:12"}
    options = "--replica-size 1 --workers 2:2 --checkpoint-every 0.01"
    run.start(options, FAULTS="1:1:backward 4:0:vote", **variables).wait().check(1)

    assert run.exits == {"killed": 2, "finished": 2}
    assert any(row["filler"] for row in run.logs("batch"))
    assert run.events("checkpoint") and not run.events("resume")
    assert [row["committed"] for row in run.events("doubt")] == [True]  # in the second kill
    dcp_to_torch_save(run.directory / "saved", run.directory / "saved.pt")
    run.check_weights(torch.load(run.directory / "saved.pt")["model"])
    run.check_weights(torch.load(run.directory / "whole.pt"))


def test_survivors_agree_on_a_vote_that_reached_only_some(run):
    faults = "1:1:half0 2:1:half02 3:0:half1 4:2:half013 7:1:stop_epoch"
    run.start(TWO_BY_TWO, FAULTS=faults, MODE="validate").wait().check(1)

    assert run.exits == {"killed": 4, "finished": 4}
    assert {row["committed"] for row in run.events("doubt")} == {True}
    assert len(run.logs("score")) == 4  # No worker has entered the next epoch.


@pytest.mark.release_check
def test_one_replica_trains_on_while_the_lost_worker_s_partner_is_a_spare(run):
    options = "--replica-size 2 --workers 2:4"
    run.start(
        options, FAULTS="1:1:backward", EPOCHS=1, PAUSE=1, POLICY="constant:4", MODE="per_rank"
    )
    run.until(lambda last: last["step"] > 1 and last["workers"] == 4)
    history = run.hurry().wait().check(1)

    assert {commit["workers"] for commit in history} == {2, 4}
    assert run.exits == {"killed": 1, "finished": 4}
    assert [row["names"] for row in run.events("kill")] == [["w1"]]
    assert [row["worker"] for row in run.events("spare")] == ["w2"]
    expected = {rank: sum(commit["workers"] > rank for commit in history) for rank in range(4)}
    assert {row["rank"]: row["steps"] for row in run.logs("own_steps")} == expected


@pytest.mark.release_check
def test_a_replica_is_replaced_although_an_epoch_is_shorter_than_a_worker_s_start(run):
    """The spare has missed an epoch's end when the replacement comes, so it starts again too."""
    variables = {"FAULTS": "1:1:backward", "EPOCHS": 100, "PAUSE": 0.2, "POLICY": "split:99"}
    run.start("--replica-size 2 --workers 2:4", **variables)
    run.until(lambda last: last["step"] > 2 and last["workers"] == 4)
    run.hurry().wait().check(100)

    assert run.exits == {"killed": 1, "no-replica": 1, "finished": 4}
    assert [row["names"] for row in run.events("kill")] == [["w1"]]
    assert "Rendezvous failed" not in run.output


@pytest.mark.release_check
def test_a_run_grows_from_one_replica_and_ends_with_a_spare(run):
    run.start("--replica-size 2 --workers 2", EPOCHS=5, PAUSE=0.7, MODE="explicit,scaling")
    run.until(lambda last: True)
    run.command("resize", "run", 4)
    run.until(lambda last: last["workers"] == 4)
    run.command("resize", "run", 3)

    def list_spares():
        workers = json.loads(run.command("status", "run", "--json"))["workers"]
        return [worker["shard"] for worker in workers if worker["phase"] == "spare"]

    assert until(list_spares, "a spare", 30) == [0]
    history = run.hurry().wait().check(5)
    assert {(commit["workers"], commit["multiplier"]) for commit in history} == {
        (2, 1),
        (4, 2**0.5),
    }
    assert [row["rank"] for row in run.logs("start")].count(0) == 1
    assert not run.events("kill") and "Traceback" not in run.output


def test_a_single_replica_restarts_after_a_kill_and_stops_with_a_checkpoint(run):
    options = "--replica-size 2 --workers 2 --checkpoint-every 0.01"
    variables = {"FULL": 2, "EPOCHS": 1, "MODE": "validate_steps"}
    run.start(options, FAULTS="5:1:backward 9:1:term", **variables).wait(75)
    run.start(f"{options} --resume", **variables).wait().check(1)

    assert run.events("resume")[-1]["step"] == 9
    assert "starts with a single replica" in run.output and "Traceback" not in run.output
    assert run.exits["no-replica"] == 2 and "crash" not in run.exits


MISTAKES = {
    "1:3:drift": "parameter 'blocks.0.up.bias' differs by up to 1 between w1 and w3",
    "1:0:lone_forward": "Worker w0 is evaluating while w1 is training",
}


@pytest.mark.parametrize("fault", MISTAKES)
@pytest.mark.ci_cases("1:0:lone_forward")
def test_a_mistake_on_one_worker_is_named(run, fault):
    assert MISTAKES[fault] in run.start(TWO_BY_TWO, FAULTS=fault).wait(2).output


def test_a_frozen_sharded_reference_is_not_state(run):
    output = run.start("--replica-size 2 --workers 2:2", "frozen_reference.py").wait().output

    assert "shoal warning" not in output


def test_state_that_a_checkpoint_would_lose_is_named(run):
    output = run.start("--replica-size 2 --workers 2", MODE="lost_state").wait().output

    assert "'first.value' differs between w0 and w1" in output
    assert 'register("average"' in output and 'register("weights"' not in output


def test_what_cannot_be_sharded_is_refused_by_name(run):
    output = run.start("--replica-size 2 --workers 2", "refusals.py").wait(2).output

    assert "only some dimensions of a mesh" in output
    assert "DTensors of its own, as under tensor parallelism" in output
    assert "but the model is not sharded" in output
    assert "does not cover the trained parameter 1.weight" in output
    assert "Cannot combine --replica-size with a sync rule" in output


def test_an_fsdp_script_without_the_flag_is_told_its_name(run):
    assert "shoal run --replica-size K" in run.start("--workers 4", MODE="hsdp").wait(2).output


@pytest.mark.release_check
@pytest.mark.parametrize("step", [1, 3])
def test_a_loop_that_clears_gradients_first_is_resumed(run, step):
    """The worker that stops has not cleared its gradients, and the other shard's has."""
    options = "--replica-size 2 --workers 2"
    variables = {"FULL": 2, "EPOCHS": 1, "MODE": "clears_first"}
    run.start(options, FAULTS=f"{step}:1:stop", **variables).wait()
    run.start(f"{options} --resume", **variables).wait().check(1)

    assert [event["step"] for event in run.events("resume")] == [step]
    assert "adds to zeros" not in run.output


@pytest.mark.release_check
def test_one_replica_trains_on_after_a_sigterm_to_the_other(run):
    run.start("--replica-size 2 --workers 2:4", FAULTS="2:1:term").wait().check(2)

    assert run.logs("fault") and not (run.events("resume") or run.events("kill"))


@pytest.mark.release_check
def test_another_holder_writes_the_final_checkpoint_of_a_lost_writer(run):
    run.start(TWO_BY_TWO, FAULTS="7:1:checkpoint", EPOCHS=1).wait().check(1)

    assert run.exits == {"killed": 1, "finished": 3}
    assert (run.directory / "run/checkpoints/step-000000000007/manifest.json").exists()


@pytest.mark.release_check
def test_a_surplus_spare_takes_the_shard_that_two_leavers_held(run):
    variables = {"FAULTS": "1:1:term 1:3:term", "FULL": 6, "EPOCHS": 1, "POLICY": "constant:4"}
    run.start("--replica-size 2 --workers 2:6", PAUSE=1, **variables)
    run.until(lambda last: last["workers"] == 4 and run.exits["no-replica"])
    run.hurry().wait().check(1)

    assert not run.events("resume")


@pytest.mark.release_check
def test_an_exception_a_hang_a_kill_in_an_evaluation_and_a_stop_of_one_worker(run):
    faults = "1:1:raise 4:2:hang 7:3:forward 9:1:stop"
    run.start(f"{TWO_BY_TWO} --hang-seconds 5", FAULTS=faults, MODE="evaluate").wait()

    assert len(run.check()) == 9
    assert run.exits == {"crash": 1, "hang": 1, "killed": 1, "no-replica": 1, "finished": 4}


@pytest.mark.release_check
def test_a_second_launcher_adds_a_replica(run):
    port = reserve_port()
    variables = {"EPOCHS": 6, "PAUSE": 0.5, "SHOAL_TOKEN": "0123456789abcdef" * 2}
    # Rank 0 dies in the first step of four workers, and rank 3 once there are four again.
    variables |= {"FAULTS": "1:0:backward 1:3:update", "POLICY": "constant:16"}
    run.start(f"--replica-size 2 --workers 2 --port {port}", **variables).until(lambda last: True)
    run.start(f"--join 127.0.0.1:{port} --workers 2", **variables)
    run.until(lambda last: last["workers"] == 4)
    run.hurry().wait().wait().check(6)

    assert len(run.logs("fault")) == 2 and not run.events("resume")


@pytest.mark.release_check
@pytest.mark.timeout(300)
@pytest.mark.parametrize("workers", ["4:4", "2:4"])
def test_kills_at_random_moments(run, workers):
    """Each kills one worker, or two of different shards."""
    chance = random.Random(0)
    options = f"--replica-size 2 --workers {workers} --max-restarts 100"
    run.start(options, EPOCHS=1000, MODE="evaluate")
    killed_at = 0.0

    def list_ranks(commit):
        paths = run.directory.glob("run/metrics/*")
        rows = ((path.stem, row) for path in paths for row in read_rows([path]))
        return {row["rank"]: name for name, row in rows if row["row"] == commit["row"]}

    def has_recovered(last):
        return last["time"] > killed_at + 1 and len(list_ranks(last)) == 4

    for _ in range(8):
        names = list_ranks(run.until(has_recovered))
        pids = {row["worker"]: row["pid"] for row in run.events("worker_started")}
        time.sleep(chance.uniform(0, 0.2))
        for rank in chance.choice([[0], [1], [2], [3], [0, 1], [0, 3], [2, 1]]):
            os.kill(pids[names[rank]], signal.SIGKILL)
        killed_at = time.time()
    run.until(has_recovered)
    (run.directory / "stop").touch()
    run.wait().check()

    assert not run.events("fleet_lost") and "crash" not in run.exits
