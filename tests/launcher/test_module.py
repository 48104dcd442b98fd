"""``shoal run -m`` starts a module as ``python -m`` does."""

import subprocess
import sys

import pytest

from shoal.launcher.worker.module_main import find_module_file

MAIN = """
import pickle, sys
from . import settings
class Options: pass
print("seen", __name__, __spec__.name, sys.argv, sys.path[0], len(pickle.dumps(Options())))
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for package in ("project", "project/tasks"):  # the second is a namespace package
        (tmp_path / package).mkdir()
        for name, text in {"settings": "", "train": MAIN, "__main__": MAIN}.items():
            (tmp_path / package / f"{name}.py").write_text(text)
    (tmp_path / "project/__init__.py").write_text("print('imported')")


def python(*arguments):
    return subprocess.run([sys.executable, "-m", *arguments], capture_output=True, text=True)


@pytest.mark.processes
@pytest.mark.parametrize("module", ["project.tasks.train", "project"])
@pytest.mark.ci_cases("project.tasks.train")
def test_a_worker_sees_what_python_m_sees(tmp_path, module):
    expected = python(module, "-m", "x").stdout
    run = python("shoal", "run", "--no-report", "-m", module, "-m", "x")
    assert run.returncode == 0, run.stderr
    assert (tmp_path / f"runs/{module}-1/logs/w0.log").read_text() == expected


def test_finding_a_module_imports_nothing(tmp_path):
    assert find_module_file("project.tasks") == tmp_path / "project/tasks/__main__.py"
    assert "project" not in sys.modules


@pytest.mark.parametrize("name", ["project.trian", "project.train.x", "missing", "train.py", ".x"])
def test_a_missing_module_is_not_found(name):
    assert find_module_file(name) is None
