"""The stand-in finds planted races between streams, and any race fails its test or command."""

import sys
from pathlib import Path

import pytest
import torch

from tests.cuda import stand_in
from tests.cuda.commands import run
from tests.launcher.supervised import until

pytestmark = pytest.mark.cuda
ROOT = Path(__file__).parents[2]


@pytest.fixture
def side():
    torch.cuda.synchronize()
    yield torch.cuda.Stream()
    torch.cuda.synchronize()


def wait_through_third_stream(side):
    third = torch.cuda.Stream()
    third.wait_stream(torch.cuda.current_stream())
    side.wait_stream(third)


ORDERINGS = {
    "wait_stream": lambda side: side.wait_stream(torch.cuda.current_stream()),
    "third stream": wait_through_third_stream,
    "event": lambda side: torch.cuda.current_stream().record_event().synchronize(),
    "poll": lambda side: until(torch.cuda.current_stream().record_event().query, "the event"),
    "item": lambda side: torch.ones(1, device="cuda").item(),
    "device": lambda side: torch.cuda.synchronize(),
}


@pytest.mark.cuda_core
@pytest.mark.parametrize("ordering", ORDERINGS)
def test_a_wait_orders_two_streams(side, ordering):
    tensor = torch.ones(4, device="cuda")
    ORDERINGS[ordering](side)
    with torch.cuda.stream(side):
        tensor.add_(1)
    assert stand_in.take_faults() == []


USES = {
    "add": lambda tensor: tensor + 1,
    "mul": lambda tensor: torch.mul(torch.ones(4, device="cuda"), 2, out=tensor),
    "_foreach_zero_": lambda tensor: torch._foreach_zero_([tensor]),
    "copy_": lambda tensor: tensor.clone(),
    "cudaMemcpyAsync": lambda tensor: tensor.cpu(),
}


@pytest.mark.cuda_core
@pytest.mark.parametrize("name", USES)
def test_a_missing_wait_is_a_race(side, name):
    tensor = torch.ones(4, device="cuda")
    with torch.cuda.stream(side):
        USES[name](tensor)
    faults = stand_in.take_faults()
    assert faults and all(f"Race between streams: {name} " in fault for fault in faults)
    assert all("fill_ at test_races.py:" in fault for fault in faults)


@pytest.mark.cuda_core
def test_a_wait_covers_only_what_came_before_its_event(side):
    tensor = torch.ones(8, device="cuda")
    event = torch.cuda.current_stream().record_event()
    tensor[3:5].neg_()
    event.synchronize()
    with torch.cuda.stream(side):
        tensor[:3].zero_()
        tensor[5:].zero_()
        assert stand_in.take_faults() == []
        tensor[4:].sum()
    assert len(stand_in.take_faults()) == 1


@pytest.mark.cuda_core
def test_reads_race_only_with_a_write(side):
    tensor = torch.ones(4, device="cuda")
    torch.cuda.synchronize()
    tensor.sum()
    with torch.cuda.stream(side):
        tensor.sum()
        assert stand_in.take_faults() == []
        tensor.zero_()
    assert len(stand_in.take_faults()) == 1


@pytest.mark.cuda_core
def test_one_poll_is_not_a_wait(side):
    tensor = torch.ones(4, device="cuda")
    assert not torch.cuda.current_stream().record_event().query()
    with torch.cuda.stream(side):
        tensor.sum()
    assert len(stand_in.take_faults()) == 1


@pytest.mark.cuda_core
@pytest.mark.parametrize("is_recorded", [False, True])
def test_memory_that_is_reused_without_record_stream_is_a_race(side, is_recorded):
    tensor = torch.ones(1000, device="cuda")
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        tensor.sum()
    if is_recorded:
        tensor.record_stream(side)
    del tensor
    torch.ones(1000, device="cuda")
    assert len(stand_in.take_faults()) == (0 if is_recorded else 1)


RACE = """
import ctypes

cuda = ctypes.CDLL(None)
memory, side = ctypes.c_void_p(), ctypes.c_void_p()
cuda.cudaMalloc(ctypes.byref(memory), ctypes.c_size_t(8))
cuda.cudaStreamCreateWithFlags(ctypes.byref(side), 1)
for stream in None, side:
    cuda.cudaMemsetAsync(memory, 0, ctypes.c_size_t(8), stream)
"""
SCENARIOS = f"""
import subprocess, sys

def test_with_a_race():
    subprocess.run([sys.executable, "-c", {RACE!r}], check=True)

def test_without_one():
    pass
"""


def test_a_race_in_any_process_fails_its_test(tmp_path):
    (tmp_path / "test_scenarios.py").write_text(SCENARIOS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.cuda.stand_in.plugin", tmp_path]
    output = run(command, ROOT, 1, exit_code=1, PYTEST_DISABLE_PLUGIN_AUTOLOAD=1)
    assert "1 failed, 1 passed" in output and "_ test_with_a_race _" in output


def test_a_race_fails_a_command():
    command = [sys.executable, "-m", "tests.cuda.stand_in", "python", "-c", RACE]
    assert "has reported:\nProcess" in run(command, ROOT, 1, exit_code=1)
