"""The compared methods: a scaling rule and a worker count for each epoch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from shoal.scaling import AdaScale, Dynamic, Legw, Linear, NoiseMatched, SquareRoot, Unscaled
from shoal.scaling.base import Rule

WORKER_SAMPLES = 8
SMALL, LARGE = 1, 16
BLOCK_EPOCHS = 2
WARMUP_EPOCHS = 2

STATIC = "static 1x"
STATIC_LARGE = "static 16x, linear with warm-up"
LINEAR = "linear, at once"
DYNAMIC = "T=8r up, drop at once (default)"
ADASCALE = "AdaScale"
LEGW = "LEGW"
NO_PILOT = (None, None, None, None)


def alternating(epoch: int) -> int:
    """Alternate between 1 and 16 workers every two epochs."""
    return LARGE if epoch // BLOCK_EPOCHS % 2 else SMALL


def always_small(epoch: int) -> int:
    return SMALL


def always_large(epoch: int) -> int:
    return LARGE


@dataclass(frozen=True, kw_only=True)
class ScalingMethod:
    """A compared method. ``pilot`` holds the pilot's accuracy (%), its sd, test loss and spike."""

    name: str
    rule: Callable[[], Rule[Any]]
    workers: Callable[[int], int]
    pilot: tuple[float | None, float | None, float | None, float | None]


def _dynamic(ramp_steps: Any = "8r", down: Any = "at_once") -> Callable[[], Rule[Any]]:
    return lambda: Dynamic(reference_batch=WORKER_SAMPLES, ramp_steps=ramp_steps, down=down)


def _linear(momentum_correction: bool = True) -> Callable[[], Rule[Any]]:
    return lambda: Linear(reference_batch=WORKER_SAMPLES, momentum_correction=momentum_correction)


def _square_root() -> Rule[Any]:
    return SquareRoot(reference_batch=WORKER_SAMPLES)


def _unscaled() -> Rule[Any]:
    return Unscaled(reference_batch=WORKER_SAMPLES)


def _noise_matched() -> Rule[Any]:
    return NoiseMatched(reference_batch=WORKER_SAMPLES)


def _adascale() -> Rule[Any]:
    return AdaScale(reference_batch=WORKER_SAMPLES)


def _legw() -> Rule[Any]:
    return Legw(reference_batch=WORKER_SAMPLES, warmup_epochs=WARMUP_EPOCHS)


METHODS = (
    ScalingMethod(
        name=STATIC,
        rule=_linear(),
        workers=always_small,
        pilot=(97.33, 0.59, 0.086, None),
    ),
    ScalingMethod(
        name=STATIC_LARGE,
        rule=_linear(),
        workers=always_large,
        pilot=(97.14, 0.71, 0.095, None),
    ),
    ScalingMethod(
        name=LINEAR,
        rule=_linear(),
        workers=alternating,
        pilot=(95.76, 1.29, 0.141, 0.724),
    ),
    ScalingMethod(
        name="T=8 up, drop at once",
        rule=_dynamic(8),
        workers=alternating,
        pilot=(97.31, 0.66, 0.094, 0.296),
    ),
    ScalingMethod(
        name="T=8 symmetric",
        rule=_dynamic(8, "ramp"),
        workers=alternating,
        pilot=(96.77, 0.88, 0.102, 0.306),
    ),
    ScalingMethod(
        name=DYNAMIC,
        rule=_dynamic(),
        workers=alternating,
        pilot=(97.26, 0.65, 0.080, 0.098),
    ),
    ScalingMethod(
        name="T=8r literal (also down)",
        rule=_dynamic("8r", "ramp"),
        workers=alternating,
        pilot=(97.50, 0.73, 0.082, 0.093),
    ),
    ScalingMethod(
        name="noise-matched",
        rule=_noise_matched,
        workers=alternating,
        pilot=(97.36, 0.61, 0.090, 0.216),
    ),
    ScalingMethod(
        name="linear, no momentum correction (v-form)",
        rule=_linear(momentum_correction=False),
        workers=alternating,
        pilot=(97.40, 0.86, 0.091, 0.093),
    ),
    ScalingMethod(
        name="square root",
        rule=_square_root,
        workers=alternating,
        pilot=(97.50, None, 0.081, 0.177),
    ),
    ScalingMethod(name=LEGW, rule=_legw, workers=alternating, pilot=NO_PILOT),
    ScalingMethod(name=ADASCALE, rule=_adascale, workers=alternating, pilot=NO_PILOT),
    ScalingMethod(
        name="none",
        rule=_unscaled,
        workers=alternating,
        pilot=(97.48, None, 0.078, 0.098),
    ),
)

SHORT_LINEAR = "static 16x, linear"
SHORT_NONE = "static 16x, none"
SHORT_ADASCALE = "static 16x, AdaScale"


@dataclass(frozen=True, kw_only=True)
class ShortMethod:
    """A method for the short static runs. ``pilot`` maps epochs to the pilot's accuracy (%)."""

    name: str
    rule: Callable[[], Rule[Any]]
    workers: Callable[[int], int]
    pilot: dict[int, float]


SHORT_METHODS = (
    ShortMethod(
        name="static 1x",
        rule=_linear(),
        workers=always_small,
        pilot={4: 92.5, 8: 95.5},
    ),
    ShortMethod(
        name=SHORT_LINEAR,
        rule=_linear(),
        workers=always_large,
        pilot={4: 90.9, 8: 94.8},
    ),
    ShortMethod(
        name="static 16x, square root",
        rule=_square_root,
        workers=always_large,
        pilot={4: 81.9, 8: 90.9},
    ),
    ShortMethod(name="static 16x, LEGW", rule=_legw, workers=always_large, pilot={}),
    ShortMethod(name=SHORT_ADASCALE, rule=_adascale, workers=always_large, pilot={}),
    ShortMethod(
        name=SHORT_NONE,
        rule=_unscaled,
        workers=always_large,
        pilot={4: 49.0, 8: 78.1},
    ),
)
