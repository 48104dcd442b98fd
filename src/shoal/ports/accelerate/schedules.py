"""Keep an Accelerate script's schedule when its run is resumed on another number of workers.

Accelerate steps a scheduler once per process, so a script plans ``steps * num_processes``. The run keeps the
pace of its first launch, and a scheduler's numbers arrive with its state. Only the functions of a ``LambdaLR``
hold the lengths that this launch has planned.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from torch.optim.lr_scheduler import LambdaLR


def convert_lambdas(scheduler: object, ratio: float) -> None:
    """Evaluate a loaded scheduler's functions at ``ratio`` times its position.

    They stay as they are if only that gives the loaded rates, since the script's plan then ignores its size.
    """
    if ratio == 1 or not isinstance(scheduler, LambdaLR):
        return
    if _gives_loaded_rates(scheduler, ratio) or not _gives_loaded_rates(scheduler, 1):
        scheduler.lr_lambdas = [_stretch(function, ratio) for function in scheduler.lr_lambdas]


def is_ambiguous(scheduler: object, ratio: float, length: float) -> bool:
    """Whether the loaded rates fit with and without the conversion, but the last of ``length`` would differ."""
    if ratio == 1 or not length or not isinstance(scheduler, LambdaLR):
        return False
    if not (_gives_loaded_rates(scheduler, ratio) and _gives_loaded_rates(scheduler, 1)):
        return False
    last = int(length) - 1
    try:
        return any(factor(last) != _stretch(factor, ratio)(last) for factor in scheduler.lr_lambdas)
    except IndexError:  # a table of rates
        return True


def _stretch(function: Callable[[int], float], ratio: float) -> Callable[[int], float]:
    return lambda step: function(round(step * ratio))


def _gives_loaded_rates(scheduler: LambdaLR, ratio: float) -> bool:
    rows = zip(scheduler.lr_lambdas, scheduler.base_lrs, scheduler.get_last_lr(), strict=True)
    return all(
        math.isclose(base * _stretch(function, ratio)(scheduler.last_epoch), rate)
        for function, base, rate in rows
    )
