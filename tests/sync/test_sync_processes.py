"""Every shipped rule in real processes, one launch for each number of them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from shoal.sync import EAMSGD, EASGD, RULES, Downpour, PowerSGD
from shoal.testing.fleets import check_in_fleets
from shoal.testing.sync_processes import check_in_processes
from shoal.testing.sync_visits import check_visits
from tests.sync.test_sync_conformance import CASES, GOLDEN, label, make

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


@pytest.mark.parametrize("workers", [1, 3])
def test_rules_in_processes_are_those_on_stacked_rows(workers: int, tmp_path: Path) -> None:
    rules = {label(case): make(case) for case in CASES}
    check_in_processes(rules, tmp_path, workers=workers, golden=json.loads(GOLDEN.read_text()))


def test_sums_of_two_are_exact(tmp_path: Path) -> None:
    """They have one order only, so that rules which average give the stored traces' bits as well."""
    rules = {label(case): make(case) for case in CASES}
    golden = json.loads(GOLDEN.read_text())
    check_in_processes(rules, tmp_path, workers=2, golden=golden, kinds=("trace",))


@pytest.mark.parametrize("workers", [1, 3])
def test_workers_that_visit_a_server_alone_do_what_the_pure_rules_say(
    workers: int, tmp_path: Path
) -> None:
    rules = {
        "easgd": EASGD(sync_every=4),
        "eamsgd": EAMSGD(sync_every=3, momentum=0.5),
        "downpour": Downpour(sync_every=2),
    }
    check_visits(rules, tmp_path, workers=workers)


def test_workers_join_and_leave_under_every_rule(tmp_path: Path) -> None:
    """And one of them does not use a branch of the model."""
    rules = {}
    for name, kind in RULES.items():
        periods = {key: 4 for key in ("sync_every", "global_sync_every") if hasattr(kind, key)}
        rules[name] = PowerSGD(warmup_steps=3) if kind is PowerSGD else kind(**periods)
    check_in_fleets(rules, tmp_path)
