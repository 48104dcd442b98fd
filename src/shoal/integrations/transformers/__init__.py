"""Elastic training for Hugging Face trainers: ``elastic(trainer)``, or ``ShoalTrainer``."""

from shoal._support import private_names
from shoal.frameworks.packages import require_extra

require_extra("transformers", "transformers", "accelerate")
private_names.TRANSFORMERS.check()

from shoal.integrations.transformers.trainer import ShoalTrainer, elastic  # noqa: E402

__all__ = ["ShoalTrainer", "elastic"]
