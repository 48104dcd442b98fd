"""One script under real DDP, and ported under ``shoal run`` and torchrun's variables."""

import os
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import shoal
from tests.fleet.default_group.launching import launch, run_ranks

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


def load(directory, mode, workers=2):
    return [torch.load(directory / f"{mode}-{rank}.pt") for rank in range(workers)]


def run_rank(rank, *arguments):
    from tests.fleet.default_group import (
        ddp_script,  # Other tests' ranks need not import torchmetrics.
    )

    os.environ["RANK"] = str(rank)
    ddp_script.main(*arguments)


def run_script(directory, mode):
    run_ranks(directory, run_rank, mode, directory / mode)
    return load(directory, mode)


@pytest.fixture(scope="module")
def ddp(tmp_path_factory):
    return run_script(tmp_path_factory.mktemp("ddp"), "ddp")


def assert_equals_ddp(results, ddp):
    assert results[0]["name"] == results[1]["name"]
    for result, expected in zip(results, ddp, strict=True):
        torch.testing.assert_close({**result, "name": 0}, {**expected, "name": 0})


def test_shoal_run_equals_ddp(tmp_path, ddp):
    script = Path(__file__).with_name("ddp_script.py")
    code, log = launch(tmp_path, "--workers", 2, script, "shoal", tmp_path / "shoal")
    assert code == 0, log
    assert_equals_ddp(load(tmp_path, "shoal"), ddp)


def test_torchrun_equals_ddp(tmp_path, ddp):
    assert_equals_ddp(run_script(tmp_path, "shoal"), ddp)


def train_wrapped(rank, is_wrapped):
    os.environ["RANK"] = str(rank)
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model, data = torch.nn.Linear(2, 1), torch.randn(6, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if is_wrapped:  # The second step has an idle worker, for which DDP would wait forever.
        model = torch.nn.parallel.DistributedDataParallel(model)
    with shoal.init(model, optimizer) as fleet:
        for x in fleet.steps(data, local_batch=2, max_steps=3):
            fleet.backward(model(x).square().mean())
            fleet.step()
    return [parameter.tolist() for parameter in model.parameters()]


@pytest.mark.release_check
def test_a_model_that_real_ddp_has_wrapped_trains_as_the_plain_one(tmp_path):
    assert run_ranks(tmp_path, train_wrapped, True) == run_ranks(tmp_path, train_wrapped, False)


REPLACED = """
import os, sys, torch, shoal, torch.distributed as dist
shoal.init_process_group()
first = [os.environ["SHOAL_WORKER"]]
dist.broadcast_object_list(first)
start = [first[0], dist.get_rank(), dist.get_world_size()]
torch.manual_seed(0)
model, data = torch.nn.Linear(4, 1), torch.randn(64, 4)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))
for x in fleet.steps(data, local_batch=4, max_steps=8, shuffle=False):
    total = x.abs().sum()
    dist.all_reduce(total)
    if os.environ["SHOAL_WORKER"] == "w0" and fleet.step_count == 3:
        os.kill(os.getpid(), 9)
    gathered = [torch.empty_like(x) for _ in range(start[2])]
    dist.all_gather(gathered, x)
    fleet.backward((model(x).square().mean() + model(torch.cat(gathered)).mean()) / total)
    fleet.step()
    dist.all_reduce(total)  # The survivor makes this call alone, below the minimum of workers.
torch.save([start, dist.get_rank(), model.state_dict()], sys.argv[1] + os.environ["SHOAL_WORKER"])
"""


@pytest.mark.release_check
def test_the_primary_is_killed_between_two_collectives_and_replaced(tmp_path):
    (tmp_path / "train.py").write_text(REPLACED)
    code, log = launch(tmp_path, "--workers", "2:2", tmp_path / "train.py", tmp_path / "by-")
    assert code == 0, log
    torch.manual_seed(0)
    model, data = torch.nn.Linear(4, 1), torch.randn(64, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for x in data.split(8):
        ((model(x).square().mean() + model(x).mean()) / x.abs().sum()).backward()
        optimizer.step()
        optimizer.zero_grad()
    survivor, replacement = (torch.load(tmp_path / f"by-{name}") for name in ("w1", "w2"))
    assert (survivor[:2], replacement[:2]) == ([["w0", 1, 2], 1], [["w0", 0, 2], 0])
    for result in (survivor, replacement):
        torch.testing.assert_close(result[2], model.state_dict())
    assert "before training" not in (tmp_path / "run/logs/w1.log").read_text()


LONE_BARRIER = """
import sys, torch, shoal, torch.distributed as dist
shoal.init_process_group()
def call(place):
    if place == sys.argv[1] and dist.get_rank() == 0:
        dist.barrier()
call("setup")
model = torch.nn.Linear(4, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))
for x in fleet.steps(torch.ones(64, 4), local_batch=4, max_steps=8):
    call("step")
    fleet.backward(model(x).mean())
    call("update")
    fleet.step()
    call("between")
"""


@pytest.mark.parametrize("place", ["setup", "step", "update", "between"])
@pytest.mark.ci_cases("update")
def test_a_barrier_on_one_rank_ends_the_run_with_its_line(tmp_path, place):
    (tmp_path / "train.py").write_text(LONE_BARRIER)
    code, log = launch(tmp_path, "--workers", 2, tmp_path / "train.py", place)
    assert code == 2 and "train.py:6: barrier() failed" in log, log


UNSUPPORTED = """
import os, torch, shoal, torch.distributed as dist
from torch.distributed.fsdp import FullyShardedDataParallel
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
def train(rank=0):
    fleet = shoal.init(model, optimizer)
    for x in fleet.steps(torch.ones(64, 4), local_batch=4, max_steps=8):
        fleet.backward(model(x).mean())
        fleet.step()
"""
PORTED = "shoal.init_process_group(); "
REFUSALS = {
    "dist.init_process_group('gloo')": "call shoal.init_process_group() before",
    "model = torch.nn.parallel.DistributedDataParallel(model)": "call shoal.init_process_group() before",
    PORTED + "model = FullyShardedDataParallel(model, device_id='cpu')": "(FSDP1)",
}


@pytest.mark.parametrize("line", REFUSALS)
def test_a_setup_that_needs_fixed_ranks_ends_the_run_with_its_cause(tmp_path, line):
    (tmp_path / "train.py").write_text(f"{UNSUPPORTED}{line}\ntrain()\n")
    code, log = launch(tmp_path, "--workers", 2, tmp_path / "train.py")
    assert code == 2 and REFUSALS[line] in log, log


def test_a_worker_that_spawns_several_workers_is_refused(tmp_path):
    # The test's launcher is a daemon process, and its forks inherit that.
    spawn = "torch.multiprocessing.current_process().daemon = False\n"
    spawn += "torch.multiprocessing.start_processes(train, nprocs=2, start_method='fork')"
    (tmp_path / "train.py").write_text(UNSUPPORTED + spawn)
    code, log = launch(tmp_path, "--max-restarts", 0, tmp_path / "train.py")
    assert code and "call the spawned function directly" in log, log


UNGUARDED = """
import torch, shoal
from torch.utils.data import DataLoader
torch.multiprocessing.current_process().daemon = False
class Ones:
    def __len__(self):
        return 8
    def __getitem__(self, index):
        return torch.ones(4)
model = torch.nn.Linear(4, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))
loader = DataLoader(Ones(), 4, num_workers=1, multiprocessing_context="forkserver")
for x in fleet.steps(loader, max_steps=2):
    fleet.backward(model(x).mean())
    fleet.step()
"""


@pytest.mark.release_check
def test_a_loader_process_that_runs_the_script_again_asks_for_a_guard(tmp_path):
    (tmp_path / "train.py").write_text(UNGUARDED)
    code, log = launch(tmp_path, "--max-restarts", 0, tmp_path / "train.py")
    assert code and """code under `if __name__ == "__main__":`""" in log, log


KILLED_BETWEEN_EPOCHS = """
import os, torch, shoal, torch.distributed as dist
shoal.init_process_group()
model = torch.nn.Linear(4, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))
for epoch in fleet.epochs(2):
    batches = fleet.batches(torch.ones(24, 4), local_batch=4)
    assert len(batches) == 3
    for x in batches:
        fleet.backward(model(x).mean())
        fleet.step()
    if os.environ["SHOAL_WORKER"] == "w0":
        os.kill(os.getpid(), 9)
    dist.barrier()
"""


@pytest.mark.release_check
def test_the_length_of_the_batches_counts_the_worker_that_the_next_step_waits_for(tmp_path):
    (tmp_path / "train.py").write_text(KILLED_BETWEEN_EPOCHS)
    code, log = launch(tmp_path, "--workers", "2:2", "--max-restarts", 1, tmp_path / "train.py")
    assert code == 0 and "AssertionError" not in log, log
