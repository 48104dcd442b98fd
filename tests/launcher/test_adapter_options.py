"""The trainers' adapters outside ``shoal run``, and their keywords."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from shoal.errors import UsageError
from shoal.integrations.switch import switch_on
from shoal.trainers.options import read_options

CLI = """
import torch
import {package} as L
from {package}.cli import LightningCLI
from {package}.demos.boring_classes import BoringModel

cli = LightningCLI(BoringModel, args=["fit", "--config", "settings.yaml"])
print("trained", type(cli.trainer.strategy).__name__, cli.trainer.global_step)
"""
CONFIG = """
trainer:
  accelerator: cpu
  max_steps: 3
  logger: false
  strategy:
    class_path: shoal.integrations.lightning.ShoalStrategy
    init_args: {find_unused_parameters: true}
"""


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"run_dir": "x"}, "no longer takes `run_dir`.*shoal run --run-dir"),
        ({"resume": False}, "no longer takes `resume`.*shoal run --resume"),
        ({"split_validation": True}, "no longer takes `split_validation`. Remove it"),
        ({"batch_polcy": "constant:8"}, "Did you mean batch_policy"),
        ({"batch_policy": "constant:8"}, "applies only under `shoal run`"),
    ],
    ids=str,
)
def test_a_keyword_that_cannot_apply_is_refused(options, error):
    with pytest.raises(UsageError, match=error):
        switch_on(SimpleNamespace(), "transformers", "elastic()", options)


def test_the_scripts_options_stay_with_their_trainer(monkeypatch):
    monkeypatch.setenv("SHOAL_CONTROL", "127.0.0.1:0")  # Nothing connects to it.
    monkeypatch.setenv("SHOAL_ADAPT", "lightning")
    first, second = SimpleNamespace(), SimpleNamespace()
    switch_on(first, "lightning", "ShoalStrategy", {"batch_policy": "constant:8", "sync": None})
    switch_on(second, "lightning", "ShoalStrategy", {})
    assert (read_options(first).held_batch, read_options(second).held_batch) == (8, None)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*pin_memory")
def test_under_plain_python_a_trainer_is_left_as_it_is(tmp_path):
    from shoal.integrations.transformers import elastic
    from tests.launcher.bucket.trainer_script import BEST_STEP, build

    trainer = build(tmp_path, 6)
    before = dict(vars(trainer))
    assert elastic(trainer) is trainer and vars(trainer).keys() == before.keys()
    trainer.train()
    assert trainer.model.weight.item() == BEST_STEP


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
@pytest.mark.parametrize(
    "launcher", [[], ["-m", "shoal", "run", "--workers=2", "--no-report"]], ids=["python", "shoal"]
)
def test_lightnings_cli_takes_the_strategy_by_its_path(tmp_path, package, launcher):
    pytest.importorskip("jsonargparse")  # Lightning needs one before 5.
    (tmp_path / "train.py").write_text(CLI.format(package=package))
    (tmp_path / "settings.yaml").write_text(CONFIG)
    command = [sys.executable, *launcher, "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "trained ShoalStrategy 3" in done.stdout
