"""The ``TrainingArguments`` that give a Hugging Face ``Trainer`` another batch, rate and length.

Trials and advice both take them from here, so a run with the advised arguments trains as a trial does.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from shoal._support.config import ConfigTable

# These schedules need no further argument. The first end at a rate of 0, and the others know no length.
DECAYING_SCHEDULES = ("linear", "cosine", "cosine_with_restarts", "polynomial")
CONSTANT_SCHEDULES = ("constant", "constant_with_warmup")


@dataclass(frozen=True, kw_only=True)
class RateArguments:
    """The script's own values, if they alone decide its learning rates.

    Attributes:
        warmup_steps, max_steps: In steps, also if the script gives a share or epochs.
        are_flags: Whether the script takes its ``TrainingArguments`` from its command line.
    """

    learning_rate: float
    lr_scheduler_type: str
    warmup_steps: int
    max_steps: int
    are_flags: bool = False

    @classmethod
    def from_table(cls, table: ConfigTable) -> RateArguments:
        return cls(
            learning_rate=table.require("learning_rate", float),
            lr_scheduler_type=table.require("lr_scheduler_type", str),
            warmup_steps=table.require("warmup_steps", int),
            max_steps=table.require("max_steps", int),
            are_flags=table.get("are_flags", bool, False),
        )

    @property
    def decays(self) -> bool:
        return self.lr_scheduler_type in DECAYING_SCHEDULES

    def scale(self, steps: int, lr_factor: float, cooldown_share: float = 0.0) -> dict[str, Any]:
        """Return the arguments that spread the whole schedule over ``steps``.

        A constant rate falls linearly to 0 over the last ``cooldown_share`` of them.

        Example:
            >>> own = RateArguments(
            ...     learning_rate=3e-4, lr_scheduler_type="linear", warmup_steps=10, max_steps=100
            ... )
            >>> own.scale(14, 12)
            {'learning_rate': 0.0036, 'warmup_steps': 2, 'max_steps': 14}
        """
        warmup_steps = math.ceil(self.warmup_steps * steps / self.max_steps)
        arguments: dict[str, Any] = {
            "learning_rate": float(f"{self.learning_rate * lr_factor:.6g}"),
            "warmup_steps": warmup_steps,
            "max_steps": steps,
        }
        decay_steps = min(math.ceil(cooldown_share * steps), steps - warmup_steps)
        if decay_steps > 0 and not self.decays:
            arguments["lr_scheduler_type"] = "warmup_stable_decay"
            arguments["lr_scheduler_kwargs"] = {
                "num_decay_steps": decay_steps,
                "decay_type": "linear",
            }
        return arguments


def divide_batch(local_batch: int, micro_batch: int) -> dict[str, Any]:
    """Return the arguments for one worker's share of a step, with passes of at most ``micro_batch``.

    Example:
        >>> divide_batch(48, 32)
        {'per_device_train_batch_size': 24, 'gradient_accumulation_steps': 2}
    """
    size = next(size for size in range(micro_batch, 0, -1) if local_batch % size == 0)
    return {"per_device_train_batch_size": size, "gradient_accumulation_steps": local_batch // size}


def replace_flags(given: Sequence[str], arguments: Mapping[str, Any]) -> list[str]:
    """Return a command line in which ``HfArgumentParser`` reads these arguments, in place of the given ones.

    Example:
        >>> replace_flags(["--max-steps", "9", "--bf16", "--learning_rate=1"], {"max_steps": 4})
        ['--bf16', '--learning_rate=1', '--max_steps', '4']
    """
    words: list[str] = []
    remaining = iter(given)
    for word in remaining:
        flag, equals, _ = word.partition("=")
        if not (flag.startswith("--") and flag[2:].replace("-", "_") in arguments):
            words.append(word)
        elif not equals:
            next(remaining, None)  # its value
    for name, value in arguments.items():
        words += [f"--{name}", json.dumps(value) if isinstance(value, dict) else str(value)]
    return words


def format_keywords(arguments: Mapping[str, Any]) -> str:
    return ", ".join(f"{name}={value!r}" for name, value in arguments.items())
