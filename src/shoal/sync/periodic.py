"""What the built-in rules with rounds have in common."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import Any, ClassVar, Self

from torch import Tensor

from shoal.scaling.checks import CheckedFields
from shoal.sync.base import CenterPlace, Counters, Outcome, Pull, SyncRule
from shoal.sync.defaults import AUTO, PAPER_SETTINGS, choose_settings

MOMENTUM_POLICIES = ("keep", "reset", "interpolate")
MEAN_STATISTICS_POLICIES = ("own", "mean", "recompute")
"""The statistics policies of a rule that has no leader."""
SCORES = ("auto", "own", "probe", "held_out")


class PeriodicRule[StateT: Counters](CheckedFields, SyncRule[StateT]):
    """A rule with a round every ``sync_every`` steps. Its fields declare their ranges.

    A field whose value is ``"auto"`` is *left out*. It has the value for a run of unknown length, until a run
    or a simulation replaces that through :meth:`choose` and :meth:`with_choice`.
    """

    sync_every: int
    center_place: ClassVar[CenterPlace | None] = None
    """The value of :attr:`center_at`, unless that depends on the settings."""
    left_out: tuple[str, ...] = ()
    """The names of the fields that the run chooses."""

    def __post_init__(self) -> None:
        keys = PAPER_SETTINGS.get(self._family, ())
        if left_out := tuple(key for key in keys if getattr(self, key) == AUTO):
            vars(self)["left_out"] = left_out
            vars(self).update(self._complete(self.choose(updates=None, workers=1)))
        super().__post_init__()

    @property
    def _family(self) -> str:
        """The name under which the formula knows this rule, which may be a user's subclass."""
        names = (vars(kind).get("name") for kind in type(self).__mro__)
        return next((name for name in names if name in PAPER_SETTINGS), "")

    @property
    def given(self) -> dict[str, Any]:
        """The arguments that create this rule again, with the same fields left out."""
        names = (each.name for each in fields(self) if each.init)  # pyright: ignore[reportArgumentType]
        return {name: getattr(self, name) for name in names if name not in self.left_out}

    def choose(self, *, updates: int | None, workers: int) -> dict[str, Any]:
        """Return the settings that suit ``updates`` on each of the ``workers``, or an unknown number."""
        return choose_settings(self._family, self.given, updates=updates, workers=workers)

    def with_choice(self, chosen: Mapping[str, Any]) -> Self:
        """Return the rule with these settings. A field that is left out and not among them is the paper's."""
        rule = type(self)(**self.given, **self._complete(chosen))
        vars(rule)["left_out"] = self.left_out
        return rule

    def _complete(self, chosen: Mapping[str, Any]) -> dict[str, Any]:
        return {key: chosen.get(key, PAPER_SETTINGS[self._family][key]) for key in self.left_out}

    @property
    def period(self) -> int:
        """``sync_every``."""
        return self.sync_every

    @property
    def center_at(self) -> CenterPlace | None:
        """Whether every worker holds the center, or the parameter server does."""
        return self.center_place


def restart_from[StateT: Counters](weights: Tensor, x: Tensor, state: StateT) -> Outcome[StateT]:
    """End a round in which all rows of ``x`` take ``[1, d]`` weights that derive from their mean."""
    pull = Pull(toward="mean", fraction=1.0, rows=tuple(range(len(x))))
    return Outcome(x=weights.repeat(len(x), 1), state=state, pulls=(pull,), is_round=True)
