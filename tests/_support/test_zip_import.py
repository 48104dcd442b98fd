"""shoal imports, and reads its data files, from a zip file."""

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import shoal
from shoal.distributed.control.client import source_digest


@pytest.fixture(scope="module")
def run_zipped(tmp_path_factory):
    """Return a function that runs code with the zipped package, and returns what it prints."""
    archive = tmp_path_factory.mktemp("zipped") / "shoal.zip"
    package = Path(shoal.__file__).parent
    with zipfile.ZipFile(archive, "w") as file:
        for path in package.rglob("*"):
            if "__pycache__" not in path.parts:
                file.write(path, path.relative_to(package.parent))

    def run(code):
        check = f"import shoal; assert shoal.__file__.startswith({str(archive)!r})\n"
        done = subprocess.run(
            [sys.executable, "-c", check + code],
            env=os.environ | {"PYTHONPATH": str(archive)},
            cwd=archive.parent,
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


def test_zipped_workers_have_the_source_digest_of_the_others(run_zipped):
    code = "from shoal.distributed.control.client import source_digest; print(source_digest())"
    assert run_zipped(code).strip() == source_digest()


@pytest.mark.slow
@pytest.mark.release_check
def test_packages_commands_and_data_files_load(run_zipped):
    output = run_zipped("""
import sys

from shoal.cli import main

assert main(["--help"]) == 0 and "torch" not in sys.modules
assert main(["recipes", "--json"]) == 0

import shoal._support.private_names, shoal.integrations, shoal.report, shoal.testing
from shoal.report.html import render_page
from shoal.papers.reproduce.paper import load_paper
from shoal.study.storage.store import COLUMNS
from shoal.sync import conflicts

for package in (shoal, shoal.data, shoal.scaling, shoal.study, shoal.sync):
    for name in package.__all__:
        getattr(package, name)
assert COLUMNS and load_paper("cifar10").experiments
print(render_page("base.html.j2", name="zipped", lead="", rest=""))
""")
    assert "resnet8-cifar10" in output
    assert "<style>" in output
