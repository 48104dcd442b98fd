"""A machine that arrives after the run's end leaves its results alone."""

import os

import pytest

from shoal._support.bucket import Bucket
from tests.support import forked
from tests.support.processes import WorkerProcesses


@pytest.mark.processes
def test_a_late_machine_does_not_run_the_script_again(url, tmp_path, monkeypatch):
    script = tmp_path / "train.py"
    script.write_text("import os; open('model.pt', 'w').write(os.getcwd())")
    command = ["run", "--auto-resume", "--no-report", f"--run-dir={url}", str(script)]
    versions = []
    with WorkerProcesses(tmp_path, os.environ) as processes:
        for index, machine in enumerate(["first", "late", "late", "first"]):
            (tmp_path / machine).mkdir(exist_ok=True)
            monkeypatch.chdir(tmp_path / machine)
            launcher = processes.start(forked.main, command, name=f"{machine}-{index}")
            assert launcher.wait(100) == 0, launcher.log
            assert ("has already finished" in launcher.log) == (index > 0)
            assert f"model: {url}/external-files/model.pt" in launcher.log
            versions.append(Bucket(url).list())
    assert all(each == versions[0] for each in versions)
