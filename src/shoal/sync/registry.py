"""Look up the built-in sync rules by name."""

from __future__ import annotations

from dataclasses import fields
from typing import Any, get_args

from shoal.errors import UsageError
from shoal.sync.allreduce import AllReduce
from shoal.sync.base import SyncRule
from shoal.sync.bmuf import BMUF
from shoal.sync.diloco import DiLoCo
from shoal.sync.downpour import Downpour
from shoal.sync.eamsgd import EAMSGD
from shoal.sync.easgd import EASGD
from shoal.sync.independent import Independent
from shoal.sync.leader import Leader
from shoal.sync.leader_gated import LeaderGated
from shoal.sync.local_sgd import LocalSGD
from shoal.sync.lookahead import Lookahead
from shoal.sync.powersgd import PowerSGD
from shoal.sync.sgp import SGP
from shoal.sync.slowmo import SlowMo
from shoal.sync.sparse_loco import SparseLoCo

ShippedRule = (
    AllReduce
    | Leader
    | LeaderGated
    | EASGD
    | EAMSGD
    | Downpour
    | LocalSGD
    | SlowMo
    | BMUF
    | DiLoCo
    | SparseLoCo
    | Lookahead
    | SGP
    | PowerSGD
    | Independent
)

RULES: dict[str, type[ShippedRule]] = {rule.name: rule for rule in get_args(ShippedRule)}
"""The built-in rules by name."""


# The state's type depends on the name, so it is not known to the type checker.
def by_name(name: str, **settings: int | float | str | bool | None) -> SyncRule[Any]:
    """Create the built-in rule called ``name``.

    Raises:
        UsageError: The rule or a setting is unknown, or a value is invalid.

    Example:
        >>> by_name("easgd", sync_every=16, beta=0.43)
        EASGD(sync_every=16, beta=0.43, alpha=None, synchronous=False)
    """
    if name not in RULES:
        raise UsageError(f"Unknown sync rule {name!r}. Choose one of {', '.join(sorted(RULES))}.")
    kind = RULES[name]
    known = [field.name for field in fields(kind)]
    unknown = sorted(set(settings) - set(known))
    if unknown:
        raise UsageError(
            f"The sync rule {name!r} has no setting {unknown[0]!r}. It takes "
            f"{', '.join(known) or 'none'}."
        )
    return kind(**settings)  # pyright: ignore[reportArgumentType]
