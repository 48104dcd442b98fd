"""Keep gradients out of a checkpoint if the script only clears them.

A loop that calls ``zero_grad()`` at its top still holds the last update's gradients between steps. A checkpoint
omits them if the script has cleared them after every update so far, and a resume gives it zeros to clear.
A script may also read them before it clears them, so a small model, which has little to gain, keeps them.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from shoal._support.dtensors import is_sharded
from shoal.fleet.state.staging import LARGE_STATE_BYTES
from shoal.fleet.step.other_modules import list_gradients, load_gradients

_log = logging.getLogger(__name__)


class _Use(enum.StrEnum):
    """What the script does with applied gradients that are still there when a batch begins."""

    UNKNOWN = "unknown"
    CLEARED = "cleared"
    OMITTED = "omitted"
    """As ``CLEARED``, and zeros stand in for the present ones."""
    KEPT = "kept"
    """At least one backward pass has added to them."""


class AppliedGradients:
    """Saves and loads a plain loop's ``p.grad``."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._use = _Use.UNKNOWN
        self._are_watched = False
        self._observed_step = -1
        self._earlier_use = _Use.UNKNOWN

    def begin_batch(self, *, follows_update: bool) -> None:
        self._are_watched = follows_update and self._exist()

    def begin_backward(self, step: int) -> None:
        if not self._are_watched or self._use is _Use.KEPT:
            return
        self._are_watched = False
        self._earlier_use = self._find_committed_use(step)
        self._observed_step = step
        were_omitted = self._use is _Use.OMITTED
        self._use = _Use.KEPT if self._exist() else _Use.CLEARED
        if were_omitted and self._use is _Use.KEPT:
            _log.warning(
                "The script has not set the last update's gradients to None. The checkpoint does not hold "
                "them, so this backward pass adds to zeros."
            )

    def _find_committed_use(self, step: int) -> _Use:
        """All shards must omit the same, and a worker that stops has not run the others' last attempt."""
        return self._earlier_use if step <= self._observed_step else self._use

    def _exist(self) -> bool:
        return any(parameter.grad is not None for parameter in self._parameters)

    def _are_large(self) -> bool:
        trained = [parameter for parameter in self._parameters if parameter.requires_grad]
        return any(map(is_sharded, trained)) or sum(p.nbytes for p in trained) >= LARGE_STATE_BYTES

    def save(self, step: int, *, may_omit: bool, is_stopped: bool) -> dict[str, Any]:
        use = self._find_committed_use(step)
        if use is _Use.UNKNOWN and is_stopped and any(map(is_sharded, self._parameters)):
            use = _Use.CLEARED  # A shard that has run one more attempt may no longer have them.
        gradients = list_gradients(self._parameters)
        omitted: list[int] = []
        if may_omit and use in (_Use.CLEARED, _Use.OMITTED) and self._are_large():
            omitted = [i for i, gradient in enumerate(gradients) if isinstance(gradient, Tensor)]
        for i in omitted:
            gradients[i] = None
        return {"gradients": gradients, "omitted": omitted, "gradient_use": use.value}

    def load(self, state: Mapping[str, Any]) -> None:
        load_gradients(self._parameters, state["gradients"])
        self._use = _Use(state["gradient_use"])
        self._observed_step = -1
        for i in state["omitted"]:
            self._parameters[i].grad = torch.zeros_like(self._parameters[i])
            self._use = _Use.OMITTED
