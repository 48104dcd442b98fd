"""One workload file gives the plain loop's loss under run, study and simulate.

Every step uses the whole dataset, so the commands' sample orders do not matter.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from shoal.cli import main

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300), pytest.mark.release_check]

TRAINING = """
workload = "language_model.py:make"
local_batch = 4
optimizer = { name = "sgd", lr = 0.2, clip = 0.5 }
"""
STUDY = """
name = "counting"
workload = "language_model.py:make"
global_batches = [8]
repeats = 1
budget = { trials = 1, max_steps = 4 }
goals = { metric = "val/loss", value = 0.01 }
curves.sgd = { space.lr = { scale = "discrete", values = [0.2] }, fixed.clip = 0.5 }
"""


@pytest.fixture
def plain_loss(tmp_path, monkeypatch):
    pytest.importorskip("transformers")
    from tests.workloads import language_model

    shutil.copy(language_model.__file__, tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    model = language_model.load_model()
    batch = language_model.collate([language_model.Counting()[index] for index in range(8)])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    for _ in range(4):
        optimizer.zero_grad()
        model(**batch).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    return model(**batch).loss.item()


def test_study(plain_loss):
    Path("study.toml").write_text(STUDY)
    assert main(["study", "run", "study.toml", "--out=out", "--processes=1", "--confirm=0"]) in (
        0,
        3,
    )
    (result,) = Path("out").glob("searches/*/done.*.json")
    assert json.loads(result.read_text())["closest"]["value"] == pytest.approx(plain_loss, abs=1e-5)


def test_simulate(plain_loss, capsys):
    Path("cluster.toml").write_text(
        TRAINING + 'workers = 2\nsamples = 32\nshards = "fixed"\nrule.name = "allreduce"'
    )
    assert main(["simulate", "cluster.toml", "--json"]) == 0
    last = json.loads(capsys.readouterr().out)["runs"]["allreduce"]["evaluations"][-1]
    assert last["scores"]["mean"]["loss"] == pytest.approx(plain_loss, abs=1e-5)


def test_run(plain_loss):
    Path("recipe.toml").write_text(TRAINING + "max_steps = 4")
    command = [sys.executable, "-m", "shoal", "run", "--no-report", "--workers=2:2", "recipe.toml"]
    done = subprocess.run(command, capture_output=True, text=True)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    losses = re.findall(r"step 4: val/loss ([\d.]+)", output)
    assert list(map(float, losses)) == pytest.approx([plain_loss], abs=1e-3), output
