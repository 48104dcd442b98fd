"""Elastic training for Lightning: ``Trainer(strategy=ShoalStrategy())``."""

import sys

from shoal.frameworks.packages import require_extra

if "pytorch_lightning" not in sys.modules:
    require_extra("lightning", "lightning")

from shoal.integrations.lightning.strategy import ShoalStrategy

__all__ = ["ShoalStrategy"]
