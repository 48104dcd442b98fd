"""A full disk gives a one-line error and leaves the study resumable."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal._support.journal import read
from shoal.cli import main as shoal
from shoal.study.directory import StudyDirectory
from shoal.study.execution.runner import main
from shoal.study.execution.runner_pool import FULL_DISK
from shoal.study.run import begin, open_study
from shoal.study.spec_file import load_spec
from tests.study.runner_processes import RunnerProcesses, no_file_beyond

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120), pytest.mark.release_check]

SPEC = """
name = "full"
workload = "digits_tiny"
global_batches = [32]
repeats = 1
[budget]
trials = 4
draw_limit = 8
max_steps = 120
full = true
[grid]
ratio = 1.02
[[goals]]
metric = "val/cross_entropy_error"
value = 0.3
[curves.sgd.space]
lr = { scale = "log", min = 3e-2, max = 1.0 }
"""


def test_full_disk_is_reported_and_resumable(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "full.toml").write_text(SPEC)
    command = ["study", "run", str(tmp_path / "full.toml"), "--out", str(tmp_path / "out")]
    # A file size limit makes the journal fail as on a full disk.
    with no_file_beyond(12_000):
        status = shoal([*command, "--processes", "1", "--confirm", "0"])
    errors = capsys.readouterr().err
    output = errors.splitlines()
    assert status == 1, errors
    assert sum("no space left" in line and "kept" in line for line in output) == 1, output
    assert "Traceback" not in errors
    journals = list((tmp_path / "out" / "rows").glob("*.jsonl"))
    assert len(journals) == 1, "an attempt that cannot succeed is not repeated"
    kept = journals[0].read_bytes()
    assert kept.endswith(b"\n") and len(read(journals[0])) > 10

    assert main([str(tmp_path / "out"), "--runner", "second"]) == 0
    assert journals[0].read_bytes() == kept
    directory, spec = open_study(tmp_path / "out")
    assert all(directory.end_of(key) is not None for key in spec.searches())


def test_unwritable_log_keeps_the_exit_code(tmp_path: Path, server: RunnerProcesses) -> None:
    (tmp_path / "full.toml").write_text(SPEC)
    begin(StudyDirectory(tmp_path / "out"), load_spec(tmp_path / "full.toml"), confirm_seeds=0)
    server.start(tmp_path / "out", "only", most_bytes=5_000, log="/dev/full")
    assert server.ended() == FULL_DISK
