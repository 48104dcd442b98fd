"""Each ``shoal study`` command runs once, on what the commands before it have written."""

import json
import tomllib
from pathlib import Path

import pytest

from shoal.cli import main

STUDY = """
name = "small"
workload = "digits_mlp"
global_batches = [32, 128]
repeats = 1
budget = { trials = 64, max_steps = 200 }
goals = { metric = "val/cross_entropy_error", value = 1.5 }
# Every rate is too low, so the best one is at the upper boundary. That gives the exit code 3.
curves.sgd.space.lr = { scale = "log", min = 1e-5, max = 0.1 }
"""


@pytest.mark.slow
def test_a_study_goes_through_every_command(tmp_path, monkeypatch, capsys):
    def run(*arguments, code=0):
        assert main(["study", *arguments, "--json"]) == code
        return json.loads(capsys.readouterr().out)

    monkeypatch.chdir(tmp_path)
    Path("study.toml").write_text(STUDY)
    plan = run("plan", "study.toml", "--pilot-seconds=0")
    assert [point["global_batch"] for point in plan["points"]] == [32, 128]
    result = run("run", "study.toml", "--out=out", "--processes=1", "--confirm=0", code=3)
    assert [point["reach"] for point in result["goals"][0]["points"]] == ["reached"] * 2
    assert run("status", "out")["done"] == 2
    assert run("curve", "out", code=3)["goals"] == result["goals"]

    run("recenter", "out", "--out=wider.toml")
    assert tomllib.loads(Path("wider.toml").read_text())["name"] == "small-recentred"

    run("export", "out", "archive")
    run("import", "archive", "imported", "--processes=1")
    assert len(list(Path("archive").rglob("measurements.csv"))) >= 128
    assert any(Path("imported").iterdir())
