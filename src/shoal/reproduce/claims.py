"""Claims, and the rule that turns a measurement into a verdict.

Code only measures. Every threshold stands in the paper's TOML file, beside the criterion that
states it in words, and is committed before the experiment runs.
"""

from __future__ import annotations

import operator
import pkgutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Any, TypeAlias

Settings: TypeAlias = Mapping[str, Any]
"""A table of a TOML file."""

Measurement: TypeAlias = Mapping[str, Any] | str | None
"""The quantities that decide a claim, by name.

They are reported as the claim's value, except those whose name starts with an underscore. If one
is named ``value``, only it is reported. An empty mapping means that the claim could not be tested.
A sentence or None means that the experiment failed, so the claim is not shown.
"""

_TESTS: Mapping[str, Callable[[Any, Any], bool]] = {
    "at_least": operator.ge,
    "at_most": operator.le,
    "above": operator.gt,
    "below": operator.lt,
    "equals": operator.eq,
    "within_factor": lambda ratio, factor: 1 / factor <= ratio <= factor,
}


def resolve(name: str) -> Callable[..., Any]:
    """Import a function that a TOML file names as ``module:function``, relative to this package."""
    return pkgutil.resolve_name(f"{__package__}.{name}")


class ClaimVerdict(StrEnum):
    """The outcome for a claim. ``not run`` never counts as success."""

    SHOWN = "shown"
    NOT_SHOWN = "not shown"
    NOT_RUN = "not run"


@dataclass(frozen=True)
class ClaimResult:
    """A claim with its measured value and verdict. ``seeds`` is empty for exact calculations."""

    id: str
    claim: str
    criterion: str
    value: Any = None
    verdict: ClaimVerdict = ClaimVerdict.NOT_RUN
    seeds: tuple[int, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Claim:
    """A paper's claim and its pass criterion.

    Attributes:
        measure: A function of the experiment's data and ``arguments`` that returns a
            :data:`Measurement`. Without one, the data is the measurement.
        bounds: The claim is shown if every quantity meets its bound. A ``*`` in a name matches
            several quantities. See :func:`meets` for the keys of a bound.
    """

    id: str
    claim: str
    criterion: str
    bounds: Mapping[str, Settings]
    measure: str = ""
    arguments: Settings = field(default_factory=dict)

    def judge(self, data: Any, seeds: Sequence[int] = (), is_valid: bool = True) -> ClaimResult:
        """Measure and judge. Unless ``is_valid``, the value is reported but shows nothing."""
        found: Measurement = resolve(self.measure)(data, **self.arguments) if self.measure else data
        if found == {}:
            return self.not_run()
        value = found
        verdict = ClaimVerdict.NOT_SHOWN
        if isinstance(found, Mapping):
            value = found.get("value", {k: v for k, v in found.items() if not k.startswith("_")})
            if self._holds(found) and is_valid:
                verdict = ClaimVerdict.SHOWN
        return ClaimResult(self.id, self.claim, self.criterion, value, verdict, tuple(seeds))

    def not_run(self) -> ClaimResult:
        """Record that the claim was not tested."""
        return ClaimResult(self.id, self.claim, self.criterion)

    def _holds(self, found: Mapping[str, Any]) -> bool:
        checks: list[bool] = []
        for pattern, bound in self.bounds.items():
            matching = [value for name, value in found.items() if fnmatchcase(name, pattern)]
            assert matching, f"{self.id} bounds {pattern!r}, which was not measured"
            checks.append(meets(matching, bound))
        return all(checks)


def meets(quantity: Any, bound: Settings) -> bool:
    """Return whether a quantity, or each of a list, passes all tests of a bound. NaN passes none.

    The tests are ``at_least``, ``at_most``, ``above``, ``below``, ``equals`` and ``within_factor``
    (of 1). With ``distance_from`` they apply to the distance from that number. With
    ``in_standard_errors`` the quantity is an ``Estimate``, and the limits count its standard error.

    Example:
        >>> meets([0.9, 1.2], {"distance_from": 1, "at_most": 0.25})
        True
    """
    if isinstance(quantity, list):
        return all(meets(item, bound) for item in quantity)
    limits = dict(bound)
    if "distance_from" in limits:
        quantity = abs(quantity - limits.pop("distance_from"))
    if limits.pop("in_standard_errors", False):
        limits = {test: limit * quantity.error for test, limit in limits.items()}
        quantity = quantity.mean
    return all(_TESTS[test](quantity, limit) for test, limit in limits.items())
