"""Batch policies: how the global batch depends on the number of workers, or on progress."""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass
from fractions import Fraction
from itertools import accumulate, pairwise
from typing import Protocol

from shoal.distributed.control.overrides import RunOverrides, check_growth, parse_growth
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
class Split:
    """The global batch stays at ``samples``, and the present workers split it evenly.

    Each worker keeps its number of passes per step, so its batches grow when another one leaves.

    Source: the fixed mini-batch strategy of Lin et al. (2019), "Dynamic Mini-batch SGD for Elastic
    Distributed Training".
    """

    samples: int
    name: str = "split"

    def __post_init__(self) -> None:
        _check_samples("The N of split:N", self.samples)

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
class Growing:
    """The global batch doubles as the run advances, and ends at ``samples``.

    The workers share its micro-batches, as under :class:`Constant`, and ``shoal run`` keeps one worker for
    each ``local_batch`` of it. Without ``scaling=``, the optimizer's learning rate is that of the final
    batch, and a step uses ``sqrt(global_batch / samples)`` of it. The run needs a known length.

    A run whose length is in steps takes exactly that many. An epoch's short last step then counts as a
    whole one. ``limit_steps`` counts steps of the final batch, so that all epochs have the same samples.

    Args:
        samples: the final global batch, a multiple of ``2 ** len(doubles_at)``.
        doubles_at: ascending shares of the run's samples, above 0 and below 1.

    Example:
        >>> policy = Growing(64, doubles_at=(0.25, 0.5))
        >>> policy.batches, policy.split_steps(40)
        ((16, 32, 64), [20, 10, 10])
        >>> policy.count_samples(40), policy.count_steps(1280)
        (1280, 40)
    """

    samples: int
    doubles_at: tuple[float, ...] = (0.05, 0.15, 0.35)
    name: str = "growing"

    def __post_init__(self) -> None:
        _check_samples("Growing(samples)", self.samples)
        try:
            object.__setattr__(self, "doubles_at", tuple(map(float, self.doubles_at)))
        except (TypeError, ValueError):
            raise UsageError(
                f"doubles_at must be a sequence of numbers, such as (0.1, 0.3), got {self.doubles_at!r}."
            ) from None
        check_growth(self.samples, self.doubles_at)

    @property
    def batches(self) -> tuple[int, ...]:
        """The global batches, from the first to the final one."""
        return tuple(self.samples // 2**n for n in range(len(self.doubles_at), -1, -1))

    def global_batch(self, local_batch: int, workers: int) -> int:
        """Return the final batch."""
        return self.samples

    def batch_at(self, share: float) -> int:
        """Return the batch of a step that starts after this share of the run's samples."""
        return self.batches[bisect_right(self.doubles_at, share)]

    def batch_at_step(self, step: int, steps: int) -> int:
        """Return the batch of ``step``, counted from 0, in a run of ``steps``."""
        return self.batches[bisect_right(self._list_doubling_steps(steps), step)]

    def share_at_step(self, step: int, steps: int) -> Fraction:
        """Return the share of the samples that precede ``step`` in a run of ``steps``, at most 1."""
        return Fraction(self.count_samples(steps, until=step), self.count_samples(steps))

    def split_steps(self, steps: int) -> list[int]:
        """Return how many of a run's ``steps`` have each of :attr:`batches`."""
        limits = (0, *self._list_doubling_steps(steps), steps)
        return [stop - start for start, stop in pairwise(limits)]

    def count_samples(self, steps: int, *, until: int | None = None) -> int:
        """Count the samples of a run of ``steps``, or of its first ``until`` steps."""
        left = steps if until is None else until
        samples = 0
        for batch, count in zip(self.batches, self.split_steps(steps), strict=True):
            samples += batch * min(count, left)
            left -= min(count, left)
        return samples

    def count_steps(self, samples: float) -> int:
        """Count the steps of a run of about that many samples."""
        return max(1, round(samples * sum(self._list_steps_per_sample())))

    def _list_steps_per_sample(self) -> list[float]:
        spans = zip(pairwise((0, *self.doubles_at, 1)), self.batches, strict=True)
        return [(stop - start) / batch for (start, stop), batch in spans]

    def _list_doubling_steps(self, steps: int) -> list[int]:
        *earlier, total = accumulate(self._list_steps_per_sample())
        return [round(steps * part / total) for part in earlier]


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


def find_imposed_policy(overrides: RunOverrides) -> BatchPolicy | None:
    """Return the policy that the launcher puts in place of the script's, if any."""
    if overrides.batch_policy is not None:
        return batch_policy(overrides.batch_policy)
    if overrides.global_batch is None:
        return None
    if overrides.batch_growth:
        return Growing(overrides.global_batch, overrides.batch_growth)
    return Constant(overrides.global_batch)


def batch_policy(policy: BatchPolicy | str, scaling: object = None) -> BatchPolicy:
    """Parse the ``batch_policy`` argument of ``shoal.init``, unless it is a policy.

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
    final, has_shares, shares = number.partition(":")
    if name == "growing" and final.isdecimal():
        return Growing(int(final), parse_growth(shares)) if has_shares else Growing(int(final))
    if name == "split":
        if not number.isdecimal():
            raise UsageError(
                f"Invalid batch_policy {policy!r}: split needs its global batch in samples. "
                'Write "split:256".'
            )
        return Split(int(number))
    if name in ("constant", "capped", "growing"):
        if not number.isdecimal():
            raise UsageError(
                f"Invalid batch_policy {policy!r}: {name} needs its global batch in samples. "
                f'Write "{name}:256" or shoal.{name.capitalize()}(256).'
            )
        return Constant(int(number)) if name == "constant" else Capped(int(number))
    raise UsageError(
        f"Unknown batch_policy {policy!r}. Use 'proportional', 'split:N', 'constant:N', "
        "'capped:N', 'growing:N' or 'advised'."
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
