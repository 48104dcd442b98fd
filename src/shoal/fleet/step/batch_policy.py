"""Batch policies: how the global batch depends on the number of workers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from shoal.errors import UsageError
from shoal.scaling.measured import Measured, TrainingAdvice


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


@dataclass(frozen=True)
class Advised:
    """The global batch is proportional up to the most workers that pay, and others are released."""

    advice: TrainingAdvice
    name: str = "advised"

    @property
    def samples(self) -> int:
        """The largest global batch."""
        return self.advice.local_batch * self.advice.max_workers

    def global_batch(self, local_batch: int, workers: int) -> int:
        """Return ``min(local_batch * workers, samples)``."""
        self.check_local_batch(local_batch)
        return min(local_batch * workers, self.samples)

    def check_local_batch(self, local_batch: int) -> None:
        """Refuse a local batch for which the advice has no step time."""
        if local_batch != self.advice.local_batch:
            raise UsageError(
                f"The advice is for local_batch={self.advice.local_batch}, got {local_batch}. Use "
                f"that, or run `shoal advise STUDY --local-batch {local_batch}` and start a new run."
            )

    def explain(self, workers: int) -> str:
        """Give the reason for the global batch of that many workers."""
        advice = self.advice
        batch = self.global_batch(advice.local_batch, workers)
        if workers > advice.max_workers:
            return (
                f"{workers - advice.max_workers} of {workers} workers would not shorten a step. The "
                f"global batch stops at {batch}, because {advice.reason}."
            )
        return (
            f"Every worker pays: a global batch of {batch} needs about "
            f"{advice.predict_steps(batch):,.0f} steps in all. "
            f"The global batch may grow to {self.samples}."
        )


def count_full_batches(policy: BatchPolicy, workers: int) -> int:
    """Count the local batches that ``drop_last`` wants in a step.

    As in DDP that is one per worker, unless the global batch is set.
    """
    if isinstance(policy, Advised):
        return min(workers, policy.advice.max_workers)
    return workers if isinstance(policy, Proportional) else 1


def _check_samples(what: str, samples: int) -> None:
    if samples < 1:
        raise UsageError(f"{what} must be a positive integer, got {samples}.")


def batch_policy(policy: BatchPolicy | str, scaling: object = None) -> BatchPolicy:
    """Parse ``"proportional"``, ``"constant:N"``, ``"capped:N"`` or ``"advised"``, unless it is a policy.

    Raises:
        UsageError: The name is unknown, N is not a positive integer, or ``scaling`` has no advice.
    """
    if not isinstance(policy, str):
        return policy
    if policy == "advised":
        if not isinstance(scaling, Measured):
            raise UsageError(
                'batch_policy="advised" needs a study. Pass scaling=shoal.scaling.Measured(STUDY), or '
                "run a recipe with `shoal run --advice STUDY`."
            )
        return Advised(scaling.advice)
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
        f"Unknown batch_policy {policy!r}. Use 'proportional', 'constant:N', 'capped:N' or 'advised'."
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
    """Suggest how to give every worker a similar share of a step."""
    micro = min(micro_batch_for_all(global_batch, workers), -(-global_batch // workers))
    if micro == 0:
        return (
            f"run at most {global_batch} workers with micro_batch=1, or pass a larger global batch"
        )
    smaller = f"{micro} or smaller" if micro > 1 else "1"
    return f"pass micro_batch={smaller} to fleet.batches to give all workers a share"
