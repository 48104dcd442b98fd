"""The README's port, applied to its example and started with its command."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys

import pytest

from shoal._support import journal
from shoal.cli import main
from tests.examples.test_guides import find_blocks, read, select_side
from tests.launcher.supervised import until

pytestmark = pytest.mark.processes


def port_example():
    script = read("examples/plain_ddp.py")
    for hunk in find_blocks("README.md", "diff")[0].split(" ...\n"):
        assert script.count(select_side(hunk, "-")) == 1
        script = script.replace(select_side(hunk, "-"), select_side(hunk, "+"))
    return script


def read_arguments(verb):
    (block,) = find_blocks("README.md", "bash")
    (line,) = (line for line in block.splitlines() if line.startswith(f"shoal {verb} "))
    return shlex.split(line.removesuffix("&"), comments=True)[1:]


@pytest.fixture(autouse=True)
def ported_script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "ported.py").write_text(port_example())


@pytest.mark.parametrize(
    ("option", "result"),
    [
        ("--batch-policy split:96", "global batch 96 and learning rate 0.1"),
        ("--scaling auto", "global batch 64 and learning rate 0.06667"),
    ],
    ids=["split", "scaled"],
)
@pytest.mark.ci_cases("split")
def test_the_port_survives_a_kill_and_a_resize_without_a_warning(option, result, tmp_path):
    printed = shlex.join(read_arguments("run"))
    assert "--batch-policy split:96" in printed
    arguments = shlex.split(printed.replace("--batch-policy split:96", option))
    run_dir = tmp_path / "runs/ported"
    log = tmp_path / "output"

    def wait_for(text):
        until(lambda: text in log.read_text() or launcher.poll() is not None, text, 90)
        assert text in log.read_text()

    command = [sys.executable, "-m", "shoal", *arguments]
    with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file) as launcher:
        try:
            wait_for("Saved epoch 0.")
            pids = [row["pid"] for row in journal.read(run_dir / "events.jsonl") if "pid" in row]
            os.kill(pids[-1], signal.SIGKILL)
            wait_for("w3 joined at step")
            assert main(["resize", str(run_dir), "2"]) == 0
            wait_for("w3 left at step")
        finally:
            launcher.terminate()
    assert launcher.returncode == 75
    assert "warning" not in log.read_text().lower()
    assert re.search(rf"w3 left .* {result}\b", log.read_text())
    summary = json.loads((run_dir / "summary.json").read_text())
    assert summary["samples_repeated"] == 0
    assert len(list(run_dir.glob("logs/w*.log"))) == 4


@pytest.mark.release_check
def test_the_port_passes_the_check():
    assert main(read_arguments("check")) == 0
