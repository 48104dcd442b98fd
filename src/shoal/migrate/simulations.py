"""Find the checkpoints of simulations that 0.4 to 0.8 have written.

A checkpoint's name is a hash of its configuration, and so of the rule's defaults at that time.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from shoal.migrate.rounds import EARLIER_MARGIN

EARLIER_FORMAT = "0.4.0"
"""What those releases hashed as their format."""


class StoredRule(NamedTuple):
    """A rule to go on with, if a checkpoint has the hash of ``hashed`` and then ``suffix`` as its name."""

    rule: Any
    hashed: Any
    suffix: str = ""


def list_stored_rules(rule: Any) -> Iterator[StoredRule]:
    """Yield what an earlier release may have made of a configuration's rule, the oldest first."""
    if getattr(rule, "left_out", None):
        # Until 0.8, the keys that a rule leaves out had the papers' values. A copy leaves out none.
        yield from _list_margins(replace(rule.with_choice({})))
    yield from _list_margins(rule)


def _list_margins(rule: Any) -> Iterator[StoredRule]:
    if rule.name != "leader_gated" or rule.margin not in (None, EARLIER_MARGIN):
        yield StoredRule(rule, rule)
        return
    fixed = replace(rule, margin=EARLIER_MARGIN)
    yield StoredRule(fixed, fixed)
    # 0.7 and 0.8 marked their own checkpoints, to tell them from those with the earlier default.
    yield StoredRule(rule, fixed, "-fixed" if rule.margin else "-measured")
