"""A worker of the README's port imports none of the features that it does not use."""

import importlib.util
import pkgutil
import subprocess
import sys
from pathlib import Path

import pytest

import shoal.sync
from tests.examples.test_readme_port import port_example

ALL_REDUCE = {"allreduce", "base", "conflicts", "states"}
UNUSED = {
    "carried variables": ["migrate.variables", "migrate.variable_values"],
    "sharding": [
        "fleet.sharding",
        "fleet.default_group.dcp_saves",
        "fleet.default_group.meshes",
        "fleet.default_group.replica_group",
        "fleet.session.sharded_files",
        "distributed.elastic.shard_collectives",
    ],
    "sync rounds": [
        "fleet.sync",
        "fleet.strategies.asynchronous",
        "fleet.strategies.hierarchical",
        "fleet.strategies.periodic",
        "fleet.strategies.round_plan",
    ],
    "sync rules": [
        f"sync.{module.name}"
        for module in pkgutil.iter_modules(shoal.sync.__path__)
        if module.name not in ALL_REDUCE
    ],
    "adapters": [
        "integrations",
        "launcher.worker.adapt_guard",
        "launcher.worker.first_view",
        "launcher.worker.other_launchers",
        "launcher.worker.trainers",
    ],
}
# The modules of a forked worker include those that the fork server has imported.
LIST_MODULES = """
import atexit, sys
atexit.register(lambda: print(*sys.modules, file=open(f"modules-{os.getpid()}", "w"), flush=True))
"""
KILL = "[[event]]\nat_step = 5\nkill = 1\n"


def find_used_features(modules):
    """Return each feature of ``UNUSED`` that has a module or package among ``modules``, with those."""
    found = {
        feature: [name for name in names if f"shoal.{name}" in modules]
        for feature, names in UNUSED.items()
    }
    return {feature: names for feature, names in found.items() if names}


def run_port(*arguments):
    """Return the run's output, and the modules of each worker that has ended by itself."""
    command = [sys.executable, "-m", "shoal", "run", "--run-dir", "run", *arguments]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0, done.stdout
    workers = []
    for path in Path().glob("modules-*"):
        workers.append(set(path.read_text().split()))
        path.unlink()
    return done.stdout, workers


def test_every_listed_module_exists():
    names = [name for names in UNUSED.values() for name in names]
    assert [name for name in names if not importlib.util.find_spec(f"shoal.{name}")] == []


@pytest.mark.processes
@pytest.mark.release_check
def test_a_start_a_join_and_a_resume_import_no_unused_feature(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    script = port_example().replace("19200", "1920")
    Path("ported.py").write_text(script + LIST_MODULES)
    Path("kill.toml").write_text(KILL)

    # At a fixed size, the survivor waits for the replacement.
    output, first = run_port("--workers", "2:2", "--script", "kill.toml", "ported.py", "--epochs=1")
    assert "w2 joined at step" in output and len(first) == 2
    output, resumed = run_port("--workers", "2:2", "--resume", "ported.py", "--epochs=2")
    assert "Resumed from step 30." in output and len(resumed) == 2

    for modules in [*first, *resumed]:
        assert "shoal.fleet.plain_loop.loop" in modules
        assert find_used_features(modules) == {}


@pytest.mark.processes
@pytest.mark.release_check
def test_a_feature_that_the_script_uses_is_found(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    script = port_example().replace("19200", "1920")
    Path("ported.py").write_text(script + LIST_MODULES)

    _, (modules,) = run_port("--workers", "1", "--sync", "local_sgd", "ported.py", "--epochs=1")
    assert find_used_features(modules).keys() == {"sync rounds", "sync rules"}
