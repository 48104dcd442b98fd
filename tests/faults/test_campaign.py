"""Seeded fault scripts; see ``campaign.py``."""

import os
import shutil
import subprocess
import sys

import pytest

from shoal._support.journal import read
from tests.faults.__main__ import ISOLATE
from tests.faults.campaign import is_in_bucket

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]


def split_seeds(count):
    """Return batches that are short enough for CI's slice of the nightly tests."""
    return [range(first, first + 10) for first in range(0, count, 10)]


def test_runs_survive_faults(tmp_path, pytestconfig):
    results = check_campaign(range(200, 211), tmp_path, pytestconfig)
    applied = {fault for result in results for fault, *_ in result["faults"]}
    assert applied >= {"notify_machine", "notify_supervisor"}
    assert applied >= {"outage", "notify_in_outage"} or not shutil.which("weed")


@pytest.mark.nightly
@pytest.mark.parametrize("seeds", split_seeds(200), ids=str)
def test_more_runs_survive_faults(seeds, tmp_path, pytestconfig):
    check_campaign(seeds, tmp_path, pytestconfig)


@pytest.mark.nightly
@pytest.mark.parametrize("seeds", split_seeds(40), ids=str)
def test_sharded_runs_survive_faults(seeds, tmp_path, pytestconfig):
    check_campaign(seeds, tmp_path, pytestconfig, "--sharded")


def check_campaign(seeds, tmp_path, pytestconfig, *options):
    if not shutil.which("unshare") or subprocess.run([*ISOLATE, "ip", "link"]).returncode:
        pytest.skip("needs iproute2 and permission to create namespaces")
    if not shutil.which("weed") and "SHOAL_REQUIRE_S3_SERVER" not in os.environ:
        seeds = [seed for seed in seeds if not is_in_bucket(seed)]
    command = [sys.executable, "-m", "tests.faults", tmp_path, *map(str, seeds), *options]
    subprocess.run(command, cwd=pytestconfig.rootpath)
    results = read(tmp_path / "results.jsonl")
    assert [result for result in results if "error" in result] == []
    assert len(results) == len(seeds)
    assert all(result["faults"] for result in results)
    return results
