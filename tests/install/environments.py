"""Fresh virtual environments, and commands in them."""

import os
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

ROOT = Path(__file__).parents[2]


def run(*command, cwd, exit_code=0, **variables):
    environment = os.environ | {"PYTHONPATH": "", **variables}
    done = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True)
    assert done.returncode == exit_code, done.stdout + done.stderr
    return done.stdout


def pip_install(venv, *requirements):
    run(venv / "bin/pip", "install", "--quiet", "--no-compile", *requirements, cwd=venv)


def pin(package):
    return f"{package}=={version(package).partition('+')[0]}"


def create_venv(venv, *requirements, python=sys.executable):
    """Create an environment with torch: that of the tests, unless ``requirements`` names another."""
    run(python, "-m", "venv", venv, cwd=ROOT)
    pip_install(venv, *requirements or [pin("torch")])


def build_wheel(directory):
    run(sys.executable, "-m", "pip", "wheel", "--no-deps", ROOT, cwd=directory)
    return next(directory.glob("*.whl"))
