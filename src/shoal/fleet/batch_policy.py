"""Batch policies: how the global batch depends on the number of workers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from shoal.errors import UsageError


class BatchPolicy(Protocol):
    """Chooses the number of samples per optimizer step."""

    @property
    def name(self) -> str:
        """The policy's name in events and tables."""
        ...

    def global_batch(self, local_batch: int, workers: int) -> int:
        """Return the samples per step, at least 1."""
        ...


@dataclass(frozen=True)
class Proportional:
    """The global batch is ``local_batch * workers``, as in Dynamic SGD."""

    name: str = "proportional"

    def global_batch(self, local_batch: int, workers: int) -> int:
        """Return ``local_batch * workers``."""
        return local_batch * workers


@dataclass(frozen=True)
class Constant:
    """The global batch stays at ``samples``, and the workers share its micro-batches.

    ``local_batch`` then limits the samples per forward pass, unless ``micro_batch`` is given. With
    fewer micro-batches than workers, some workers are idle and shoal warns.
    """

    samples: int
    name: str = "constant"

    def __post_init__(self) -> None:
        _check_samples("Constant(samples)", self.samples)

    def global_batch(self, local_batch: int, workers: int) -> int:
        """Return ``samples``."""
        return self.samples


@dataclass(frozen=True)
class Capped:
    """The global batch is proportional to the workers, up to ``samples``."""

    samples: int
    name: str = "capped"

    def __post_init__(self) -> None:
        _check_samples("Capped(samples)", self.samples)

    def global_batch(self, local_batch: int, workers: int) -> int:
        """Return ``min(local_batch * workers, samples)``."""
        return min(local_batch * workers, self.samples)


def _check_samples(what: str, samples: int) -> None:
    if samples < 1:
        raise UsageError(f"{what} must be a positive integer, got {samples}.")


def batch_policy(policy: BatchPolicy | str) -> BatchPolicy:
    """Parse ``"proportional"``, ``"constant:N"`` or ``"capped:N"``, or pass a policy through.

    Raises:
        UsageError: The name is unknown, or N is not a positive integer.
    """
    if not isinstance(policy, str):
        return policy
    name, _, number = policy.partition(":")
    if name == "proportional" and not number:
        return Proportional()
    if name in ("constant", "capped"):
        if not number.isdecimal():
            raise UsageError(
                f"Invalid batch_policy {policy!r}: {name} needs its global batch in samples. "
                f'Write "{name}:256" or shoal.{name.capitalize()}(256).'
            )
        return Constant(int(number)) if name == "constant" else Capped(int(number))
    raise UsageError(
        f"Unknown batch_policy {policy!r}. Use 'proportional', 'constant:N' or 'capped:N'."
    )


def idle_workers(global_batch: int, micro_batch: int, workers: int) -> int:
    """Count the workers that get no micro-batch in a full step."""
    return max(0, workers - -(-global_batch // micro_batch))


def micro_batch_for_all(global_batch: int, workers: int) -> int:
    """Return the largest micro-batch that leaves no worker idle, or 0 if there is none."""
    if workers == 1:
        return global_batch
    return (global_batch - 1) // (workers - 1)


def idle_remedy(global_batch: int, workers: int) -> str:
    """Suggest how to give every worker a share of a step."""
    micro = micro_batch_for_all(global_batch, workers)
    if micro == 0:
        return (
            f"run at most {global_batch} workers with micro_batch=1, or pass a larger global batch"
        )
    smaller = f"{micro} or smaller" if micro > 1 else "1"
    return f"pass micro_batch={smaller} to fleet.batches to give all workers a share"
