"""What an adapted trainer tells the supervisor. The worker's link sends it, and imports no torch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass
class TrainerProgress:
    """One rank's report. Steps count over all trainings of the script.

    Attributes:
        step: The steps that the weights have taken.
        resumed_step: Those that they had when this process began to train, or -1 before.
        total_steps: Those at the end of the present training.
        saved_step: That of the newest checkpoint that this process has written, or -1.
        batches: The batches of one step on all ranks together, or 0 if unknown. A size must divide it.
        local_batch: The samples in one of them.
        most_workers: If the batch follows the workers, the largest size. Any up to it will do.
        is_growing: The batch grows, and the run wants a worker for each of its ``batches``.
        size_reason: Why the run must keep its size, as a sentence, if it must.
        wants_other_size: This rank exits, because the trainer cannot run at the present size.
        is_doubling: It does so only because ``batches`` has just grown.
        is_saving: It writes a checkpoint, so it must not be killed for being slow.
    """

    step: int = 0
    resumed_step: int = -1
    total_steps: int = 0
    saved_step: int = -1
    batches: int = 0
    local_batch: int = 0
    most_workers: int = 0
    is_growing: bool = False
    size_reason: str = ""
    wants_other_size: bool = False
    is_doubling: bool = False
    is_saving: bool = False


@dataclass
class TrainerLink:
    """Connects a trainer to the worker's entry point, which it cannot import.

    Attributes:
        record: Logs an event of the run, given its kind and fields. It does not wait.
        flush: Sends the progress and the events, before the process exits at once.
        on_training: Called when a trainer begins to train.
        on_script_error: Called after the script's exception has been reported.
    """

    progress: TrainerProgress = field(default_factory=TrainerProgress)
    record: Callable[..., None] = lambda _kind, **_fields: None
    flush: Callable[[], None] = lambda: None
    on_training: list[Callable[[], None]] = field(default_factory=list[Callable[[], None]])
    on_script_error: Callable[[], None] = lambda: None


trainer_link = TrainerLink()
"""This process's."""
