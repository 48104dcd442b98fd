"""Elastic training for Lightning: ``Trainer(strategy=ShoalStrategy())``."""

from shoal.integrations.base import require_extra

require_extra("lightning", "lightning")

from shoal.integrations.lightning.strategy import ShoalStrategy  # noqa: E402

__all__ = ["ShoalStrategy"]
