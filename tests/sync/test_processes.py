"""Every shipped rule in real processes, one launch for each number of them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from shoal.sync import EAMSGD, EASGD, RULES, Downpour, PowerSGD
from tests.support.fleets import check_in_fleets
from tests.support.sync_processes import check_in_processes
from tests.support.sync_server import check_server_rules
from tests.sync.test_conformance import CASES, GOLDEN, label, make

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.release_check
def test_processes_match_stacked_rows(workers: int, tmp_path: Path) -> None:
    rules = {label(case): make(case) for case in CASES}
    check_in_processes(rules, tmp_path, workers=workers, golden=json.loads(GOLDEN.read_text()))


@pytest.mark.release_check
def test_sums_of_two_are_exact(tmp_path: Path) -> None:
    """Two terms have only one summation order, so averaging rules match the golden traces."""
    rules = {label(case): make(case) for case in CASES}
    golden = json.loads(GOLDEN.read_text())
    check_in_processes(rules, tmp_path, workers=2, golden=golden, kinds=("trace",))


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.ci_cases("1")
def test_asynchronous_server_rounds_match_the_pure_rules(workers: int, tmp_path: Path) -> None:
    rules = {
        "easgd": EASGD(sync_every=4),
        "eamsgd": EAMSGD(sync_every=3, momentum=0.5),
        "downpour": Downpour(sync_every=2),
    }
    check_server_rules(rules, tmp_path, workers=workers)


@pytest.mark.release_check
def test_workers_join_and_leave_under_every_rule(tmp_path: Path) -> None:
    """One worker leaves a branch of the model unused."""
    rules = {}
    for name, kind in RULES.items():
        periods = {key: 4 for key in ("sync_every", "global_sync_every") if hasattr(kind, key)}
        rules[name] = PowerSGD(warmup_steps=3) if kind is PowerSGD else kind(**periods)
    check_in_fleets(rules, tmp_path)
