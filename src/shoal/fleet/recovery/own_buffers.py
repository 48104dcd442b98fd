"""Keep a rank's own buffers while it loads shared state, as under DDP's ``broadcast_buffers=False``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from shoal.fleet.state.parts import Origin, Ownership, Part, PartList
from shoal.fleet.state.weights import (
    unwrap_compiled,
)
from shoal.fleet.step.buffers import RunningStatistics
from shoal.fleet.step.executor import StepExecutor

BUFFERS = "shoal.buffers"


class OwnBuffers:
    """Does nothing unless the buffers belong to the ranks.

    Attributes:
        statistics: Those running statistics in shared parts that belong to this rank.
    """

    def __init__(self, executor: StepExecutor, parts: PartList) -> None:
        self._executor = executor
        self._parts = parts
        self.statistics: list[RunningStatistics] = []

    def give_statistics_to_ranks(self, part: Part) -> None:
        if not (part.is_shared and isinstance(part.source, torch.nn.Module)):
            return
        statistics = RunningStatistics(part.source)
        if statistics.size:
            self.statistics.append(statistics)
            self._parts.add(
                Part(
                    f"{BUFFERS}.{part.name}",
                    save=statistics.copy_values,
                    load=lambda values: statistics.load_values(*values),
                    ownership=Ownership.RANK,
                    origin=Origin.PROTOCOL,
                    is_undone=False,
                )
            )

    def put_frozen(self, state: Any) -> Any:
        """Keep a load from writing to this rank's frozen buffers, of which there is no copy to restore."""
        frozen = self._executor.buffers.list_frozen()
        if not (frozen and self._executor.buffer_sync.are_per_rank):
            return state
        entries = unwrap_compiled(self._executor.model).state_dict(keep_vars=True).items()
        own = {name: v for name, v in entries if isinstance(v, torch.Tensor) and v in frozen}
        return {**state, "model": {**state["model"], **own}}

    @contextmanager
    def keeping(self, *, has_own: bool = True) -> Iterator[None]:
        """Enclose the loading of shared state, which holds another rank's buffers."""
        if not (has_own and self._executor.buffer_sync.are_per_rank):
            yield
            return
        saved = [(each, each.copy_values()) for each in self.statistics]
        with self._executor.buffers.preserved():
            yield
        for statistics, values in saved:
            statistics.load_values(*values)
