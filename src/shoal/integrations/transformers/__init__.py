"""``--adapt transformers`` from a script: ``elastic(trainer)``, or ``ShoalTrainer``."""

from typing import Any

from shoal.frameworks.packages import require_extra
from shoal.integrations.switch import switch_on

require_extra("transformers", "transformers", "accelerate")

from transformers import Trainer  # noqa: E402

from shoal.errors import UsageError  # noqa: E402

__all__ = ["ShoalTrainer", "elastic"]


def elastic[TrainerT: Trainer](trainer: TrainerT, **options: Any) -> TrainerT:
    """Have ``shoal run`` treat the script as under ``--adapt transformers``, and return the trainer.

    Under plain Python or torchrun, the trainer trains as it does without shoal.

    Args:
        options: ``batch_policy``, ``scaling``, ``sync`` and ``wire``, as for :func:`shoal.init`. They
            need ``shoal run``.

    Raises:
        UsageError: an option is unknown or cannot apply, or ``trainer`` is no ``Trainer``.
    """
    if not isinstance(trainer, Trainer):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise UsageError(f"elastic() takes a transformers Trainer, got {type(trainer).__name__}.")
    switch_on(trainer, "transformers", "elastic()", options)
    return trainer


class ShoalTrainer(Trainer):
    """A ``Trainer`` that calls :func:`elastic` on itself.

    Args:
        shoal: the options of :func:`elastic`, such as ``{"batch_policy": "constant:64"}``.
    """

    def __init__(self, *args: Any, shoal: dict[str, Any] | None = None, **keywords: Any) -> None:
        switch_on(self, "transformers", "ShoalTrainer", shoal or {})
        super().__init__(*args, **keywords)
