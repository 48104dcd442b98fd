"""One script under real DDP, and ported under ``shoal run`` and torchrun's variables."""

import os
import socket

import pytest
import torch

from shoal.testing import forked
from shoal.testing.processes import WorkerProcesses
from tests.fleet.default_group import ddp_script

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


def load(directory, mode, workers=2):
    return [torch.load(directory / f"{mode}-{rank}.pt") for rank in range(workers)]


def run_rank(rank, *arguments):
    os.environ["RANK"] = str(rank)
    ddp_script.main(*arguments)


def run_ranks(directory, mode):
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    with WorkerProcesses(directory, {**address, "WORLD_SIZE": "2"}) as herd:
        for child in [herd.start(run_rank, rank, mode, directory / mode) for rank in range(2)]:
            child.result(200)
    return load(directory, mode)


def launch(directory, *arguments):
    """Run ``shoal run``, and return its exit code and output."""
    options = ["run", "--no-report", "--run-dir", str(directory / "run"), *map(str, arguments)]
    with WorkerProcesses(directory) as herd:
        code = herd.start(forked.main, options, name="launcher").wait(200)
    return code, (directory / "launcher.log").read_text()


@pytest.fixture(scope="module")
def ddp(tmp_path_factory):
    return run_ranks(tmp_path_factory.mktemp("ddp"), "ddp")


def assert_equals_ddp(results, ddp):
    assert results[0]["name"] == results[1]["name"]
    for result, expected in zip(results, ddp, strict=True):
        torch.testing.assert_close({**result, "name": 0}, {**expected, "name": 0})


def test_shoal_run_equals_ddp(tmp_path, ddp):
    code, log = launch(tmp_path, "--workers", 2, ddp_script.__file__, "shoal", tmp_path / "shoal")
    assert code == 0, log
    assert_equals_ddp(load(tmp_path, "shoal"), ddp)


def test_torchrun_equals_ddp(tmp_path, ddp):
    assert_equals_ddp(run_ranks(tmp_path, "shoal"), ddp)
