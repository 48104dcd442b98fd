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
from functools import partial
from typing import Protocol

import torch
from torch import Tensor

from shoal._support.torch_internals import copy_all
from shoal.study.engines.optimizers import StackedOptimizer
from shoal.study.engines.parameter_stack import ParameterStack
from shoal.study.engines.stacked import StackedProgram, StackedStep

Work = Callable[[], None]


class GraphRecorder(Protocol):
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


class CudaGraphRecorder:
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

    shares_gradients = False

    def __init__(self, program: StackedProgram, recorder: GraphRecorder) -> None:
        assert not program.shares_gradients
        self._program, self._recorder = program, recorder
        self._made: dict[tuple[int, int], _CapturedStep] = {}

    def step(self, call: StackedStep) -> None:
        assert isinstance(call.update, StackedOptimizer), "only optimizer steps can be captured"
        coefficients = call.update.coefficients(call.number)
        made = self._made.get((id(call.stack), call.rows))
        if made is None:
            made = _CapturedStep(call, call.update, coefficients)
            self._made[id(call.stack), call.rows] = made
            self._recorder.run(partial(self._program.step, made.call))
        else:
            made.call.samples.copy_(call.samples)
            copy_all(made.values, coefficients)
            if made.replay is None:
                made.replay = self._recorder.record(partial(self._program.step, made.call))
            made.replay()
        call.losses.copy_(made.call.losses)

    def outputs(self, stack: ParameterStack, rows: int, inputs: Tensor) -> Tensor | None:
        return self._program.outputs(stack, rows, inputs)


class _CapturedStep:
    """A step on static tensors. It is its own update, which reads the coefficients from ``values``."""

    def __init__(
        self, call: StackedStep, update: StackedOptimizer, values: Sequence[Tensor]
    ) -> None:
        self._update = update
        self.values = [tensor.clone() for tensor in values]
        losses = torch.empty_like(call.losses)
        self.call = call._replace(
            samples=call.samples.clone(), losses=losses, update=self, number=0
        )
        self.replay: Work | None = None

    def apply(self, step: int, rows: int) -> None:
        self._update.apply_coefficients(self.values, rows)

    def apply_row(self, step: int, row: int) -> None:
        raise AssertionError("rows that are updated one by one are not recorded")
