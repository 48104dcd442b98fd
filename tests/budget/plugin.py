"""A pytest plugin that measures the CPU time of each test of a suite, with its fixtures and processes."""

import contextlib

import pytest

from tests.budget.counter import MEASURED, CpuCounter, note_seconds

# This module is imported before the fork server starts, so the counter has that server's children.
counter = None
with contextlib.suppress(OSError):
    counter = CpuCounter()


def pytest_configure(config):
    suite = config.getoption("suite")
    if suite is None or counter is None:
        return
    config.pluginmanager.register(Timer())
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(config.rootpath / MEASURED / suite))


class Timer:
    """Runs in the process of the tests, and sends each time with the test's last report."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self):
        self._start_seconds = counter.read_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        if report.when == "teardown":
            report.cpu_seconds = counter.read_seconds() - self._start_seconds
        return report


class Recorder:
    def __init__(self, path):
        self._path = path

    def pytest_runtest_logreport(self, report):
        if hasattr(report, "cpu_seconds"):
            note_seconds(self._path, {report.nodeid: report.cpu_seconds})
