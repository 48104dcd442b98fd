"""Elastic training for Accelerate scripts: a drop-in ``Accelerator``."""

from shoal.frameworks.packages import require_extra

require_extra("accelerate", "accelerate")

from shoal.ports.accelerate.accelerator import Accelerator  # noqa: E402

__all__ = ["Accelerator"]
