"""Under ``DistributedDataParallel(broadcast_buffers=False)``, the model's buffers are state of a rank."""

from __future__ import annotations

from typing import Any

from shoal.fleet.step.buffers import ModelBuffers, RunningStatistics

# A larger buffer, such as an attention mask, is sent to a peer only once training has changed it.
_SMALL_BYTES = 2**14


class RankBuffers:
    """The part that holds a rank's running statistics and other persistent buffers."""

    def __init__(self, norm: RunningStatistics, buffers: ModelBuffers) -> None:
        self._norm = norm
        self._buffers = buffers
        self._names = {n for n, data in buffers.as_bytes().items() if len(data) <= _SMALL_BYTES}

    def state_dict(self) -> dict[str, Any]:
        values = self._buffers.as_bytes()
        if len(self._names) < len(values):
            pairs = zip(values, self._buffers.find_changed(), strict=True)
            self._names.update(name for name, has_changed in pairs if has_changed)
        others = {name: data for name, data in values.items() if name in self._names}
        return {"statistics": self._norm.copy_values(), "others": others}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._norm.load_values(*state_dict["statistics"])
        self._buffers.load_bytes(state_dict["others"])
        self._names.update(state_dict["others"])
