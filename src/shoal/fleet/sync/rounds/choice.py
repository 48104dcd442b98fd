"""The settings that a run chooses for the keys that its rule leaves out.

A plain loop shows its accumulation only with its first update, so that is when a worker makes its choice.
Until then its rule is provisional.

Invariant: the members of a round have the same rule. Each reports its choice at every sync point, and all
take the first one before they use the rule. So it does not matter if their plans have differed, as those of
unequal groups do, or if the worker that chose has died. The choice is a part of the state, and the launcher
keeps it for workers that start without any state, so no worker of the run chooses again.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from shoal.distributed.control.overrides import format_sync, parse_sync
from shoal.sync.base import SyncRule
from shoal.sync.periodic import PeriodicRule
from shoal.sync.shortfall import find_shortfall


class RuleChoice:
    """Holds a run's rule, whose settings may depend on the run's length.

    Attributes:
        settings: The chosen ones.
        is_made: Whether they are final.
    """

    def __init__(self, rule: SyncRule[Any]) -> None:
        self.rule = rule
        self._open_rule = rule if isinstance(rule, PeriodicRule) and rule.left_out else None
        self.settings: dict[str, Any] = {}
        if self._open_rule is not None:
            self.settings = self._open_rule.choose(updates=None, workers=1)
        self.is_made = self._open_rule is None
        self._defaults: dict[str, Any] = {}  # a stored run's values for arguments that are None

    @property
    def has_keys(self) -> bool:
        """Whether the rule leaves out any."""
        return self._open_rule is not None

    def plan(self, *, updates: int | None, workers: int, is_final: bool) -> None:
        """Choose the settings for ``updates`` on each worker, unless the choice is made."""
        if self._open_rule is not None and not self.is_made:
            self.take(self._open_rule.choose(updates=updates, workers=workers), is_final=is_final)

    def take(self, settings: Mapping[str, Any], *, is_final: bool = True) -> None:
        """Use these settings. A key that is neither given nor among them has the paper's value."""
        if self._open_rule is None:
            return
        self.is_made = is_final
        if settings != self.settings:
            self.settings = dict(settings)
            self.rule = self._with_defaults(self._open_rule.with_choice(settings))

    def _with_defaults(self, rule: SyncRule[Any]) -> SyncRule[Any]:
        unset = {key: value for key, value in self._defaults.items() if getattr(rule, key) is None}
        return replace(rule, **unset) if unset else rule  # pyright: ignore[reportArgumentType]

    def has_chosen(self, key: str) -> bool:
        """Return whether the rule has this key from the run's choice, and not from the user."""
        return (
            self._open_rule is not None and key in self._open_rule.left_out and key in self.settings
        )

    def describe(
        self,
        option: str | None,
        updates: int | None,
        replicas: int,
        *,
        unit: str = "worker",
        is_new: bool = True,
    ) -> str:
        """Say what the run trains with. ``option`` is its ``--sync``, unless the script has the rule."""
        if not is_new:
            reason = "which the run has chosen"
        elif updates is None:
            reason = "since the run's length is unknown"
        else:
            reason = f"chosen for {updates:,} updates on {replicas} {unit}{'s' * (replicas != 1)}"
        if option is None:
            rule = f"{type(self.rule).__name__} at {_format_arguments(self.settings)}"
        else:
            name, given = parse_sync(option)
            rule = f"--sync {format_sync(name, self.settings | given)}"
        return f"Training with {rule}, {reason}."

    def describe_shortfall(self, option: str | None, updates: int | None, replicas: int) -> str:
        """Say why the run has too few rounds and what to use instead, or return an empty string."""
        if updates is None or replicas == 1:
            return ""
        if (shortfall := find_shortfall(self.rule, updates=updates, workers=replicas)) is None:
            return ""
        settings = dict(shortfall.better)
        if self.has_chosen("output"):  # A given pull would end that choice.
            settings["output"] = self.settings["output"]
        if option is None:
            advice = f"Pass {_format_arguments(settings)} to {type(self.rule).__name__}."
        else:
            name, given = parse_sync(option)
            advice = f"Use --sync {format_sync(name, given | settings)}."
        return f"{shortfall.problem} {advice}"

    def encode(self) -> str:
        """Return the choice for a sync point, or "" if there is none."""
        return json.dumps(self.settings) if self.is_made and self.settings else ""

    def agree(self, reported: Iterable[str]) -> None:
        """Take the first choice among the members' reports."""
        if first := next(filter(None, reported), None):
            self.take(json.loads(first))

    def state_dict(self) -> dict[str, Any]:
        return {
            "settings": dict(self.settings),
            "is_made": self.is_made,
            "defaults": dict(self._defaults),
        }

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        self._defaults = dict(values["defaults"])
        self.take(values["settings"], is_final=values["is_made"])
        self.rule = self._with_defaults(self.rule)


def _format_arguments(settings: dict[str, Any]) -> str:
    return ", ".join(f"{key}={value!r}" for key, value in settings.items())
