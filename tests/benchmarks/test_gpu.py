"""How the GPU benchmark chooses its rows, and what a row that fails costs. tests/cuda runs the rows."""

import json

import pytest

from benchmarks.gpu import command
from benchmarks.gpu.command import PARTS, Stage, select_rows
from benchmarks.gpu.jobs import Bench
from tests.launcher.supervised import is_running

HANG = """
import json, os, time
with open(".notes.jsonl", "a") as notes:
    print(json.dumps({"pid": os.getpid()}), file=notes)
time.sleep(600)
"""


def test_no_part_takes_over_six_minutes():
    assert max(sum(stage.seconds for stage in stages) for stages in PARTS.values()) <= 360


def test_parts_and_rows_are_chosen_by_name():
    assert select_rows(["study", "large"]) == {"lora-7b", "checkpoint-1b", "study"}
    with pytest.raises(SystemExit, match=r"'gtp2'.*gpt2"):
        select_rows(["gtp2"])


def test_workers_take_the_visible_gpus_in_turn(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,6,7")
    assert Bench(tmp_path, 3, 1, is_tiny=True).name_gpus(2, 2) == "7,4"
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    assert Bench(tmp_path, 1, 1, is_tiny=True).name_gpus(2, 2) == "0"


def test_a_hang_or_a_failure_costs_only_its_own_row(tmp_path, monkeypatch):
    def hang(bench):
        job = bench.create_job("shoal")
        job.start(["-c", HANG])
        bench.values["pid"] = job.wait_for(lambda: job.read_notes("pid"), "its start")[0]["pid"]
        bench.deadline = 0
        job.wait_for_end()

    def crash(bench):
        job = bench.create_job("shoal")
        job.start(["-c", "raise SystemExit('no driver')"])
        job.wait_for_end()

    rows = {"hang": hang, "crash": crash, "sound": lambda bench: bench.values.update(ratio=1)}
    monkeypatch.setattr(command, "PARTS", {"part": [Stage(60, rows)]})
    monkeypatch.setattr(command, "describe_machine", lambda: ({"GPUs": "1 x H200"}, 1))
    monkeypatch.setattr("benchmarks.gpu.jobs._STACK_SECONDS", 0)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert command.main([f"--out={tmp_path}", "--commit=abc"]) == 1

    hung, crashed, sound = (json.loads((tmp_path / f"{row}.json").read_text()) for row in rows)
    assert hung["error"] == "shoal ran out of time before its end." and not is_running(hung["pid"])
    assert crashed["error"] == "shoal exited with 1: no driver"
    assert (sound["status"], sound["ratio"], sound["commit"]) == ("passed", 1, "abc")
    assert sound["machine"] == {"GPUs": "1 x H200"}
