"""Fail each test in which the stand-in has reported a fault, in pytest's process or in any that it started.

An exit code would not do, because shoal replaces a worker that ends.
"""

import contextlib
import os

import pytest

from tests.cuda import stand_in


def pytest_configure(config):
    # One file serves all tests of this process, because a fork server keeps the variables of its start.
    if "CUDA_STAND_IN_GPUS" in os.environ:
        stack = contextlib.ExitStack()
        stack.enter_context(stand_in.collect_faults())
        config.add_cleanup(stack.close)


def fail_on_faults():
    if "CUDA_STAND_IN_GPUS" in os.environ and (faults := stand_in.take_faults()):
        pytest.fail("\n".join(["The CUDA stand-in has reported:", *faults]), pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    try:
        return (yield)
    finally:
        fail_on_faults()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown():
    try:
        return (yield)
    finally:
        fail_on_faults()
