"""What a training script does for the benchmark at each step: it keeps the time, or fails on purpose.

The benchmark writes ``plan.json`` into the working directory, and reads ``.notes.jsonl`` there.
"""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor

# A worker takes this many steps with all its peers before it fails.
_STEPS_BETWEEN_FAULTS = 4
# By then the peers wait inside their collective.
_FAULT_DELAY_SECONDS = 0.7


@dataclass(frozen=True, kw_only=True)
class Plan:
    """One job's settings.

    Attributes:
        workers: The full size.
        faults: The kind and the machine of each, in order.
        fails_in_rounds: The faults come at the start of a sync rule's exchange, and not of a step.
        block_steps: If set, the steps after the warm-up are timed in blocks of this many.
        notes_steps: Wait for the GPU at the start of each step, and note the time.
        save_step: The script saves before this step, and a restart resumes there.
    """

    is_tiny: bool
    is_ported: bool = False
    steps: int = 0
    local_batch: int = 0
    workers: int = 1
    faults: Sequence[tuple[str, int]] = ()
    fails_in_rounds: bool = False
    warm_up_steps: int = 0
    block_steps: int = 0
    notes_steps: bool = False
    save_step: int | None = None

    @property
    def samples(self) -> int:
        return self.steps * self.local_batch * self.workers


def read_plan() -> Plan:
    return Plan(**json.loads(Path("plan.json").read_text()))


def note(**values: object) -> None:
    """The file is hidden, because a restarted trainer's logs go back to its checkpoint."""
    with open(".notes.jsonl", "a") as file:
        file.write(json.dumps({"pid": os.getpid(), "time": time.time(), **values}) + "\n")


class Probe:
    """A script calls :meth:`begin_step` before each forward pass."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._machine = int(os.environ.get("BENCH_MACHINE", "0"))
        self._step = 0
        self._full_steps = 0
        self._short_steps = 0
        self._block_start = 0.0

    def begin_step(self, step: int) -> None:
        self._step = step
        if self._plan.block_steps:
            self._time_block()
        if self._plan.notes_steps:
            torch.cuda.synchronize()
            note(step=step, rank=dist.get_rank())
        if self._plan.faults:
            note(step=step)
            self._wait_for_replacements()
            if not self._plan.fails_in_rounds:
                self.fail_if_due()

    def _time_block(self) -> None:
        """Between two blocks, wait for the GPU and then for this side's turn."""
        blocks, offset = divmod(self._step - self._plan.warm_up_steps, self._plan.block_steps)
        if blocks < 0 or offset:
            return
        torch.cuda.synchronize()
        if dist.get_rank() == 0:
            seconds = time.perf_counter() - self._block_start
            note(blocks=blocks, seconds=seconds, peak_bytes=torch.cuda.max_memory_allocated())
        while not os.path.exists(f"turn-{blocks}"):
            time.sleep(0.002)
        self._block_start = time.perf_counter()

    def _wait_for_replacements(self) -> None:
        """Train ever more slowly while workers are missing, so that steps are left for the later faults."""
        if dist.get_world_size() == self._plan.workers:
            self._full_steps += 1
            self._short_steps = 0
            free_bytes, total_bytes = torch.cuda.mem_get_info()
            memory = {
                "whole_gpu_mb": round((total_bytes - free_bytes) / 1e6, 1),
                "tensors_mb": round(torch.cuda.memory_allocated() / 1e6, 1),
            }
            note(machine=self._machine, memory=memory)
            return
        self._full_steps = 0
        # The step that is repeated belongs to the pause.
        if self._step > max(_list_fault_steps(), default=0):
            first_seconds = 1.5 if self._plan.is_tiny else 0.5
            time.sleep(min(4, first_seconds * 1.1**self._short_steps))
            self._short_steps += 1

    def fail_if_due(self) -> None:
        earlier = _list_fault_steps()
        if len(earlier) == len(self._plan.faults):
            return
        kind, machine = self._plan.faults[len(earlier)]
        steps = min(self._full_steps, self._step - max(earlier, default=0))
        if machine != self._machine or steps < _STEPS_BETWEEN_FAULTS:
            return
        try:
            os.symlink(str(self._step), f"fault-{len(earlier)}")
        except FileExistsError:  # Another worker of this machine was faster.
            return
        time.sleep(_FAULT_DELAY_SECONDS)
        note(fault=kind)
        strike(kind)


def _list_fault_steps() -> list[int]:
    return [int(os.readlink(link)) for link in Path().glob("fault-*")]


def strike(kind: str) -> None:
    match kind:
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "assertion":
            torch.zeros(2, device="cuda")[torch.tensor([5], device="cuda")].item()
        case "out-of-memory":
            torch.empty(1 << 42, device="cuda")
        case "silence":
            time.sleep(3600)  # The benchmark freezes this worker's whole machine.
    raise AssertionError(f"The worker has survived its fault, {kind}.")


def flatten(tensors: Iterable[Tensor]) -> np.ndarray:
    """Return the values of floating-point tensors as one vector. For shards, all ranks must call it."""
    whole = (each.full_tensor() if isinstance(each, DTensor) else each for each in tensors)
    parts = [each.detach().flatten().cpu() for each in whole if each.is_floating_point()]
    return torch.cat(parts).double().numpy()


def save_change(first: np.ndarray, last: np.ndarray) -> None:
    np.save("change.npy", last - first)
