"""Base classes with the methods that most scaling rules share."""

from __future__ import annotations

from dataclasses import asdict, dataclass, fields
from typing import Any, ClassVar, cast

from shoal.errors import UsageError
from shoal.scaling.base import At, GradientNoise


class RuleDefaults[StateT]:
    """A rule that keeps its state, has no ramp, follows the sample count and leaves the momentum alone.

    ``state_type`` is a dataclass whose fields are annotated ``int`` or ``float``.
    """

    name: str
    state_type: ClassVar[Any]
    needs_noise = False

    def advance(self, state: StateT, at: At) -> StateT:
        return state

    def ramp_end(self, state: StateT, at: At) -> int | None:
        return None

    def progress(self, state: StateT, at: At) -> float:
        return float(at.samples)

    def momentum_factor(self, state: StateT, at: At) -> float:
        return 1.0

    def commit(self, state: StateT, at: At, noise: GradientNoise | None) -> StateT:
        return state

    def to_dict(self, state: StateT) -> dict[str, float | int | None]:
        """Serialize the state."""
        return asdict(cast(Any, state))

    def from_dict(self, values: dict[str, float | int | None]) -> StateT:
        """Restore a state.

        Raises:
            UsageError: a value is None, or the keys differ because another rule saved the state.
        """
        expected = {field.name: field.type for field in fields(self.state_type)}
        if set(values) != set(expected):
            raise UsageError(
                f"The saved scaling state has the keys {sorted(values)}, but rule {self.name!r} expects "
                f"{sorted(expected)}, so another rule wrote this state. Resume with the scaling= "
                "rule that started the run."
            )
        numbers: dict[str, float | int] = {}
        for name, declared in expected.items():
            value = values[name]
            if value is None:
                raise UsageError(
                    f"The saved state of scaling rule {self.name!r} has no value for {name!r}. Resume "
                    "from an earlier checkpoint."
                )
            numbers[name] = int(value) if declared == "int" else float(value)
        return self.state_type(**numbers)


@dataclass(frozen=True, kw_only=True)
class Nothing:
    """The empty state of a stateless rule."""


class Stateless(RuleDefaults[Nothing]):
    """Base of rules whose multiplier depends only on the training position.

    It implements :class:`Rule` except for ``multiplier``, ``target`` and metadata.
    """

    state_type = Nothing

    def init(self, at: At) -> Nothing:
        return Nothing()
