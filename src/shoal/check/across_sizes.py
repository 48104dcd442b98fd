"""What runs with different numbers of workers must have in common if the global batch is held."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.check.trace import Row

HELD_POLICIES = ("constant", "split")
LOCAL_NORM = "BatchNorm normalizes over each worker's own batch"
LOW_PRECISION = "16-bit arithmetic rounds differently when the batch is divided differently"

# These reach training only through a value, which the comparison then shows.
_INDIRECT_ACTIONS = ("calls", "reads", "synchronizes", "runs")


def find_lasting_repeat(repeats: Sequence[Row]) -> Row | None:
    """Return an action of a repeated loop body that is a difference in itself, such as an extra write."""
    lasting = (row for row in repeats if not row["action"].startswith(_INDIRECT_ACTIONS))
    # A lost change can reach the weights, so it precedes a file.
    return min(lasting, key=lambda row: row["action"].startswith("writes"), default=None)


def list_batch_effects(steps: Sequence[Row]) -> list[str]:
    """Return what makes a step depend on how its batch is divided, as it does under DDP."""
    effects = {
        "has_local_norm": LOCAL_NORM,
        "has_draws": "random draws, such as dropout's, follow each worker's batch",
        "has_low_precision": LOW_PRECISION,
    }
    return [text for key, text in effects.items() if any(row.get(key) for row in steps)]
