"""Capture a stacked training step as a CUDA graph.

Kernel launches dominate the step time of small models. A graph replays on fixed memory without
running Python, so sample indices and hyperparameters are copied into static tensors first. Each
stack and row count has its own graph.

This has not been run on a GPU; the tests replay recorded steps on the CPU. Autotuning rejects an
engine that raises or differs from eager training.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import torch
from torch import Tensor

from shoal.engines.block import Block
from shoal.engines.stack import Call, Program
from shoal.engines.update import RowUpdate

Work = Callable[[], None]

_copy_all = torch._foreach_copy_  # pyright: ignore[reportPrivateImportUsage]


class Recorder(Protocol):
    """Records work on a device."""

    def run(self, work: Work) -> None:
        """Run the work eagerly, so that lazy initialization is not captured.

        Raises:
            RuntimeError: The work synchronizes with the device and cannot be captured.
        """
        ...

    def record(self, work: Work) -> Work:
        """Capture the work without running it, and return a function that replays it."""
        ...


class CudaGraphs:
    """Captures CUDA graphs. They never run concurrently, so they share one memory pool."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device)
        self._pool = torch.cuda.graph_pool_handle()

    def run(self, work: Work) -> None:
        others = torch.cuda.current_stream(self._device)
        self._stream.wait_stream(others)
        mode = torch.cuda.get_sync_debug_mode()
        with warnings.catch_warnings():
            # torch warns that this check is incomplete. Capture rejects what it misses.
            warnings.simplefilter("ignore")
            torch.cuda.set_sync_debug_mode("error")
        try:
            with torch.cuda.stream(self._stream):
                work()
        finally:
            torch.cuda.set_sync_debug_mode(mode)
        others.wait_stream(self._stream)

    def record(self, work: Work) -> Work:
        graph = torch.cuda.CUDAGraph()
        # The outer context restores the stream if capture fails; torch.cuda.graph does not.
        with (
            torch.cuda.stream(torch.cuda.current_stream(self._device)),
            torch.cuda.graph(graph, pool=self._pool, stream=self._stream),
        ):
            work()
        return graph.replay


class RecordedProgram:
    """Captures and replays the steps of a program that has one gradient row per trial."""

    takes_turns = False

    def __init__(self, program: Program, recorder: Recorder) -> None:
        assert not program.takes_turns
        self._program, self._recorder = program, recorder
        self._made: dict[tuple[int, int], _Recorded] = {}

    def step(self, call: Call) -> None:
        assert isinstance(call.update, RowUpdate), "only optimizer steps can be captured"
        numbers = call.update.numbers(call.number)
        made = self._made.get((id(call.block), call.rows))
        if made is None:
            update = _FixedUpdate(call.update, [tensor.clone() for tensor in numbers])
            fixed = call._replace(
                samples=call.samples.clone(),
                losses=torch.empty_like(call.losses),
                update=update,
                number=0,
            )
            made = _Recorded(call=fixed, values=update.values)
            self._made[id(call.block), call.rows] = made
            self._recorder.run(partial(self._program.step, fixed))
        else:
            made.call.samples.copy_(call.samples)
            _copy_all(made.values, numbers)
            if made.replay is None:
                made.replay = self._recorder.record(partial(self._program.step, made.call))
            made.replay()
        call.losses.copy_(made.call.losses)

    def outputs(self, block: Block, rows: int, inputs: Tensor) -> Tensor | None:
        return self._program.outputs(block, rows, inputs)


class _FixedUpdate:
    """An update that reads its hyperparameters from static tensors."""

    def __init__(self, update: RowUpdate, values: Sequence[Tensor]) -> None:
        self._update, self.values = update, list(values)

    def apply(self, step: int, rows: int) -> None:
        self._update.apply_numbers(self.values, rows)

    def apply_row(self, step: int, row: int) -> None:
        raise AssertionError("rows that are updated one by one are not recorded")


@dataclass(kw_only=True)
class _Recorded:
    """A captured step with its static inputs."""

    call: Call
    values: list[Tensor]
    replay: Work | None = None
