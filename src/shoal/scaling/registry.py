"""Look up the built-in scaling rules and check that a rule fits an optimizer and a batch size."""

from __future__ import annotations

from dataclasses import fields
from typing import Any, get_args

from shoal.errors import UsageError
from shoal.scaling.adascale import AdaScale
from shoal.scaling.base import Rule, optimizer_kind
from shoal.scaling.dynamic import Dynamic
from shoal.scaling.legw import Legw
from shoal.scaling.linear import Linear
from shoal.scaling.measured import Measured
from shoal.scaling.noise_matched import NoiseMatched
from shoal.scaling.square_root import SquareRoot
from shoal.scaling.unscaled import Unscaled

ShippedRule = Unscaled | Linear | SquareRoot | Dynamic | NoiseMatched | AdaScale | Legw | Measured

RULES: dict[str, type[ShippedRule]] = {rule.name: rule for rule in get_args(ShippedRule)}
"""The built-in rules by name."""


# The state's type depends on the name, so it is not known to the type checker.
def by_name(name: str, **settings: int | float | str | bool) -> Rule[Any]:
    """Create a scaling rule from a key of ``RULES`` and the rule's arguments.

    Raises:
        UsageError: the name is unknown, or a setting is unknown, missing or invalid.

    Example:
        >>> by_name("linear", reference_batch=256)
        Linear(reference_batch=256, momentum_correction=True)
    """
    if name not in RULES:
        raise UsageError(
            f"Unknown scaling rule {name!r}. Choose one of {', '.join(sorted(RULES))}."
        )
    kind = RULES[name]
    known = [field.name for field in fields(kind)]
    unknown = sorted(set(settings) - set(known))
    if unknown:
        raise UsageError(
            f"Scaling rule {name!r} has no setting {unknown[0]!r}. It takes {', '.join(known)}."
        )
    try:
        return kind(**settings)  # pyright: ignore[reportArgumentType]
    except TypeError as error:
        raise UsageError(
            f"Cannot create scaling rule {name!r}: {error}. It takes {', '.join(known)}."
        ) from error


def check_optimizer(rule: Rule[Any], optimizer: object) -> None:
    """Check that a rule supports an optimizer, judged by its first parameter group.

    Raises:
        UsageError: the optimizer's kind is not among ``rule.optimizers``.
    """
    kind = optimizer_kind(optimizer)
    if "any" in rule.optimizers or kind in rule.optimizers:
        return
    if kind == "sgd_with_dampening":
        raise UsageError(
            f"Scaling rule {rule.name!r} does not support SGD with dampening. Create the "
            "optimizer with dampening=0, or use scaling=Unscaled()."
        )
    fitting = [
        other.__name__
        for other in RULES.values()
        if kind in other.optimizers or "any" in other.optimizers
    ]
    raise UsageError(
        f"Scaling rule {rule.name!r} is meant for {', '.join(sorted(rule.optimizers))}, got "
        f"{type(optimizer).__name__} ({kind}). Set scaling= to {' or '.join(fitting)}, or "
        "change the optimizer."
    )


def check_range(rule: Rule[Any], global_batch: int) -> str | None:
    """Return a warning message if ``global_batch`` is outside the rule's tested range, else None."""
    ratio = global_batch / rule.reference_batch
    if 1.0 / rule.tested_ratio <= ratio <= rule.tested_ratio:
        return None
    distance = f"{ratio:g} times" if ratio >= 1.0 else f"1/{1.0 / ratio:g} of"
    return (
        f"The global batch of {global_batch} is {distance} reference_batch "
        f"({rule.reference_batch}), but scaling rule {rule.name!r} was tested only up to a "
        f"ratio of {rule.tested_ratio:g}. Tune the base learning rate at a closer batch size "
        "and set reference_batch to it, or choose another batch policy."
    )
