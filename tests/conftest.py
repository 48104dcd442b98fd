"""Settings shared by all tests and inherited by their subprocesses."""

import gc
import importlib.util
import os
from pathlib import Path

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("RUST_LOG", "warn")
os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")
os.environ.update(MLFLOW_DISABLE_TELEMETRY="true", WANDB_ERROR_REPORTING="false")
os.environ["WANDB_MODE"] = "offline"

import hypothesis
import pytest
import torch

from shoal.testing import processes
from tests.startup import sitecustomize

os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, [str(Path(sitecustomize.__file__).parent), os.environ.get("PYTHONPATH")])
)

# Deadlines and the speed check only measure how busy the machine is.
hypothesis.settings.register_profile(
    "shoal", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("shoal")

# Data loaders share the fork server, so set its preloaded modules before any test can start it.
processes.context()

HAS_TORCHFT = importlib.util.find_spec("torchft") is not None
NO_TORCHFT = "torchft has no wheel for this Python version or platform"
ELASTIC_SUITES = {
    "cli",
    "elastic",
    "examples",
    "fleet",
    "install",
    "integrations",
    "launcher",
    "release",
}


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)


@pytest.fixture(autouse=True)
def torch_seed() -> None:
    """A fleet's data order follows torch's seed, which must not depend on earlier tests."""
    torch.default_generator.manual_seed(0)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """Skip test modules that import torchft if it is not available."""
    report = yield
    if not HAS_TORCHFT and report.failed and "No module named 'torchft" in report.longreprtext:
        report.outcome, report.longrepr = "skipped", (str(collector.path), 0, NO_TORCHFT)
    return report


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip tests that start elastic workers if torchft is not available."""
    is_elastic = ELASTIC_SUITES.intersection(item.nodeid.split("/"))
    if not HAS_TORCHFT and is_elastic and item.get_closest_marker("processes"):
        pytest.skip(NO_TORCHFT)


@pytest.fixture(autouse=True, scope="module")
def freeze_heap():
    """Keep imported libraries out of garbage collections and of each fleet's search for schedulers."""
    gc.collect()
    gc.freeze()
