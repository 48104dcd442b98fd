"""What a resize in restart mode has to know about a script: how it takes SIGTERM, and counts its schedule."""

from __future__ import annotations

import contextlib
import functools
import signal
from collections.abc import Callable
from typing import Any

from shoal._support.patches import Patch

_SCHEDULER_STEP = Patch(
    "`accelerate.scheduler.AcceleratedScheduler.step`, until its first call",
    active="In restart mode",
    purpose="Notices a schedule that advances once per worker, whose checkpoint is wrong at another size.",
)


def handles_sigterm() -> bool:
    """Return whether the script has a handler that may write a checkpoint."""
    handler = signal.getsignal(signal.SIGTERM)
    # Lightning always installs one, which only ends the training.
    package = type(handler).__module__.partition(".")[0]
    return callable(handler) and package not in ("lightning", "pytorch_lightning")


def watch_accelerate_scheduler(module: Any, on_found: Callable[[], None]) -> None:
    """Call ``on_found`` if the script steps a scheduler that Accelerate advances once per process."""
    step = module.AcceleratedScheduler.step

    @functools.wraps(step)
    def check_and_step(wrapper: Any, *args: Any, **kwargs: Any) -> Any:
        undo()
        is_per_process = wrapper.step_with_optimizer and not wrapper.split_batches
        if is_per_process and not _is_constant(wrapper.scheduler):
            on_found()
        return step(wrapper, *args, **kwargs)

    undo = _SCHEDULER_STEP.set(module.AcceleratedScheduler, "step", check_and_step)


def _is_constant(scheduler: Any) -> bool:
    """Recognize the ``LambdaLR`` with which Hugging Face's libraries express a constant rate."""
    steps = [0, *(2**power for power in range(32))]
    # Other schedulers have no such functions, and a table of rates ends somewhere.
    with contextlib.suppress(Exception):
        return all(len(set(map(factor, steps))) == 1 for factor in scheduler.lr_lambdas)
    return False
