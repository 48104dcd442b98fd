"""Seeded fault scripts; see ``campaign.py``."""

import shutil
import subprocess
import sys

import pytest

from shoal._support.journal import read
from tests.faults.__main__ import ISOLATE
from tests.nightly import draw_seeds
from tests.prerequisites import require

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]


def test_four_runs_survive_faults(tmp_path, pytestconfig):
    """They have a bucket, all-reduce, PowerSGD, DiLoCo and groups."""
    results = check_campaign([200, 201, 203, 207], tmp_path, pytestconfig)
    applied = {fault for result in results for fault, *_ in result["faults"]}
    assert applied >= {"outage", "kill_worker", "freeze_worker", "freeze_launcher"}


@pytest.mark.release_check
def test_runs_survive_faults(tmp_path, pytestconfig):
    results = check_campaign(range(200, 211), tmp_path, pytestconfig)
    applied = {fault for result in results for fault, *_ in result["faults"]}
    assert applied >= {"notify_machine", "notify_supervisor"}
    assert applied >= {"outage", "notify_in_outage"}


@pytest.mark.parametrize("options", [[], ["--sharded"]], ids=["whole", "sharded"])
@pytest.mark.parametrize(
    "first", [pytest.param(0, marks=pytest.mark.release_check), *draw_seeds(1)]
)
def test_more_runs_survive_faults(first, options, tmp_path, pytestconfig):
    check_campaign(range(first, first + 10), tmp_path, pytestconfig, *options)


def check_campaign(seeds, tmp_path, pytestconfig, *options):
    can_isolate = shutil.which("unshare") and subprocess.call([*ISOLATE, "ip", "link"]) == 0
    require(can_isolate, "iproute2 or the permission to create namespaces is missing")
    require(shutil.which("weed"), "SeaweedFS is not installed")
    command = [sys.executable, "-m", "tests.faults", tmp_path, *map(str, seeds), *options]
    subprocess.run(command, cwd=pytestconfig.rootpath)
    results = read(tmp_path / "results.jsonl")
    assert [result for result in results if "error" in result] == []
    assert len(results) == len(seeds)
    assert all(result["faults"] for result in results)
    return results
