"""Run ``examples/slurm.sh`` against fake Slurm commands and check the command line of each node."""

import subprocess
from pathlib import Path

import pytest

from shoal._support.journal import encode
from shoal.cli import build_command

SCRIPT = Path(__file__).parents[2] / "examples" / "slurm.sh"
STUBS = {
    "scontrol": 'if [ "$1" = show ]; then printf "first\\nsecond\\n"; else echo "$@" >> requeued; fi',
    "squeue": 'echo "${STATE:-RUNNING}"',
    "hostname": "echo 10.0.0.7 10.1.0.7",
    "getent": 'echo "${RESOLVED:-10.1.0.7} STREAM first"',
    "srun": """
        while [[ $1 = --* ]]; do echo "$1" >> srun-options; shift; done
        SLURMD_NODENAME=first "$@"; SLURMD_NODENAME=second "$@"
    """,
    "shoal": """
        printf "%s\\n" "$SHOAL_TOKEN" "$@" > "$SLURMD_NODENAME"
        mkdir -p "$RUN_DIR"
        echo "$EVENT" >> "$RUN_DIR/events.jsonl"
        exit "$STATUS"
    """,
}


@pytest.fixture
def submit(tmp_path):
    programs = tmp_path / "bin"
    programs.mkdir()
    for name, text in STUBS.items():
        (programs / name).write_text(f"#!/bin/bash\n{text}\n")
        (programs / name).chmod(0o755)

    def run(status, **variables):
        environment = {
            "PATH": f"{programs}:/usr/bin:/bin",
            "SLURM_JOB_ID": "17",
            "SLURM_JOB_NODELIST": "first,second",
            "SLURM_CPUS_PER_TASK": "4",
            "STATUS": str(status),
            **variables,
        }
        arguments = ["bash", str(SCRIPT), "train.py", "--width", "two words"]
        done = subprocess.run(arguments, cwd=tmp_path, env=environment)
        return done.returncode, [
            (tmp_path / n).read_text().splitlines() for n in ("first", "second")
        ]

    return run


def encode_stop(*, has_progressed):
    return encode({"kind": "end", "exit_code": 75, "has_progressed": has_progressed})


def parse_run_options(words):
    command = build_command().get_command(None, "run")
    return command.make_context("run", list(words)).params


def test_all_nodes_run_one_fleet(submit, tmp_path):
    status, ((secret, verb, *first), (other_secret, _, *second)) = submit(0)
    assert status == 0 and verb == "run"
    assert secret == other_secret and len(secret) == 32
    one, two = parse_run_options(first), parse_run_options(second)
    assert (one["port"], one["join"], one["auto_resume"]) == (20017, None, True)
    assert two["join"] == "10.1.0.7:20017"
    assert (one["bind"], one["gather_machines"]) == ("10.1.0.7", 2)
    assert {"--no-kill", "--cpus-per-task=4"} <= set(
        (tmp_path / "srun-options").read_text().split()
    )
    for options in (one, two):
        assert (options["workers"], options["drain_seconds"]) == ("4", 110)
        assert options["run_dir"] == tmp_path / "runs" / "slurm-17"
        assert options["arguments"] == ["--width", "two words"]
    assert not (tmp_path / "requeued").exists()


def test_one_worker_per_gpu(submit):
    _, nodes = submit(0, SLURM_GPUS_ON_NODE="2")
    assert [parse_run_options(words[2:])["workers"] for words in nodes] == ["2", "2"]


def test_first_node_does_not_bind_loopback(submit):
    _, (first, _) = submit(0, RESOLVED="127.0.1.1")
    assert parse_run_options(first[2:])["bind"] == "10.0.0.7"


def test_stopped_job_is_requeued_only_after_progress(submit, tmp_path):
    assert submit(75, EVENT=encode_stop(has_progressed=True))[0] == 75
    assert (tmp_path / "requeued").read_text() == "requeue 17\n"
    status, _ = submit(75, EVENT=encode_stop(has_progressed=False))
    assert status == 75 and (tmp_path / "requeued").read_text() == "requeue 17\n"


def test_cancelled_job_is_not_requeued(submit, tmp_path):
    assert submit(75, EVENT=encode_stop(has_progressed=True), STATE="COMPLETING")[0] == 75
    assert not (tmp_path / "requeued").exists()


def test_lost_node_does_not_decide_the_exit_code(submit):
    assert submit(137, EVENT=encode({"kind": "end", "exit_code": 0, "total_samples": 9}))[0] == 0
    assert submit(137)[0] == 137
