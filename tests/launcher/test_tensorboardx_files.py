"""tensorboardX's files survive a failure and a resume."""

import multiprocessing
import os
import subprocess
import sys

import pytest
from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
from tensorboardX import SummaryWriter, event_file_writer

from shoal.launcher.worker import tensorboardx_files
from tests.whole_result.preloaded import INPUTS, SCRIPTS


@pytest.fixture
def patched():
    tensorboardx_files.patch_event_writer(event_file_writer)
    yield
    tensorboardx_files._WRITER.undo()


def list_steps(directory):
    files = (LegacyEventFileLoader(str(path)).Load() for path in directory.iterdir())
    return sorted(event.step for events in files for event in events if event.summary.value)


def test_each_row_is_written_at_once(patched, tmp_path):
    with SummaryWriter(str(tmp_path)) as writer:
        for step in range(3):
            writer.add_scalar("loss", 1.0, step)
            assert list_steps(tmp_path) == [*range(step + 1)]


def test_each_writer_has_its_own_file(patched, tmp_path):
    for step in range(3):
        with SummaryWriter(str(tmp_path), filename_suffix=".mine") as writer:
            writer.add_scalar("loss", 1.0, step)
    assert list_steps(tmp_path) == [0, 1, 2]
    assert [path.suffix for path in tmp_path.iterdir()] == [".mine"] * 3


def test_a_full_disk_does_not_stop_the_training(patched, tmp_path, caplog):
    with SummaryWriter(str(tmp_path)) as writer:
        descriptor = writer.file_writer.event_writer._ev_writer._py_recordio_writer._writer.fileno()
        with open("/dev/full", "wb") as full, open(os.dup(descriptor), "ab") as own:
            os.dup2(full.fileno(), descriptor)
            for step in range(3):
                writer.add_scalar("loss", 1.0, step)
            os.dup2(own.fileno(), descriptor)
        writer.add_scalar("loss", 1.0, 3)
    assert caplog.text.count("No space left") == 1
    assert list_steps(tmp_path) == [0, 1, 2, 3]


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_forked_process_still_logs(patched, tmp_path):
    with SummaryWriter(str(tmp_path)) as writer:
        writer.add_scalar("loss", 1.0, 0)
        fork = multiprocessing.get_context("fork")
        child = fork.Process(target=writer.add_scalar, args=("loss", 1.0, 1))
        child.start()
        child.join()
    assert list_steps(tmp_path) == [0, 1]


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(400)
def test_a_disturbed_lightning_run_has_torchruns_rows(tmp_path):
    """Under torchrun, a file would replace one that tensorboardX has begun in the same second."""
    project = tmp_path / "project"
    project.mkdir()
    (project / "train.py").write_text(
        "from lightning.fabric.loggers import tensorboard\n"
        "tensorboard._TENSORBOARD_AVAILABLE = False\n"
        "import time\n"
        "finalize = tensorboard.TensorBoardLogger.finalize\n"
        "tensorboard.TensorBoardLogger.finalize = lambda *args: [finalize(*args), time.sleep(1)]\n"
        + (INPUTS / SCRIPTS["lightning"]).read_text()
    )
    options = ["--inputs", project, "--output", tmp_path / "runs"]
    command = [sys.executable, "-m", "tests.whole_result", "--adapt", "lightning", *options]
    command += ["--disturb", "kill-first@7,stop@12", "--", "train.py"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "TensorBoard" in done.stdout
