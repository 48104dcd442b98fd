"""Check that a run can have the batches of the ranks that ``--world-size`` names."""

from __future__ import annotations

from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.fleet.step.plan import Batching


def check_world_size(batching: Batching) -> None:
    """Raise ``UsageError`` if a run that begins with this batch would not equal that torchrun job."""
    if (ranks := RunOverrides.from_environment().world_size) is None:
        return
    policy, pass_samples = batching.policy.name, ranks * batching.micro_batch
    if policy not in ("constant", "split"):
        raise UsageError(
            f"--world-size {ranks} needs a global batch that stays the same, but this run's policy is "
            f"{policy}. Hold it with --batch-policy split:{ranks * batching.local_batch}, or omit "
            "--world-size."
        )
    if (samples := batching.global_batch(ranks)) % pass_samples:
        raise UsageError(
            f"{ranks} ranks with batches of {batching.micro_batch} cannot have the run's global batch of "
            f"{samples}. Hold a multiple of {pass_samples}, or pass another --world-size."
        )
