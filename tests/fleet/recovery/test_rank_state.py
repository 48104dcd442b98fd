"""State that belongs to a rank follows that rank through failures, resizes and resumes."""

import json
import subprocess
import sys

import pytest
import torch
from torch import nn

import shoal
from shoal.distributed.elastic.peers import PeerInfo
from shoal.distributed.elastic.rank_store import choose_keeper
from shoal.fleet.state.parts import Ownership, Part
from tests.printed import list_warnings
from tests.support.threads import Ended, ThreadScript, run_workers

X = torch.arange(24.0)[:, None] / 24
SCORES = [0.5, 0.9, 0.8, 0.7]


def start(world, **options):
    torch.manual_seed(0)
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return model, optimizer, shoal.init(model, optimizer, world=world, **options)


def list_steps(world, *, steps=8, is_plain=False, **options):
    """Each rank lists the steps that it has trained, with its number."""
    model, optimizer, fleet = start(world, **options)
    with fleet:
        trained = fleet.register("trained", [], per_rank=True)
        for x in fleet.steps(X, local_batch=1, max_steps=steps):
            trained.append((fleet.rank, fleet.step_count))
            if is_plain:
                model(x).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
            else:
                fleet.backward(model(x).mean())
                fleet.step()
    return trained


def rows(rank, steps):
    return [(rank, step) for step in steps]


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize("lost", [0, 1, 2])
@pytest.mark.fast_cases(1)
def test_every_rank_keeps_its_state_when_a_worker_is_replaced(lost, is_plain, caplog):
    script = ThreadScript(kills={lost: 3}, joins={3: 4})
    results = run_workers(4, lambda world: list_steps(world, is_plain=is_plain), script)
    assert results.pop(lost) == Ended("killed")
    assert results == [rows(rank, range(8)) for rank in range(3)]
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("script", [{"kills": {0: 3}}, {"leaves": {0: 2}}])
def test_a_shrink_keeps_the_last_ranks_state_until_the_fleet_grows(script, caplog):
    first_step_back = 6 - len(script.get("kills", ()))  # The failed exchange trains no step.
    _, survivor, joiner = run_workers(3, list_steps, ThreadScript(**script, joins={2: 6}))
    assert survivor == rows(0, range(8))
    assert joiner == rows(1, [0, 1, 2, *range(first_step_back, 8)])
    assert "rank 1's own state (trained) is from step 3" in caplog.text


def test_a_new_rank_starts_with_the_scripts_initial_value():
    assert run_workers(2, list_steps, ThreadScript(joins={1: 5}))[1] == rows(1, [5, 6, 7])


def test_checkpoints_hold_every_rank_also_through_a_resume_with_fewer(tmp_path):
    def run(workers, steps):
        return run_workers(
            workers, lambda world: list_steps(world, steps=steps, run_dir=tmp_path, resume=True)
        )

    run(3, 2)
    assert run(3, 3) == [rows(rank, range(3)) for rank in range(3)]
    assert run(1, 5) == [rows(0, range(5))]
    assert run(4, 6) == [rows(0, range(6)), rows(1, [0, 1, 2, 5]), rows(2, [0, 1, 2, 5]), [(3, 5)]]


def test_a_periodic_checkpoint_has_all_ranks_at_its_own_step(tmp_path):
    def train(world):
        model, _, fleet = start(world, run_dir=tmp_path, resume=True, checkpoint_seconds=1e-9)
        with fleet:
            events = fleet.register("events", [], per_rank=True)
            for epoch in fleet.epochs(3):
                for x in fleet.batches(X[:4], local_batch=1):
                    fleet.backward(model(x).mean())
                    if fleet.step():
                        events.append((fleet.rank, fleet.step_count))
                events.append(f"end of {epoch}")
        return events

    expected = run_workers(2, train)
    for number, path in enumerate(sorted(tmp_path.glob("checkpoints/step-*"))):
        if number:  # Keep only the oldest, which was written during training.
            path.rename(tmp_path / path.name)
    assert run_workers(2, train) == expected


def keep_best(world, *, registers_everywhere=True, **options):
    model, _, fleet = start(world, **options)
    best = {"score": 0.0, "epoch": -1}
    with fleet:
        if registers_everywhere or fleet.is_primary:
            fleet.register("best", save=best.copy, load=best.update, per_rank=True)
        for epoch in fleet.epochs(4):
            for x in fleet.batches(X[:4], local_batch=1):
                fleet.backward(model(x).mean())
                fleet.step()
            if fleet.is_primary and SCORES[epoch] > best["score"]:
                best.update(score=SCORES[epoch], epoch=epoch)
    return best["epoch"]


@pytest.mark.parametrize("kill", [4, 5, 6])
def test_rank_zeros_best_score_survives_it(kill):
    assert run_workers(2, keep_best, ThreadScript(kills={0: kill}))[1] == 1


def test_a_part_that_only_rank_zero_registers_is_passed_on(tmp_path):
    def run(script=None):
        options = {"registers_everywhere": False, "run_dir": tmp_path, "resume": True}
        return run_workers(2, lambda world: keep_best(world, **options), script)

    run(ThreadScript(kills={0: 5}))
    assert run() == [1, -1]


def test_a_sync_rules_checkpoint_holds_the_ranks_state(tmp_path):
    def run(steps):
        options = {"sync": shoal.sync.LocalSGD(sync_every=2), "run_dir": tmp_path, "resume": True}
        return list_steps(None, steps=steps, **options)

    run(4)
    assert run(8) == rows(0, range(8))


def train_with_mixed_values(world, samples=4):
    model, _, fleet = start(world)
    values = {"steps": 0, "primary_steps": 0}
    with fleet:
        fleet.register("values", values)
        own = Part("own", values.copy, values.update, ownership=Ownership.RANK_IF_DIFFERENT)
        fleet._worker_state.parts.add(own)
        for x in fleet.steps(X[:samples], local_batch=1, max_steps=8):
            fleet.backward(model(x).mean())
            if fleet.step():
                values["steps"] += 1
                values["primary_steps"] += fleet.is_primary
    return values


def test_only_the_values_in_which_ranks_differ_belong_to_a_rank():
    script = ThreadScript(kills={0: 3}, joins={2: 7})
    _, survivor, joiner = run_workers(3, train_with_mixed_values, script)
    assert survivor == {"steps": 8, "primary_steps": 8}
    assert joiner == {"steps": 8, "primary_steps": 0}


def test_an_idle_worker_keeps_its_own_values_in_a_catch_up():
    results = run_workers(2, lambda world: train_with_mixed_values(world, samples=3))
    assert results == [{"steps": 8, "primary_steps": 8}, {"steps": 8, "primary_steps": 0}]


def test_the_keeper_is_on_another_machine_and_they_share_the_work():
    peers = [PeerInfo(name=n, nonce="", state=f"{n[0]}:{n[1]}") for n in ("a1", "b2", "b3")]
    assert [choose_keeper("a", rank, peers).name for rank in (0, 1)] == ["b2", "b3"]
    assert choose_keeper("a", 0, peers[:1]).name == "a1"


SCRIPT = """
import json, os, sys, time, torch, shoal
import torch.distributed as dist

def once(name):
    return name in sys.argv and not os.path.exists(name) and open(name, "w").close() is None

shoal.init_process_group()
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
options = {} if "SHOAL_CONTROL" in os.environ else {"run_dir": "run", "resume": True}
fleet = shoal.init(model, optimizer, **options)
noise = fleet.register("noise", torch.Generator().manual_seed(rank), per_rank=True)
draws = fleet.register("draws", [], per_rank=True)
# Larger than a socket's buffer, and than a value of torch's store.
large = fleet.register("large", torch.zeros(2_200_000), per_rank=True)
for epoch in fleet.epochs(3):
    for x in fleet.batches(torch.ones(6, 1), local_batch=1):
        draws.append(torch.rand(1, generator=noise).item())
        if (fleet.step_count, rank) in [(3, 0), (4, 1)] and once(f"kill-{rank}"):
            os.kill(os.getpid(), 9)
        if (fleet.step_count, rank) == (6, 1) and once("stop"):
            fleet.stop()
        if (fleet.step_count, rank) == (6, 0) and once("signal"):
            os.kill(os.getpid(), 15)
        if (fleet.step_count, rank) == (5, 0) and once("preempt"):
            os.kill(int(open("launcher.pid").read()), 15)
            while not fleet._world.wants_to_leave:
                time.sleep(0.01)
        model(x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        large[-1] += rank + 1
json.dump([draws, large[-1].item()], open(f"{rank}.json", "w"))
"""


def expected_draws(rank):
    noise = torch.Generator().manual_seed(rank)
    return [[torch.rand(1, generator=noise).item() for _ in range(9)], 9.0 * (rank + 1)]


def run_script(directory, *launcher, faults=(), code=0):
    """Return the results of the workers that reached the end, by the rank that they started with."""
    (directory / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", *launcher, "train.py", *faults]
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, cwd=directory, **output) as process:
        (directory / "launcher.pid").write_text(str(process.pid))
        log, _ = process.communicate(timeout=100)
    assert process.returncode == code, log
    return [json.loads(path.read_text()) for path in sorted(directory.glob("?.json"))]


SHOAL_RUN = ["shoal", "run", "--no-report", "--run-dir", "run", "--workers"]


@pytest.mark.processes
@pytest.mark.release_check
def test_real_workers_keep_their_ranks_state_through_kills_and_a_preemption(tmp_path):
    run_script(tmp_path, *SHOAL_RUN, "2:2", faults=["kill-0", "kill-1", "preempt"], code=75)
    results = run_script(tmp_path, *SHOAL_RUN, "2:2", "--resume")
    assert results == [expected_draws(0), expected_draws(1)]


@pytest.mark.processes
@pytest.mark.release_check
def test_a_real_worker_takes_over_rank_zero_from_one_that_leaves(tmp_path):
    ((draws, _),) = run_script(tmp_path, *SHOAL_RUN, "2", faults=["signal"])
    assert draws[:9] == expected_draws(0)[0]


@pytest.mark.processes
@pytest.mark.release_check
def test_a_checkpoint_under_torchrun_holds_every_rank(tmp_path):
    launcher = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    launcher.append("--nproc-per-node=2")
    assert len(run_script(tmp_path, *launcher, faults=["stop"])[0][0]) == 7
    assert run_script(tmp_path, *launcher) == [expected_draws(0), expected_draws(1)]


def test_a_survivor_passes_on_what_it_cannot_load(caplog):
    def worker(world):
        model, _, fleet = start(world)
        state = {"updates": None if world.number == 1 else 0}

        def load(saved):
            if state["updates"] is not None and saved["updates"] is not None:
                state.update(saved)

        with fleet:
            fleet.register("average", save=lambda: state, load=load, per_rank=True)
            for x in fleet.steps(X, local_batch=1, max_steps=4):
                fleet.backward(model(x).mean())
                if fleet.step() and state["updates"] is not None:
                    state["updates"] += 1
        return state

    run_workers(2, worker, ThreadScript(kills={0: 2}))
    assert "its 'average' did not load all of rank 0's state" in caplog.text
