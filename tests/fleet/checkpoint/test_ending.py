"""The results of a run are written beside the script's own ending, and survive a kill."""

import hashlib
import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from shoal.distributed.control.checkpoint_store import check_files, complete_manifest
from shoal.fleet.checkpoint.checkpointer import Checkpointer

pytestmark = pytest.mark.processes
WORKER = Path(__file__).with_name("ending_worker.py")
LAST = "run/checkpoints/step-000000000002"


def launch(directory, case, *options, exit_code=0):
    options = ["--workers", "2", "--no-report", "--run-dir", "run", *options]
    command = [sys.executable, "-m", "shoal", "run", *options, WORKER, case]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=200)
    assert done.returncode == exit_code, done.stdout + done.stderr
    return done.stdout + done.stderr


def assert_has_results(directory):
    """The files hold the weights of the loop's end, which the peer has saved."""
    expected = torch.load(directory / "of_peer.pt")
    state = Checkpointer(directory / "run/checkpoints", every_seconds=None).load_newest()
    assert state["progress"]["step"] == 2
    assert torch.equal(state["model"]["weight"], expected)
    assert state["optimizer"]["state"][0]["exp_avg"].any()
    assert torch.equal(load_file(directory / "run/model.safetensors")["weight"], expected)


def assert_resume_trains_nothing(directory, case):
    expected = torch.load(directory / "of_peer.pt")
    launch(directory, case, "--resume")
    assert sorted((directory / "batches").read_text().split()) == list("0011")
    assert torch.equal(torch.load(directory / "own.pt"), expected)


@pytest.mark.release_check
def test_the_files_hold_the_loops_end_and_are_complete_at_the_exit(tmp_path):
    assert "shoal warning" not in launch(tmp_path, "calm")
    assert_has_results(tmp_path)
    assert [path.name for path in (tmp_path / "run/checkpoints").iterdir()] == [Path(LAST).name]
    files = json.loads((tmp_path / LAST / "manifest.json").read_text())["files"]
    assert {*files, "manifest.json"} == {path.name for path in (tmp_path / LAST).iterdir()}
    for name, entry in files.items():
        content = (tmp_path / LAST / name).read_bytes()
        assert entry == {"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()}


def test_a_closed_fleets_model_is_freed_before_the_checkpoint_is_complete(tmp_path):
    assert "is freed: True" in launch(tmp_path, "dropped")
    check_files(tmp_path / LAST)


def test_a_peer_writes_them_if_the_primary_is_killed(tmp_path):
    assert "Use --resume" in launch(tmp_path, "while_writing", exit_code=1)
    assert_has_results(tmp_path)
    assert_resume_trains_nothing(tmp_path, "while_writing")


@pytest.mark.release_check
def test_a_provisional_checkpoint_survives_a_kill_and_shows_damage(tmp_path):
    launch(tmp_path, "while_provisional", exit_code=1)
    files = json.loads((tmp_path / LAST / "manifest.json").read_text())["files"]
    assert files["__0_1.distcp"].keys() == {"bytes", "crc32"}
    assert_has_results(tmp_path)
    assert_resume_trains_nothing(tmp_path, "while_provisional")
    with (tmp_path / LAST / "__0_1.distcp").open("r+b") as file:
        file.seek(2**20)
        file.write(b"damage")
    with pytest.raises(ValueError, match="wrong checksum"):
        check_files(tmp_path / LAST)
    with pytest.raises(ValueError, match="wrong checksum"):
        complete_manifest(tmp_path / LAST, lambda: None)


@pytest.mark.release_check
def test_no_peer_waits_forever_for_a_writer_that_is_still_in_the_barrier(tmp_path):
    launch(tmp_path, "in_doubt", "--workers", "1:3")
    assert_has_results(tmp_path)
