"""Usage errors print one line, exit with 2 and write nothing."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from shoal._support import journal

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120)]

SCRIPT = str(Path(__file__).parent / "faulty.py")


def shoal_run(run_dir: Path, mistake: str, *options: str, **variables: str) -> tuple[int, str]:
    """Exit status and everything that was printed."""
    return shoal_run_in(None, mistake, "--run-dir", str(run_dir), *options, **variables)


def shoal_run_in(
    directory: Path | None, mistake: str, *options: str, **variables: str
) -> tuple[int, str]:
    """Run from ``directory`` with the default run directory."""
    command = [sys.executable, "-m", "shoal", "run", *options, "--no-report", SCRIPT, mistake]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", **variables}
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=100, cwd=directory
    )
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("mistake", "expected_text"),
    [
        ("batch_size", "local_batch"),
        # tests/fleet checks the individual messages without processes.
        pytest.param("no_samples", "sample", marks=pytest.mark.release_check),
        pytest.param("refused_rule", "SquareRoot", marks=pytest.mark.release_check),
    ],
)
@pytest.mark.release_check
def test_usage_error_in_the_loop(tmp_path: Path, mistake: str, expected_text: str) -> None:
    status, text = shoal_run_in(tmp_path, mistake, "--workers", "2")
    assert status == 2, text
    assert "Traceback" not in text
    line = text.splitlines()[-1]
    assert line.startswith("shoal: ") and expected_text in line, text
    assert text.count(line) <= 2, "the primary's output, and standard error"
    # If the first worker exits before the second has its state, that one logs it, and the logs are kept.
    logs = list(tmp_path.glob("runs/*/logs/failed-start-*"))
    if any("Rendezvous failed" in log.read_text() for log in logs):
        assert sorted(path for path in tmp_path.rglob("*") if path.is_file()) == sorted(logs)
    else:
        assert not list(tmp_path.iterdir()), "nothing was written"


def test_reversed_worker_range(tmp_path: Path) -> None:
    status, text = shoal_run(tmp_path / "run", "none", "--workers", "4:1")
    assert status == 2
    assert "4:1" in text and "1:4" in text
    assert not (tmp_path / "run").exists()


@pytest.mark.release_check
def test_dataset_length_change_names_the_step(tmp_path: Path) -> None:
    status, text = shoal_run(tmp_path / "run", "shrinks", "--workers", "1")
    assert status == 2, text
    assert "at step" in text and "63" in text and "64" in text


@pytest.mark.release_check
def test_loss_that_is_not_finite_stops_all_workers_and_keeps_the_checkpoint(
    tmp_path: Path,
) -> None:
    run = tmp_path / "run"
    status, text = shoal_run(
        run, "not_finite", "--workers", "2", "--checkpoint-every", "0.05", EPOCHS="20"
    )
    assert status == 1, text
    assert "not finite" in text and "step 10" in text and "smaller lr" in text
    for file in (run / "metrics").glob("*.jsonl"):
        assert max(row["step"] for row in journal.read(file)) <= 10  # type: ignore[type-var]


@pytest.mark.release_check
def test_resuming(tmp_path: Path) -> None:
    run = tmp_path / "run"
    status, text = shoal_run(run, "checkpointed", "--workers", "2")
    assert status == 0, text
    written = sorted((run / "checkpoints").glob("step-*"))
    assert len(written) == 3
    # Without --resume the directory is refused, and stays as it was.
    status, text = shoal_run(run, "checkpointed", "--workers", "1")
    assert status == 2 and "--resume" in text, text
    # A different model is rejected.
    status, text = shoal_run(run, "other_model", "--workers", "1", "--resume", EPOCHS="5")
    assert status == 2, text
    assert "The model's" in text and "Traceback" not in text, text
    # A truncated checkpoint is reported, and the previous one is loaded.
    newest = sorted(written)[-1]
    largest = max(newest.iterdir(), key=lambda path: path.stat().st_size)
    largest.write_bytes(largest.read_bytes()[:-7])
    status, text = shoal_run(run, "checkpointed", "--workers", "1", "--resume", EPOCHS="5")
    assert status == 0, text
    assert newest.name in text and "damaged" in text
    rows = [r for f in (run / "metrics").glob("*.jsonl") for r in journal.read(f)]
    assert max(int(row["samples"]) for row in rows) == 5 * 64  # type: ignore[call-overload]
