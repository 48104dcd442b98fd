"""The formula of ``--sync``, and the check for a run with too few rounds."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.sync import (
    BMUF,
    EASGD,
    RULES,
    DiLoCo,
    Leader,
    LeaderGated,
    LocalSGD,
    Lookahead,
    PowerSGD,
)
from shoal.sync.defaults import PAPER_SETTINGS, choose_settings
from shoal.sync.shortfall import find_shortfall


@pytest.mark.parametrize(
    ("name", "keys", "updates", "workers", "chosen"),
    [
        ("diloco", {}, 200, 8, {"sync_every": 16, "outer_lr": 1, "outer_momentum": 0.5}),
        ("diloco", {}, 1000, 3, {"sync_every": 16, "outer_lr": 1, "outer_momentum": 0.5}),
        ("diloco", {}, 10**6, 64, {"sync_every": 500, "outer_lr": 1, "outer_momentum": 0.7}),
        ("diloco", {}, None, 8, {"sync_every": 16, "outer_lr": 1, "outer_momentum": 0.5}),
        ("diloco", {}, 4, 8, {"sync_every": 1, "outer_lr": 1, "outer_momentum": 0}),
        ("diloco", {"sync_every": 200}, 1000, 8, {"outer_lr": 1, "outer_momentum": 0}),
        ("diloco", {"outer_momentum": 0.9}, 5000, 8, {"sync_every": 16, "outer_lr": 0.3}),
        ("diloco", {"outer_lr": 2}, 5000, 8, {"sync_every": 16, "outer_momentum": 0.33}),
        ("leader_gated", {}, 5000, 8, {"sync_every": 16, "outer_lr": 1, "outer_momentum": 0.67}),
        ("sparse_loco", {}, 10**6, 3, {"sync_every": 16, "outer_lr": 1, "outer_momentum": 0.5}),
        ("local_sgd", {}, 12_800, 2, {"sync_every": 40}),
        ("local_sgd", {"warmup_steps": 940}, 1000, 2, {"sync_every": 5}),
        ("leader", {}, 60, 2, {"sync_every": 5, "pull": 0.5, "output": "near"}),
        ("leader", {"output": "leader"}, 60, 2, {"sync_every": 5, "pull": 0.5}),
        ("leader", {"sync_every": 8, "pull": 0.1}, 1000, 4, {}),
        (
            "leader",
            {"groups": 2},
            1000,
            4,
            {"sync_every": 16, "pull": 0.5, "global_pull": 0.5, "output": "near"},
        ),
        ("leader", {"global_sync_every": 100, "pull": 0.1}, 1000, 4, {"sync_every": 10}),
        ("easgd", {}, 1000, 4, {}),
    ],
)
def test_the_formula_adds_only_the_missing_keys(name, keys, updates, workers, chosen):
    assert choose_settings(name, keys, updates=updates, workers=workers) == chosen


@given(st.sampled_from(list(PAPER_SETTINGS)), st.integers(1, 10**7), st.integers(1, 1024))
def test_chosen_settings_have_rounds_and_get_no_warning(name, updates, workers):
    rule = RULES[name](**choose_settings(name, {}, updates=updates, workers=workers))
    assert updates // rule.sync_every >= min(updates, 12)
    assert find_shortfall(rule, updates=updates, workers=workers) is None


@given(st.integers(1, 40), st.integers(0, 40), st.integers(1, 10**6))
def test_the_period_suits_any_fragments_and_delay(fragments, delay, updates):
    keys = {"fragments": fragments, "delay": delay}
    rule = DiLoCo(**keys, **choose_settings("diloco", keys, updates=updates, workers=4))
    assert rule.period > delay


@pytest.mark.parametrize(
    ("rule", "updates", "problem"),
    [
        (
            Leader(groups=2, sync_every=16, pull=0.5, global_sync_every=2048, global_pull=0.1),
            1000,
            "between the groups",
        ),
        (
            DiLoCo(sync_every=500, outer_lr=0.7, outer_momentum=0.9),
            200,
            "allow no round, so the workers mostly train apart",
        ),
        (
            DiLoCo(sync_every=500, outer_lr=0.7, outer_momentum=0.9),
            1000,
            "allow 2 rounds, but this outer momentum needs about 150",
        ),
        (
            DiLoCo(sync_every=300, fragments=3, outer_lr=0.7, outer_momentum=0.9),
            1000,
            "allow 3 rounds",
        ),
        (
            LeaderGated(sync_every=64, outer_lr=0.7, outer_momentum=0.9),
            5000,
            "allow 78 rounds, but this outer momentum",
        ),
        (Leader(sync_every=64, pull=0.1), 1000, "allow 15 rounds, too few for pull=0.1"),
        (
            Leader(groups=2, global_sync_every=192, sync_every=64, pull=0.1, global_pull=0.1),
            500,
            "too few for pull=0.1",
        ),
        (LocalSGD(sync_every=64), 100, "allow 1 round, so"),
        (BMUF(), 1000, "needs about 96"),
        (EASGD(sync_every=50), 100, "allow 2 rounds"),
    ],
)
def test_too_few_rounds_are_named_with_settings_that_have_enough(rule, updates, problem):
    shortfall = find_shortfall(rule, updates=updates, workers=4)
    assert problem in shortfall.problem
    assert find_shortfall(replace(rule, **shortfall.better), updates=updates, workers=4) is None


@pytest.mark.parametrize(
    ("rule", "updates"),
    [
        (DiLoCo(sync_every=500, outer_lr=0.7, outer_momentum=0.9), 75_000),
        (Leader(sync_every=64, pull=0.1), 3200),
        (Leader(pull=0.0, sync_every=64), 1000),
        (Leader(sync_every=64, pull=0.1), 3),
        (LocalSGD(warmup_steps=100, sync_every=64), 100),
        (Lookahead(), 10),
        (PowerSGD(), 10),
    ],
)
def test_there_is_no_shortfall_if_no_other_setting_would_help(rule, updates):
    assert find_shortfall(rule, updates=updates, workers=4) is None
