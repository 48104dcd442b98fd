"""Settings shared by all tests and inherited by their subprocesses."""

import contextlib
import gc
import io
import itertools
import logging
import os
import sys
from pathlib import Path

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")
os.environ.update(MLFLOW_DISABLE_TELEMETRY="true", WANDB_ERROR_REPORTING="false")
os.environ["WANDB_MODE"] = "offline"

import hypothesis
import pytest
import torch
from hypothesis.internal.conjecture import providers

from shoal._support import warning_log
from shoal.distributed.control import http
from shoal.fleet.default_group import registration
from shoal.fleet.script.stack import ScriptStack
from shoal.fleet.variables import objects
from tests import cases, nightly, selection
from tests.budget import plugin as budget
from tests.cuda.stand_in import plugin as cuda_faults
from tests.startup import sitecustomize
from tests.support import processes

# The scripts that tests start in other directories import `tests.support`.
_PATHS = str(Path(sitecustomize.__file__).parent), str(Path(__file__).parents[1])
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [*_PATHS, os.environ.get("PYTHONPATH")]))

# Deadlines and the speed check only measure how busy the machine is. Only `make nightly` has new examples.
hypothesis.settings.register_profile(
    "shoal",
    deadline=None,
    derandomize=nightly.SEED is None,
    print_blob=True,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("shoal")
# Hypothesis would parse all of our imported modules for constants to try. That takes seconds, and a test's
# examples would depend on the tests before it.
assert callable(providers._get_local_constants)
providers._get_local_constants = providers.Constants

# In this process, caplog gets the records instead, with their repeats.
logging.getLogger("shoal").removeHandler(warning_log.handler)
logging.getLogger("shoal").propagate = True

# Hundreds of tests close a server, and wait for it to notice.
http.CLOSE_POLL_SECONDS = 0.01

# Data loaders share the fork server, so set its preloaded modules before any test can start it.
# Most children import a test module, and with it pytest.
processes._OPTIONAL_PRELOAD += ("pytest", "tests.support.forked", "tests.support.threads")
processes.context()


def pytest_addoption(pluginmanager):
    pluginmanager.register(cases)
    pluginmanager.register(selection)
    pluginmanager.register(nightly)
    pluginmanager.register(budget)
    pluginmanager.register(cuda_faults)


def pytest_configure(config):
    """Most fast tests run workers as threads. One that wakes must not preempt the holder of the GIL."""
    if config.getoption("suite") == "fast" and sys.platform == "linux":
        with contextlib.suppress(OSError):  # Some sandboxes have only one scheduling policy.
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Imports create millions of objects and little garbage."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)


@pytest.fixture(autouse=True)
def torch_seed() -> None:
    """A fleet's data order follows torch's seed, which must not depend on earlier tests."""
    torch.default_generator.manual_seed(0)


@pytest.fixture(autouse=True, scope="module")
def freeze_heap():
    """Keep imported libraries out of garbage collections and of each fleet's search for schedulers."""
    gc.collect()
    gc.freeze()


def pytest_unconfigure():
    """nanobind, which torch uses, would print every uncollected object as a leak."""
    gc.unfreeze()


@pytest.fixture(autouse=True)
def freeze_late_imports():
    """Do the same for a library that a test has imported."""
    before = len(sys.modules)
    yield
    if len(sys.modules) > before + 20:
        gc.collect()
        gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def forget_open_fleets():
    """A script may leave its fleet open until it exits. The next file's collectives must not use that."""
    yield
    registration._registration.fleets.clear()


@pytest.fixture(autouse=True, scope="session")
def hide_other_test_modules():
    """Each fleet searches the script's own modules. Here that would be the whole collected suite.

    A module that has a running function is still searched. xdist's worker runs from a string, so it
    would count as such a module, and lead to all of pytest's objects. The thread worlds of tests/support
    stand in for shoal's own, so their functions and objects are not the script's either.
    """
    list_modules, list_frames = ScriptStack.list_modules, ScriptStack._list_frames

    def list_frames_of_test(stack):
        frames = itertools.takewhile(
            lambda frame: frame.f_globals.get("__name__") != "_pytest.runner", list_frames(stack)
        )
        return (
            f for f in frames if not f.f_globals.get("__name__", "").startswith("tests.support.")
        )

    found = {}

    def list_others(stack):
        """Search again only after an import."""
        modules = list(sys.modules.values())
        key = stack._package, len(modules), modules[-1]
        if key not in found:
            found[key] = {
                name: scope
                for name, scope in list_modules(stack).items()
                if name.partition(".")[0] not in ("tests", "benchmarks", "conftest")
            }
        return found[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(objects, "_STATELESS_MODULES", (*objects._STATELESS_MODULES, "tests.support"))
        patch.setattr(ScriptStack, "list_modules", list_others)
        patch.setattr(ScriptStack, "_list_frames", list_frames_of_test)
        yield


@pytest.fixture
def caveats():
    """A file with the lines that `shoal check` would list. A set would count as changing state."""
    texts = io.StringIO()

    def keep(record):
        print(record.getMessage(), file=texts)
        return False

    warning_log.caveats.setLevel(logging.INFO)
    warning_log.caveats.addFilter(keep)
    yield texts
    warning_log.caveats.removeFilter(keep)
    warning_log.caveats.setLevel(logging.NOTSET)
