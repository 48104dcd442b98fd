"""Shared fixtures for study tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.study.runner_processes import RunnerProcesses


@pytest.fixture(scope="session")
def server() -> Iterator[RunnerProcesses]:
    started = RunnerProcesses()
    yield started
    started.close()
