"""The process that reads samples for the data check leaves the user's files alone."""

import os
import sqlite3
import subprocess
from contextlib import suppress

import pytest
import torch

from shoal.data.isolation import run_isolated

CHANGES = {
    "write": lambda path: path.write_text("new"),
    "torch.save": lambda path: torch.save(torch.ones(1), path),
    "truncate": lambda path: os.truncate(path, 0),
    "mkdir": lambda path: path.with_name("cache").mkdir(),
    "program": lambda path: subprocess.run(["rm", path]),
    "sqlite": lambda path: sqlite3.connect(path.with_name("db")).execute("create table t (id)"),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_is_prevented_and_a_substitute_sample_is_not_used(name, tmp_path):
    path = tmp_path / "sample"
    path.write_text("old")

    def read():
        with suppress(OSError):
            CHANGES[name](path)
        return b"substitute"

    assert run_isolated(read, timeout_seconds=60) is None
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"sample": "old"}


def test_a_directory_that_exists_may_be_made_again(tmp_path):
    def read():
        os.makedirs(tmp_path, exist_ok=True)
        return b"sample"

    assert run_isolated(read, timeout_seconds=60) == b"sample"
