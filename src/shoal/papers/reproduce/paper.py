"""Read the definition of a reproduction from its ``paper.toml``.

The file's keys are the fields of :class:`Paper`. An entry of ``experiments``, ``claims``,
``tables`` or ``figures`` may start from an earlier one with ``extends = "NAME"``.

To add an experiment, commit its claims, write a function of an ``ExperimentContext``, and name it
under ``experiments``.

Code only measures. Every threshold stands in the paper's TOML file, beside the criterion that
states it in words, and is committed before the experiment runs.
"""

from __future__ import annotations

import math
import operator
import pkgutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from fnmatch import fnmatchcase
from importlib import resources
from typing import Any, Literal

from shoal._support.config import read_toml

type Settings = Mapping[str, Any]
"""A table of a TOML file."""

type Measurement = Mapping[str, Any] | str | None
"""The quantities that decide a claim, by name.

They are reported as the claim's value, except those whose name starts with an underscore. If one
is named ``value``, only it is reported. An empty mapping means that the claim could not be tested.
A sentence or None means that the experiment failed, so the claim is not shown.
"""

BETTER_THAN_CLAIMED = "better than claimed"
TOO_FEW_SEEDS = "too few seeds"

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
    """A claim with its measured value and verdict. ``seeds`` is empty for exact calculations.

    ``reason`` says why a claim that is judged by an interval is not shown.
    """

    id: str
    claim: str
    criterion: str
    value: Any = None
    verdict: ClaimVerdict = ClaimVerdict.NOT_RUN
    seeds: tuple[int, ...] = ()
    reason: str = ""

    @property
    def outcome(self) -> str:
        """The verdict for people, which does not call a method that beat a claimed tie "not shown"."""
        return self.reason if self.reason == BETTER_THAN_CLAIMED else str(self.verdict)

    def describe_verdict(self) -> str:
        return (
            self.outcome if self.reason in ("", self.outcome) else f"{self.verdict}: {self.reason}"
        )


@dataclass(frozen=True, kw_only=True)
class Claim:
    """A paper's claim and its pass criterion.

    Attributes:
        id: Unique among all reproductions.
        measure: A function of the experiment's data and ``arguments`` that returns a
            :data:`Measurement`. Without one, the data is the measurement.
        bounds: The claim is shown if every quantity meets its bound. A ``*`` in a name matches
            several quantities. See :func:`meets` for the keys of a bound.
        negligible: For a claim of an effect, the range of values that count as none. See
            :func:`explain_interval`.
        better: For a claim of a tie, the bound that an interval meets if the paper's method won.
    """

    id: str
    claim: str
    criterion: str
    bounds: Mapping[str, Settings]
    measure: str = ""
    arguments: Settings = field(default_factory=dict)
    negligible: Sequence[float] = ()
    better: Settings = field(default_factory=dict)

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
        reason = "" if verdict is ClaimVerdict.SHOWN else self._explain(found, is_valid)
        return ClaimResult(
            self.id, self.claim, self.criterion, value, verdict, tuple(seeds), reason
        )

    def _explain(self, found: Measurement, is_valid: bool) -> str:
        if "interval" not in self.bounds:
            return ""
        if not is_valid or not isinstance(found, Mapping):
            return "no valid measurement"
        if self.better and meets(found["interval"], self.better):
            return BETTER_THAN_CLAIMED
        return explain_interval(found["interval"], self.bounds["interval"], self.negligible)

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


def explain_interval(
    interval: Sequence[float], bound: Settings, negligible: Sequence[float]
) -> str:
    """Say why an interval does not show a claim. The first of these reasons that applies counts.

    - contradicted: no value in the interval meets the bound.
    - no such effect at this scale: the whole interval lies in the ``negligible`` range.
    - too few seeds: there is no interval, or it leaves the claim open. More seeds may decide it
      either way.
    """
    low, high = interval
    if math.isnan(low) or math.isnan(high):
        return TOO_FEW_SEEDS
    nearest = min(max(bound.get("distance_from", low), low), high)
    if not any(meets(value, bound) for value in (low, nearest, high)):
        return "contradicted"
    if negligible and negligible[0] <= low and high <= negligible[1]:
        return "no such effect at this scale"
    return TOO_FEW_SEEDS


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


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """A measurement that tests some claims.

    Attributes:
        name: Unique within the paper; its key under ``environment.seconds``.
        run: A function of an ``ExperimentContext``, as ``module:function``.
        claims: Ids of the claims that are reported as not run unless the experiment judges them.
        when: ``"quick"`` runs only with ``--quick``, ``"full"`` only without it, and ``"long"``
            only with ``--long``.
        ticks: Expected number of calls to ``ExperimentContext.tick``.
        check: Like ``run``, but called before any experiment starts, to fail early on missing data.
    """

    name: str
    run: str
    claims: Sequence[str] = ()
    when: Literal["always", "quick", "full", "long"] = "always"
    ticks: int = 1
    check: str = ""
    settings: Settings = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Paper:
    """A list of experiments, run in order, with their claims and the layout of their report.

    Attributes:
        name: The subcommand of ``shoal reproduce``.
        claims: By id, in the order of the report.
        tables, figures: See ``ExperimentContext.table`` and ``ExperimentContext.figure``.
        text: Caveats that depend on results, and sentences that several tables share.
        caveats: Limits on what the results show.
        choices: Design choices that are not from the paper.
        extras: Additional required packages, with the shoal extra that installs each.
        limit_flag: The flag that limits the number of long runs.
        single_threaded: Use one torch thread, so that results do not depend on the core count.
    """

    name: str
    title: str
    dataset: str
    experiments: Sequence[Experiment]
    claims: Mapping[str, Claim]
    tables: Mapping[str, Settings] = field(default_factory=dict)
    figures: Mapping[str, Settings] = field(default_factory=dict)
    text: Mapping[str, str] = field(default_factory=dict)
    caveats: Sequence[str] = ()
    choices: Sequence[str] = ()
    extras: Mapping[str, str] = field(default_factory=dict)
    limit_flag: str = "--long-cells"
    single_threaded: bool = True


def load_paper(name: str) -> Paper:
    """Load the reproduction of a subcommand.

    A top-level ``settings`` table applies to all experiments, and fills the fields of ``choices``.
    ``settings_file`` names a file with one more table of settings for each experiment.
    """
    folder = resources.files("shoal.papers.reproduce") / name.replace("-", "_")
    paper: dict[str, Any] = read_toml(folder / "paper.toml", "the reproduction")
    shared = paper.pop("settings", {})
    file = paper.pop("settings_file", None)
    own = _inherit(read_toml(folder / file, "the experiments")) if file else {}
    for section in ("experiments", "claims", "tables", "figures"):
        paper[section] = _inherit(paper.get(section, {}))
    paper["experiments"] = [
        Experiment(name=key, **merge({"settings": shared | own.get(key, {})}, entry))
        for key, entry in paper["experiments"].items()
    ]
    paper["claims"] = {id: Claim(id=id, **entry) for id, entry in paper["claims"].items()}
    paper["choices"] = [text.format(**shared) for text in paper["choices"]]
    return Paper(name=name, **paper)


def _inherit(entries: Mapping[str, Any]) -> dict[str, Any]:
    resolved: dict[str, Any] = {}
    for name, entry in entries.items():
        base = resolved[entry.pop("extends")] if "extends" in entry else {}
        resolved[name] = merge(base, entry)
    return resolved


def merge(*tables: Settings) -> dict[str, Any]:
    """Merge nested tables. Later values win."""
    merged: dict[str, Any] = {}
    for table in tables:
        for key, value in table.items():
            merged[key] = merge(merged.get(key, {}), value) if isinstance(value, dict) else value
    return merged
