"""Validate the hyperparameters of sync rules."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.errors import UsageError


def check_choice(owner: str, field: str, value: object, choices: Sequence[str]) -> None:
    """Raise UsageError unless ``value`` is one of ``choices``."""
    if value not in choices:
        known = ", ".join(repr(choice) for choice in choices)
        raise UsageError(f"{owner}: {field} must be one of {known}, got {value!r}.")


def check_momentum_policy(owner: str, value: object) -> None:
    """Validate the policy for momentum buffers."""
    check_choice(owner, "momentum_policy", value, ("keep", "reset", "interpolate"))


def check_statistics_policy(owner: str, value: object) -> None:
    """Validate the policy for BatchNorm statistics."""
    check_choice(owner, "statistics_policy", value, ("own", "leader", "mean", "recompute"))


def check_mean_statistics_policy(owner: str, value: object) -> None:
    """Validate the statistics policy of a rule that has no leader."""
    check_choice(owner, "statistics_policy", value, ("own", "mean", "recompute"))


def check_multiple(
    owner: str, field: str, value: int, *, of: int, of_field: str = "sync_every"
) -> None:
    """Raise UsageError unless ``value`` is a multiple of ``of``."""
    if value % of:
        nearest = max(of, round(value / of) * of)
        raise UsageError(
            f"{field} must be a multiple of {of_field}={of}, got {value}. Try "
            f"{owner}({field}={nearest})."
        )
