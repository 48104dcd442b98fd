"""Hold the global batch of a script in restart mode, through placeholders in its arguments."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.errors import UsageError

WORKERS = "{workers}"
ACCUMULATION = "{accumulation}"
HOW_TO_HOLD_BATCH = (
    "pass --global-batch and --local-batch, and give the script {accumulation} as its gradient "
    "accumulation steps"
)


@dataclass(frozen=True)
class BatchSplit:
    """``global_batch = workers * accumulation * local_batch``. Raises ``UsageError`` if no size fits.

    Example:
        >>> split = BatchSplit(global_batch=48, local_batch=8)
        >>> split.list_sizes(), split.compute_values(2)
        ([1, 2, 3, 6], {'{workers}': '2', '{accumulation}': '3'})
    """

    global_batch: int
    local_batch: int

    def __post_init__(self) -> None:
        if self.local_batch < 1:
            raise UsageError(f"--local-batch must be at least 1, got {self.local_batch}.")
        if self.global_batch % self.local_batch:
            raise UsageError(
                f"--local-batch {self.local_batch} does not divide --global-batch "
                f"{self.global_batch}. Use a global batch that is a multiple of {self.local_batch}."
            )

    def list_sizes(self) -> list[int]:
        """Return the numbers of workers that divide the global batch, in ascending order."""
        batches = self.global_batch // self.local_batch
        small = [size for size in range(1, math.isqrt(batches) + 1) if batches % size == 0]
        return sorted({*small, *(batches // size for size in small)})

    def count_accumulation(self, workers: int) -> int:
        return self.global_batch // (self.local_batch * workers)

    def compute_values(self, workers: int) -> dict[str, str]:
        return {WORKERS: str(workers), ACCUMULATION: str(self.count_accumulation(workers))}

    def describe_sizes(self) -> str:
        *others, last = map(str, self.list_sizes())
        sizes = f"{', '.join(others)} or {last} workers" if others else "1 worker"
        return f"--global-batch {self.global_batch} with --local-batch {self.local_batch} needs {sizes}"


def list_placeholders(arguments: Sequence[str]) -> list[str]:
    return [name for name in (WORKERS, ACCUMULATION) if any(name in each for each in arguments)]


def check_placeholders(arguments: Sequence[str], resume_arguments: str) -> None:
    """Raise ``UsageError`` unless a command with ``--local-batch`` tells the script the size."""
    own = list_placeholders(arguments)
    added = list_placeholders([resume_arguments])
    if not (own or added):
        raise UsageError(
            "The run has --local-batch, which needs {accumulation} or {workers} in the script's "
            "arguments, as in `train.py --gradient_accumulation_steps {accumulation}`."
        )
    if ACCUMULATION in added and ACCUMULATION not in own:
        raise UsageError(
            "Only --resume-args has {accumulation}, so a start at step 0 would have another global "
            "batch. Put it in the script's own arguments."
        )


def fill_placeholders(argument: str, values: Mapping[str, str]) -> str:
    for name, value in values.items():
        argument = argument.replace(name, value)
    return argument
