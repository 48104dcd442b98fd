"""Tests here run again in a pytest process that has only a loopback network and no Ray telemetry."""

import os
import socket
import sys
from importlib.util import find_spec

import pytest

from benchmarks.ray_isolation import ENVIRONMENT, IsolationUnavailable, run_isolated
from tests.prerequisites import report_missing


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Fixtures run outside the isolation too, so they must not start Ray."""
    if "SHOAL_TEST_ISOLATED" in os.environ:
        assert ENVIRONMENT.items() <= os.environ.items()
        with open("/proc/net/route") as routes:
            assert not routes.readlines()[1:], socket.if_nameindex()
        return None
    if find_spec("ray") is None:
        report_missing("Ray is not installed. It has no build for Python 3.15.")
    temporary = pyfuncitem.funcargs["tmp_path"] / "isolated"
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider"]
    # Ray leaves files and processes to the garbage collector.
    command += ["-W", "ignore", f"--basetemp={temporary}", pyfuncitem.nodeid]
    environment = {**os.environ, "SHOAL_TEST_ISOLATED": "1"}
    try:
        done = run_isolated(command, cwd=pyfuncitem.config.rootpath, env=environment)
    except IsolationUnavailable as error:
        report_missing(str(error))
    if done.returncode:
        pytest.fail("The isolated test failed. See its output.", pytrace=False)
    return True
