"""The result of a diagnostic check."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

Level = Literal["ok", "warn", "trap"]
LEVELS: tuple[Level, ...] = ("ok", "warn", "trap")


@dataclass(frozen=True, kw_only=True)
class Check:
    """The result of one check.

    Attributes:
        name: What was checked.
        level: ``ok``, ``warn`` (works, with a caveat) or ``trap`` (will fail or mislead).
        value: What was found.
        rule: Why it matters. Empty for ``ok``.
        fix: What to do. Empty for ``ok``.
    """

    name: str
    level: Level
    value: str
    rule: str = ""
    fix: str = ""

    def line(self) -> str:
        """Format the value, rule and fix as one line."""
        return ". ".join(text for text in (self.value, self.rule, self.fix) if text)


def ok(name: str, value: str) -> Check:
    return Check(name=name, level="ok", value=value)


def warn(name: str, value: str, rule: str, fix: str) -> Check:
    return Check(name=name, level="warn", value=value, rule=rule, fix=fix)


def trap(name: str, value: str, rule: str, fix: str) -> Check:
    return Check(name=name, level="trap", value=value, rule=rule, fix=fix)


def worst(checks: Iterable[Check]) -> Level:
    """Return the most severe level, or ``ok`` if there are no checks."""
    return LEVELS[max((LEVELS.index(check.level) for check in checks), default=0)]
