"""The papers' options of a trainer: those that its script gives, and those of ``shoal run``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.fleet.step.batch_policy import (
    BatchPolicy,
    Constant,
    Growing,
    Proportional,
    Split,
    batch_policy,
    find_imposed_policy,
)
from shoal.trainers.script_options import get_script_options

if TYPE_CHECKING:
    from shoal.scaling import Rule
    from shoal.sync import SyncRule

HOW_TO_PORT = "That needs a ported script, whose own loop calls shoal.init."


@dataclass(frozen=True, kw_only=True)
class TrainerOptions:
    """What a training does otherwise than under torchrun.

    Attributes:
        policy: None keeps the batch of the first size.
        scaling: The script's own rule. That of ``overrides`` replaces it.
        sync: None leaves the gradients to DDP.
    """

    overrides: RunOverrides
    policy: BatchPolicy | None = None
    scaling: Rule[Any] | None = None
    sync: SyncRule[Any] | None = None
    wire: str = "full"

    @property
    def held_batch(self) -> int | None:
        """The global batch that the user has given. A growing one ends at it."""
        return self.policy.samples if isinstance(self.policy, Constant | Split | Growing) else None

    @property
    def growth(self) -> Growing | None:
        return self.policy if isinstance(self.policy, Growing) else None

    @property
    def follows_workers(self) -> bool:
        """Whether each worker keeps its accumulation, so that the global batch changes with the size."""
        return self.policy is not None and self.held_batch is None

    @property
    def changes_batch(self) -> bool:
        return self.follows_workers or self.growth is not None

    @property
    def changes_rates(self) -> bool:
        overrides = self.overrides
        given = self.scaling, overrides.scaling, overrides.lr_factor, overrides.schedule
        return self.changes_batch or any(given)

    def divide_batch(self, local_batch: int, first_size: int) -> tuple[int, int, int]:
        """Return the local batch, the size and the accumulation that make the held batch.

        The first two are the largest that do, up to the given ones.
        """
        assert self.held_batch is not None
        smallest = self.growth.batches[0] if self.growth else self.held_batch
        local_batch = _find_divisor(smallest, local_batch)
        batches = self.held_batch // local_batch
        size = _find_divisor(batches, first_size)
        return local_batch, size, batches // size


def _find_divisor(number: int, most: int) -> int:
    return next(each for each in range(most, 0, -1) if number % each == 0)


def read_options(trainer: object) -> TrainerOptions:
    """Return the options of this trainer's next training.

    Raises:
        UsageError: One of them needs a ported script.
    """
    overrides, script = RunOverrides.from_environment(), get_script_options(trainer)
    scaling = script.get("scaling")
    if scaling is not None and scaling.needs_noise and overrides.scaling is None:
        raise UsageError(
            f"The scaling rule {scaling.name} needs each worker's gradient, which a trainer's DDP does "
            f"not keep. {HOW_TO_PORT}"
        )
    sync, wire = _read_sync(overrides.sync, script.get("sync"), script.get("wire", "full"))
    policy = find_imposed_policy(overrides)
    if policy is None and "batch_policy" in script:
        policy = batch_policy(script["batch_policy"], scaling)
    if policy is None and (sync or scaling or overrides.scaling):
        policy = Proportional()
    return TrainerOptions(overrides=overrides, policy=policy, scaling=scaling, sync=sync, wire=wire)


def _read_sync(text: str | None, rule: Any, wire: str) -> tuple[SyncRule[Any] | None, str]:
    if text is None and rule is None and wire == "full":
        return None, wire
    from shoal.fleet.overrides.imposed_sync import impose_sync
    from shoal.fleet.strategies.factory import RoundOptions
    from shoal.sync import AllReduce

    options = RoundOptions(wire=wire)
    if text is not None:
        rule, options = impose_sync(text, options)
    for name in ("trigger", "lost", "shards"):
        if (value := getattr(options, name)) != getattr(RoundOptions, name):
            raise UsageError(
                f"A trainer's ranks take equally many steps on its own batches, so a sync rule cannot "
                f"have {name}={value}. {HOW_TO_PORT}"
            )
    if rule is not None and not isinstance(rule, AllReduce):
        return rule, options.wire
    if options.wire != "full":
        raise UsageError(
            "Without a sync rule, the trainer's own DDP sends the gradients, so wire= has no effect. "
            "Omit it, and give DDP the communication hook bf16_compress_hook."
        )
    return None, "full"
