"""Seeded fault scripts; see ``campaign.py``."""

import os
import shutil
import subprocess
import sys

import pytest

from shoal._support.journal import read
from tests.faults.__main__ import ISOLATE
from tests.faults.campaign import is_in_bucket

BATCH = 40
NIGHTLY = [range(first, first + BATCH) for first in range(0, 200, BATCH)]


@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "seeds",
    [range(200, 211), *(pytest.param(seeds, marks=pytest.mark.nightly) for seeds in NIGHTLY)],
    ids=str,
)
def test_runs_survive_faults(seeds, tmp_path, pytestconfig):
    check_campaign(seeds, tmp_path, pytestconfig)


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.timeout(1800)
def test_sharded_runs_survive_faults(tmp_path, pytestconfig):
    check_campaign(NIGHTLY[0], tmp_path, pytestconfig, "--sharded")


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
    applied = {fault for result in results for fault, *_ in result["faults"]}
    assert applied >= {"notify_machine", "notify_supervisor"}
    assert applied >= {"outage", "notify_in_outage"} or not any(map(is_in_bucket, seeds))
