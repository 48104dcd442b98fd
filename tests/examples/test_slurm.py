"""Run ``examples/slurm.sh`` against fake Slurm commands and check the command line of each node."""

import subprocess
from pathlib import Path

import pytest
import typer

from shoal.cli import application

SCRIPT = Path(__file__).parents[2] / "examples" / "slurm.sh"
STUBS = {
    "scontrol": 'if [ "$1" = show ]; then printf "first\\nsecond\\n"; else echo "$@" >> requeued; fi',
    "hostname": "echo 10.0.0.7 10.1.0.7",
    "srun": 'shift; for n in 0 1; do SLURM_PROCID=$n "$@" || code=$?; done; exit ${code:-0}',
    "shoal": 'printf "%s\\n" "$SHOAL_TOKEN" "$@" > "node$SLURM_PROCID"; exit "$STATUS"',
}


@pytest.fixture
def submit(tmp_path):
    programs = tmp_path / "bin"
    programs.mkdir()
    for name, text in STUBS.items():
        (programs / name).write_text(f"#!/bin/bash\n{text}\n")
        (programs / name).chmod(0o755)

    def run(status):
        environment = {
            "PATH": f"{programs}:/usr/bin:/bin",
            "SLURM_JOB_ID": "17",
            "SLURM_JOB_NODELIST": "first,second",
            "SLURM_CPUS_PER_TASK": "4",
            "STATUS": str(status),
        }
        arguments = ["bash", str(SCRIPT), "train.py", "--width", "two words"]
        done = subprocess.run(arguments, cwd=tmp_path, env=environment)
        return done.returncode, [(tmp_path / f"node{n}").read_text().splitlines() for n in (0, 1)]

    return run


def parse_run_options(words):
    command = typer.main.get_command(application()).get_command(None, "run")
    return command.make_context("run", list(words)).params


def test_all_nodes_run_one_fleet(submit, tmp_path):
    status, ((secret, verb, *first), (other_secret, _, *second)) = submit(0)
    assert status == 0 and verb == "run"
    assert secret == other_secret and len(secret) == 32
    one, two = parse_run_options(first), parse_run_options(second)
    assert (one["port"], one["join"], one["resume"]) == (7000, None, False)
    assert two["join"] == "first:7000"
    for options in (one, two):
        assert (options["bind"], options["workers"]) == ("10.0.0.7", "4")
        assert options["run_dir"] == tmp_path / "runs" / "slurm-17"
        assert options["arguments"] == ["--width", "two words"]
    assert not (tmp_path / "requeued").exists()


def test_stopped_job_is_requeued_and_resumes(submit, tmp_path):
    assert submit(75)[0] == 75
    assert (tmp_path / "requeued").read_text() == "requeue 17\n"
    run = tmp_path / "runs" / "slurm-17"
    run.mkdir(parents=True)
    (run / "events.jsonl").touch()
    _, (first, second) = submit(0)
    assert parse_run_options(first[2:])["resume"] and "--resume" not in second
