"""Base class for rules whose multiplier depends only on the training position."""

from __future__ import annotations

from dataclasses import dataclass

from shoal.scaling.base import At, GradientNoise
from shoal.scaling.checks import state_from_dict, state_to_dict


@dataclass(frozen=True, kw_only=True)
class Nothing:
    """The empty state of a stateless rule."""


class Stateless:
    """Implements :class:`Rule` except for ``multiplier``, ``target``, ``ramp_end`` and metadata."""

    name: str
    needs_noise = False

    def init(self, at: At) -> Nothing:
        return Nothing()

    def advance(self, state: Nothing, at: At) -> Nothing:
        return state

    def progress(self, state: Nothing, at: At) -> float:
        return float(at.samples)

    def momentum_factor(self, state: Nothing, at: At) -> float:
        return 1.0

    def commit(self, state: Nothing, at: At, noise: GradientNoise | None) -> Nothing:
        return state

    def to_dict(self, state: Nothing) -> dict[str, float | int | None]:
        return state_to_dict(state)

    def from_dict(self, values: dict[str, float | int | None]) -> Nothing:
        return state_from_dict(Nothing, values, rule=self.name)
