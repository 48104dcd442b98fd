"""One table refuses combinations of features, in real runs and in the simulator."""

import re

import pytest

from shoal import sync
from shoal.distributed.single import SingleWorld
from shoal.errors import UsageError
from shoal.fleet.strategies.factory import RoundOptions
from shoal.sync.conflicts import CONFLICTS, Feature, check_features

PAIRS = [(conflict, other) for conflict in CONFLICTS for other in conflict.others]


def test_each_conflict_raises_its_reason_and_advice():
    for conflict, other in PAIRS:
        text = re.escape(f"because {conflict.reason}. {conflict.advice}")
        with pytest.raises(UsageError, match=text):
            check_features({conflict.feature, other})
    assert {*(c.feature for c, _ in PAIRS), *(other for _, other in PAIRS)} == set(Feature)


@pytest.mark.parametrize(
    ("rule", "options", "text"),
    [
        (sync.AllReduce(), {}, r"AllReduce\(\).*--sync diloco"),
        (sync.LocalSGD(), {"trigger": "background"}, "runs a background round alone"),
        (sync.Downpour(), {"trigger": "background"}, "server cannot move"),
        (sync.LocalSGD(warmup_steps=3), {}, "only in rounds"),
        (sync.DiLoCo(fragments=2), {}, "only in rounds"),
        (sync.DiLoCo(delay=1), {}, "only in rounds"),
        (sync.PowerSGD(), {}, "only in rounds"),
        (sync.EAMSGD(), {}, "only in rounds"),
    ],
    ids=repr,
)
def test_groups_refuse(rule, options, text):
    with pytest.raises(UsageError, match=text):
        RoundOptions(**options).check(rule, SingleWorld(), has_groups=True)


@pytest.mark.parametrize("rule", [sync.EASGD(), sync.Downpour()], ids=repr)
def test_the_triggers_advised_for_a_server_between_groups_work(rule):
    with pytest.raises(UsageError) as refusal:
        RoundOptions(trigger="background").check(rule, SingleWorld(), has_groups=True)
    triggers = re.findall(r"'(fixed|total-count)'", str(refusal.value))
    assert triggers
    for trigger in triggers:
        RoundOptions(trigger=trigger).check(rule, SingleWorld(), has_groups=True)


def test_rules_with_rounds_may_act_between_groups():
    allowed = ("Leader", "LocalSGD", "SlowMo", "BMUF", "DiLoCo", "EASGD", "Lookahead", "SGP")
    for name in (*allowed, "Downpour", "Independent"):
        RoundOptions().check(getattr(sync, name)(), SingleWorld(), has_groups=True)
