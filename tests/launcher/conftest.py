"""Fixtures for the launcher tests."""

import socket

import pytest

from tests.launcher.supervised import Run


@pytest.fixture
def run(tmp_path):
    """Start ``shoal run`` processes that are killed after the test."""
    runs = []

    def start(script, *options, **kwargs):
        runs.append(Run(tmp_path, script, *options, **kwargs))
        return runs[-1]

    yield start
    for launched in reversed(runs):
        launched.close()


@pytest.fixture
def closed_address():
    """A reserved loopback address that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"
