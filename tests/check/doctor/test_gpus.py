"""What ``shoal doctor --gpus`` skips, prints and makes of a launch. tests/cuda runs the launches."""

import json
import math
import os
import sys
import tempfile
from pathlib import Path

import pytest

from shoal._support.processes import is_running
from shoal.check.doctor import gpus
from shoal.check.doctor.findings import Check, ok
from shoal.check.doctor.gpu_script import build_model, train_undisturbed
from shoal.cli import main
from shoal.fleet.checkpoint.frozen import MIN_BYTES

KILL = gpus.Scenario(name="kill", workers=2, killed_rank=1)
KILLED = {"worker": "w1", "code": -9, "reason": "killed", "signal": "SIGKILL"}
FACTS = {"libraries": {"torch": "2.16.0", "driver": "580.1", "NCCL": "2.32.3", "backend": "New"}}


@pytest.fixture(autouse=True)
def keep_logs_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


@pytest.fixture
def machine(monkeypatch):
    """Return a function that sets the number of GPUs, and the scenario that fails."""

    def set_up(count, failing=""):
        def list_gpus(_arguments, log):
            found = {"gpus": ["H100 (80 GiB)"] * count}
            log.write_text(f"a warning\n{json.dumps(FACTS)}\n{json.dumps(found)}\n")
            return 0

        def run_scenario(scenario, _directory, _gpus):
            if scenario.name == failing:
                return Check(name=failing, level="trap", value="w1 hung")
            return ok(scenario.name, f"on {scenario.workers}")

        monkeypatch.setattr(gpus, "_run", list_gpus)
        monkeypatch.setattr(gpus, "run_scenario", run_scenario)

    return set_up


def diagnose(capsys):
    code = main(["doctor", "--gpus", "--json"])
    document = json.loads(capsys.readouterr().out)
    return code, document, " ".join(check["level"] for check in document["checks"])


@pytest.mark.parametrize(
    ("count", "failing", "levels"),
    [
        (0, "", "trap skip skip skip skip skip skip skip"),
        (1, "", "ok ok ok ok ok ok ok"),
        (8, "", "ok ok ok ok ok ok ok"),
        (4, "sum", "ok trap skip skip skip skip skip"),
        (4, "kill of rank 0", "ok ok trap ok ok ok ok"),
    ],
)
def test_it_runs_what_the_machine_allows(machine, capsys, tmp_path, count, failing, levels):
    machine(count, failing)
    code, document, found = diagnose(capsys)
    assert found == levels
    assert code == (2 if "trap" in levels else 0)
    assert list(tmp_path.iterdir()) == ([Path(document["logs"])] if code else [])


def test_the_summary_has_what_a_bug_report_needs(machine, capsys, tmp_path, monkeypatch):
    monkeypatch.setenv("NCCL_P2P_DISABLE", "1")
    machine(3, "join")
    assert main(["doctor", "--gpus"]) == 2
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    expected = {f"{name} {value}" for name, value in FACTS["libraries"].items()}
    expected |= {"GPUs 3 x H100 (80 GiB)", "ok sum on 3", "FAIL join w1 hung"}
    expected |= {"ok two sharded replicas on 4", "6 passed, 1 failed, 0 skipped."}
    assert expected <= set(lines)
    assert any("NCCL_P2P_DISABLE=1" in line for line in lines)
    assert lines[-1].startswith(f"The logs are in {next(tmp_path.iterdir())}.")


def test_each_shard_of_the_model_has_a_large_frozen_weight():
    shards = max(scenario.replica_size for scenario in gpus.list_scenarios(8))
    frozen = [weight for weight in build_model().parameters() if not weight.requires_grad]
    assert max(weight.nbytes for weight in frozen) // shards > MIN_BYTES


def test_a_run_is_refused(capsys):
    assert main(["doctor", "--gpus", "runs/first"]) == 2
    assert "Omit runs/first or --gpus" in capsys.readouterr().err


def replace_python(tmp_path, monkeypatch, commands):
    program = tmp_path / "python"
    program.write_text(f"#!/bin/sh\n{commands}\n")
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))


def test_a_driver_that_fails_leaves_the_versions(capsys, tmp_path, monkeypatch):
    replace_python(tmp_path, monkeypatch, f"echo '{json.dumps(FACTS)}'; echo CUDA error; exit 1")
    _, document, levels = diagnose(capsys)
    assert levels == "trap" + " skip" * 7
    assert document["checks"][0]["value"] == "exit code 1: CUDA error"
    assert (document["machine"]["torch"], document["machine"]["GPUs"]) == ("2.16.0", "unknown")


def test_a_hang_is_a_failed_check(tmp_path, monkeypatch):
    started = []

    class Process(gpus.subprocess.Popen):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            started.append(self.pid)

    replace_python(tmp_path, monkeypatch, "trap '' TERM; exec sleep 600")
    monkeypatch.setattr(gpus.subprocess, "Popen", Process)
    monkeypatch.setattr(gpus, "LIMIT_SECONDS", 0.2)
    monkeypatch.setattr(gpus, "STOP_SECONDS", 0.5)
    first, *others = gpus.check_gpus(gpus.GpuMachine({}, 4), tmp_path)
    assert (first.level, first.value) == ("trap", "no end after 0.2 s")
    assert {check.value for check in others} == {'"one worker" hung, and may have left a GPU busy'}
    (pid,) = started
    assert not is_running(pid)


def test_a_jobs_variables_do_not_reach_the_launcher(tmp_path, monkeypatch):
    monkeypatch.setenv("PET_NNODES", "4")
    replace_python(tmp_path, monkeypatch, 'echo "shoal: nodes=$PET_NNODES."; exit 3')
    assert gpus.run_scenario(KILL, tmp_path / "kill", 2).value == "exit code 3: nodes=."
    assert os.environ["PET_NNODES"] == "4"


def leave_files(directory, exits=(KILLED,), ranks=2, error=0.0):
    (directory / "run/logs").mkdir(parents=True)
    rows = [json.dumps({"kind": "worker_exited", **row}) + "\n" for row in exits]
    (directory / "run/events.jsonl").write_text("".join(rows))
    (directory / "run/logs/w2.log").write_text("shoal: NCCL does not work.\n")
    if exits:
        (directory / "killed").touch()
    for rank in range(ranks):
        weights = train_undisturbed(2)
        weights[-1] += error * rank
        (directory / f"rank-{rank}.json").write_text(json.dumps({"steps": 2, "weights": weights}))


@pytest.mark.parametrize(
    ("files", "level", "text"),
    [
        ({}, "ok", "plain PyTorch's weights on 2 GPUs"),
        ({"error": 1e-6}, "trap", "a weight is "),
        ({"error": math.nan}, "trap", "a weight is nan"),
        ({"ranks": 1}, "trap", "1 of 2 workers reached the end"),
        ({"exits": []}, "trap", "no worker was killed"),
        (
            {
                "exits": [
                    KILLED,
                    {"worker": "w0", "code": -6, "reason": "crash", "signal": "SIGABRT"},
                ]
            },
            "trap",
            "w0 was ended by SIGABRT",
        ),
        (
            {"exits": [KILLED, {"worker": "w2", "code": 2, "reason": "user-error"}]},
            "trap",
            "w2 exited with code 2: NCCL does not work.",
        ),
    ],
)
def test_a_launch_that_exits_with_0_can_still_fail(tmp_path, files, level, text):
    leave_files(tmp_path, **files)
    check = gpus.judge(KILL, tmp_path, 0, 2)
    assert check.level == level and check.value.startswith(text)
