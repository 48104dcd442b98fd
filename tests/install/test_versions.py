"""shoal installs beside the oldest and the newest torch, and trains through a kill, a join and a resume.

The environments are several GB each, so they stay in .venv. ``make test-versions`` reuses them.
"""

import json
import shutil
from pathlib import Path

import pytest

from tests.install.environments import ROOT, build_wheel, create_venv, pip_install, run

pytestmark = [
    pytest.mark.install,
    pytest.mark.versions,
    pytest.mark.processes,
    pytest.mark.timeout(1800),
]

HERE = Path(__file__).parent


def list_torch(venv):
    packages = run(venv / "bin/pip", "freeze", cwd=venv).splitlines()
    return [line for line in packages if line.startswith(("torch=", "torchvision=", "nvidia"))]


def name_torch(requirements):
    return requirements.read_text().split()[0].replace("==", "-")


@pytest.fixture(scope="module", params=sorted(HERE.glob("requirements-*.txt")), ids=name_torch)
def venv(request):
    path = (ROOT / ".venv" / name_torch(request.param)).resolve()
    create_venv(path, "--requirement", request.param)
    # The fast tests take only these packages from here. A study's fingerprint knows a library by
    # the name of its directory.
    (site_packages,) = path.glob("lib/*/site-packages")
    links = path / "torch-only" / "site-packages"
    shutil.rmtree(links, ignore_errors=True)
    links.mkdir(parents=True)
    for package in site_packages.iterdir():
        if package.name.startswith(("torch", "functorch", "nvidia", "triton", "cuda")):
            (links / package.name).symlink_to(package)
    return path


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_keeps_torch_and_survives_failures(venv, source, tmp_path):
    before = list_torch(venv)
    run(venv / "bin/pip", "uninstall", "--yes", "shoal", cwd=tmp_path)
    pip_install(venv, build_wheel(tmp_path) if source == "wheel" else f"git+{ROOT.as_uri()}")
    assert before and list_torch(venv) == before

    shutil.copy(ROOT / "examples" / "quadrants.py", tmp_path / "train.py")
    shutil.copy(HERE / "kill_worker.py", tmp_path)
    command = [venv / "bin/shoal", "run", "--run-dir=run", "--json", "--no-report"]
    programs = ["kill_worker.py", "train.py", "--stop"]
    stopped = json.loads(run(*command, "--workers=2:2", *programs, cwd=tmp_path, exit_code=75))
    assert {"kill", "join"} <= {event["kind"] for event in stopped["events"]}
    assert stopped["restarts_of_survivors"] == 0
    summary = json.loads(run(*command, "--resume", "train.py", cwd=tmp_path))
    assert 0 < stopped["samples_used"] < summary["samples_used"] == 3 * 2048
    assert summary["samples_repeated"] == summary["samples_missed"] == 0
    assert summary["evaluations"][-1]["scores"]["loss"] < 0.3  # Guessing gives 0.69.
