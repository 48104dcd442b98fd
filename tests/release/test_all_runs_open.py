"""The status, the journals and the newest checkpoints of every stored run can be read."""

import tarfile
from pathlib import Path

import pytest

from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.report.run import load_run
from tests.release import stored_runs
from tests.release.scenarios import FIXTURES, extract, run_cli


def has_run_directory(path):
    with tarfile.open(path) as archive:
        return any(member.name == "run" for member in archive)


ARCHIVES = [
    path
    for kind in ("run", "state", "stored")
    for path in sorted(FIXTURES.glob(f"*/{kind}_*.tar.*"))
    if has_run_directory(path)
]


@pytest.mark.slow
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.name}")
def test_stored_run_opens(archive, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    extract(archive)
    status = run_cli("status", "run")
    run = load_run(Path("run"))
    directories = {path.parent for path in Path("run/checkpoints").rglob("step-*")}
    if status["mode"] == "restart":  # Its steps and checkpoints are the script's own.
        assert len(run.attempts) == 2
    else:
        assert len(run.steps) > 0 and directories
    for directory in directories:
        checkpoints = Checkpointer(directory, every_seconds=None)
        # A damaged one would be skipped.
        assert checkpoints.load_newest()["progress"]["step"] == checkpoints.newest_step() > 0


@pytest.mark.processes
@pytest.mark.ci_cases("0.7.0-bucket-17")
@pytest.mark.parametrize(
    ("release", "name", "step"),
    [
        ("0.7.0", "bucket", 17),
        ("0.8.0", "lightning_bucket", 18),
        ("0.8.0", "transformers_bucket", 18),
    ],
)
def test_stored_bucket_opens(release, name, step, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    stored_runs.unpack(release, name)
    with stored_runs.RUNS[release][name].serving():
        status = run_cli("status", stored_runs.URL)
    assert (status["state"], status["checkpoint_step"]) == ("stopped", step)
