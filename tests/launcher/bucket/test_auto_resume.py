"""A second experiment under the same prefix changes nothing of the first."""

import pytest

from shoal._support.bucket import Bucket
from tests.release.scenarios import PROGRAMS, run_cli, run_command


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_another_command_is_refused_on_a_new_machine(url, tmp_path, monkeypatch):
    def launch(machine, seed, exit_code):
        (tmp_path / machine).mkdir()
        monkeypatch.chdir(tmp_path / machine)
        options = ["--auto-resume", "--no-report", f"--run-dir={url}", f"--seed={seed}"]
        run_command(["run", *options, str(PROGRAMS / "studied.py")], exit_code)
        bucket = Bucket(url)
        return {key: bucket.read(key)[0] for key in bucket.list() if key != "lease.json"}

    assert launch("first", 1, 0) == launch("second", 2, 2)
    assert run_cli("status", url)["state"] == "finished"
    assert "model.safetensors" in launch("third", 1, 0)
