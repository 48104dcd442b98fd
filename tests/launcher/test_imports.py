"""What the processes of a run import, and where they look for modules."""

import os
import subprocess
import sys

import pytest

from shoal.check.script_check import WORKER_SCRIPT as CHECK_RUNNER
from shoal.cli import SUBCOMMANDS
from shoal.launcher.worker import module_main
from shoal.launcher.worker.worker_main import find_import_root
from shoal.papers.recipes.config import WORKER_SCRIPT as RECIPE_RUNNER


@pytest.mark.parametrize("runner", [module_main.__file__, RECIPE_RUNNER, CHECK_RUNNER])
def test_the_neighbors_of_a_runner_shadow_no_module(runner, tmp_path):
    assert find_import_root(str(runner)) == os.getcwd()
    assert find_import_root(str(tmp_path / "train.py")) == str(tmp_path)


@pytest.mark.processes
def test_a_plain_run_imports_no_other_command_and_no_study(tmp_path):
    (tmp_path / "train.py").write_text("")
    code = "import sys, shoal.cli; assert shoal.cli.main(['run', 'train.py']) == 0; print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    modules = set(done.stdout.splitlines()[-1].split())
    commands = {
        name.removeprefix("shoal.cli.") for name in modules if name.startswith("shoal.cli.")
    }
    assert commands & set(SUBCOMMANDS) == {"run"}
    assert "shoal.launcher.node" in modules
    unused = ["study", "papers", "recipes", "workloads"]
    assert not modules & {f"shoal.{name}" for name in [*unused, "fleet.sync"]}
