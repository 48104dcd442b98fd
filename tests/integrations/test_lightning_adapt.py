"""``shoal run --adapt lightning`` on an unedited script, against real DDP on two processes."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integrations.support import assert_close

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]
ADAPT = "--adapt lightning --workers"
DIVIDED = "padded steps sequential limited fraction overfit weighted own_sampler stream two_loaders stateful"
UNDIVIDED = "undivided shard buckets unsized"  # with use_distributed_sampler=False


class Runs:
    """The results of ``adapted.py``. Each run is a folder, the launcher's options and the cases."""

    def __init__(self, directory, *runs, **variables):
        self.directory = directory
        script = Path(__file__).with_name("adapted.py")
        command = [sys.executable, script, directory, json.dumps(runs)]
        environment = os.environ | {"OMP_NUM_THREADS": "1", **variables}
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        self.codes = {}
        for (folder, *_), code in zip(runs, json.loads(done.stdout), strict=True):
            self.codes.setdefault(folder, []).append(code)

    def read_output(self, folder):
        return (self.directory / folder / "output").read_text()

    def list_warnings(self, folder):
        return re.findall(
            r"(?m)^.*(?:shoal warning|shoal/\S+\.py:\d+: ).*$", self.read_output(folder)
        )

    def read(self, folder, case):
        assert self.codes[folder][-1] == 0, self.read_output(folder)
        return json.loads((self.directory / folder / f"{case}.json").read_text())

    def assert_equals_ddp(self, folder, case):
        own, ddp = self.read(folder, case), self.read("ddp", case)
        assert own.pop("files") == ddp.pop("files")
        assert_close(own, ddp)


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    cases = f"{DIVIDED} {UNDIVIDED} manual"
    return Runs(
        tmp_path_factory.mktemp("runs"),
        ("ddp", "ddp 2", cases),
        ("calm", f"{ADAPT} 2:2", cases),
        ("kills", f"{ADAPT} 2:2", "kill=2:0,6:1 padded"),
    )


@pytest.mark.parametrize("case", [*DIVIDED.split(), *UNDIVIDED.split(), "manual"])
def test_weights_statistics_logs_and_files_equal_those_of_ddp(runs, case):
    runs.assert_equals_ddp("calm", case)


def test_replacements_continue_the_first_directory(runs):
    assert runs.read_output("kills").count("ended with signal 9") == 2
    runs.assert_equals_ddp("kills", "padded")


@pytest.mark.parametrize("folder", ["calm", "kills"])
def test_no_warning_is_printed(runs, folder):
    assert runs.list_warnings(folder) == []


@pytest.mark.release_check
@pytest.mark.parametrize("case", ["steps", "stream", "two_loaders", "shard", "buckets", "stateful"])
def test_kills_with_the_standalone_package(tmp_path, case):
    runs = ("ddp", "ddp 2", case), ("kills", f"{ADAPT} 2:2", f"kill=3:0,7:1 {case}")
    Runs(tmp_path, *runs, LIGHTNING_PACKAGE="pytorch_lightning").assert_equals_ddp("kills", case)
