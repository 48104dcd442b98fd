"""Messages of tensors that lie on a GPU: they leave from the host's memory, and land there.

Gloo reads and writes that memory only. NCCL has messages too, but two workers that send to each other wait for
ever there, each for the other to receive.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from shoal.distributed.base import Work


def send_from_host(send: Callable[[Tensor], Work], tensor: Tensor) -> Work:
    """Send a tensor, wherever it is, by what can send from the host's memory only."""
    return send(tensor.detach().cpu())


def receive_on_host(receive: Callable[[Tensor], Work], tensor: Tensor) -> Work:
    """Fill a tensor, wherever it is, by what can receive into the host's memory only."""
    if tensor.device.type == "cpu":
        return receive(tensor)
    landed = torch.empty_like(tensor, device="cpu")
    return _Landing(receive(landed), landed, tensor)


class _Landing:
    __slots__ = ("_landed", "_tensor", "_work")

    def __init__(self, work: Work, landed: Tensor, tensor: Tensor):
        self._work, self._landed, self._tensor = work, landed, tensor

    def wait(self) -> None:
        """Block until the message is where it belongs."""
        self._work.wait()
        self._tensor.copy_(self._landed)
