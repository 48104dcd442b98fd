"""The part of a script that hands over its own save and load functions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import nn

from shoal.errors import UsageError
from shoal.fleet.state.codec import Components, SetupRecord, ValueCodec


class FunctionState:
    """Gives ``state_dict`` and ``load_state_dict`` to two functions.

    A script's checkpoint code often saves the model too. Its parameters are stored as their names, so
    that they are neither copied twice nor loaded over the run's.
    """

    def __init__(
        self,
        name: str,
        save: Callable[[], Any],
        load: Callable[[Any], object],
        model: nn.Module,
        device: torch.device,
    ) -> None:
        self._name = name
        self.save = save
        self.load = load
        self._codec = ValueCodec(
            components=Components.COPY,
            weights=dict(model.named_parameters()),
            marks_devices=True,
            device=device,
            copied=(torch.Tensor, np.ndarray),
            setup=SetupRecord(),
        )

    def state_dict(self) -> dict[str, Any]:
        value = self.save()
        try:
            return {"saved": self._codec.encode(value, self._name)}
        except UsageError as error:
            raise UsageError(
                f"Cannot store the result of the save function of {self._name!r}. {error}"
            ) from error

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if state_dict.keys() != {"saved"}:
            raise UsageError(
                f"The run's state of {self._name!r} is that of a registered object, but the script now "
                "passes save= and load=. Register the object, or choose another name."
            )
        self.load(self._codec.decode(state_dict["saved"], self.save))
