"""Seed the global random generators at fixed places in the training loop.

During a micro-batch's forward and backward pass, draws depend on its position in the data, so that
dropout does not depend on the number of workers. Everywhere else they depend on the place in the loop
and on a *key* for each generator, which is read from the state that the script gave it. So generators
that the script seeded equally are equal on all workers, and others differ, as under DDP. No state is
carried from one place to the next, so joiners, idle workers and resumed runs need none.

The workers of a sharded model must take the same random branches, as in LayerDrop. There, the host's generators
that the script has seeded follow their keys during a pass too.

A step of ``fleet.updates`` has no position in any data, so it is seeded once, from its number and the keys.
The script may draw its batches there, so the generators that it has not seeded also get the rank.
"""

from __future__ import annotations

import random
from typing import NamedTuple

import numpy as np
import torch

from shoal._support import start_seeds
from shoal._support.worker_env import worker_env
from shoal.data.randomness import GlobalRandomState, sample_seed
from shoal.fleet.state.progress import TrainingProgress

# Streams of `sample_seed`, above those that data sets use.
_MICRO_BATCH, _BATCHES_END, _UPDATE, _EPOCH_START, _LOOP_END, _STEP = range(2**32, 2**32 + 6)
_SHARDED_PASS = _STEP + 1


class GeneratorKeys(NamedTuple):
    """One 64-bit integer for each generator."""

    torch: int = 0
    accelerator: int = 0
    numpy: int = 0
    python: int = 0


_NO_KEYS = GeneratorKeys()


class GlobalGenerators:
    """The generators of torch, its accelerator ``device``, NumPy and ``random``.

    Attributes:
        seeds_whole_steps: whether :meth:`start_step` takes the place of the seeds within a step.
        shares_host_draws: whether the model is sharded.
    """

    def __init__(self, progress: TrainingProgress, device: torch.device) -> None:
        self.seeds_whole_steps = False
        self.shares_host_draws = False
        self._progress = progress
        self._accelerator = None if device.type == "cpu" else torch.get_device_module(device)
        self._loop_keys: GeneratorKeys | None = None
        self._epoch_keys = _NO_KEYS
        self._epoch: int | None = None
        self._ended_loops = 0
        self._unseeded: list[str] = []

    def start_loop(self) -> None:
        if self._loop_keys is None:
            self._unseeded = self._list_unseeded()
        self._loop_keys = self._read_keys()

    def start_epoch(self, epoch: int) -> None:
        """Seed for the top of an epoch's body. In the first epoch, all workers still have their own state."""
        assert self._loop_keys is not None
        if epoch:
            self._seed(self._loop_keys, epoch, 0, _EPOCH_START)

    def start_batches(self, epoch: int | None) -> None:
        """Read the keys again, since the top of the epoch's body may have seeded the generators.

        ``epoch`` is None without ``fleet.epochs``. A joiner then cannot reproduce that state, so the
        first keys stay.
        """
        if self._loop_keys is None:
            self.start_loop()
        assert self._loop_keys is not None
        self._epoch_keys = self._loop_keys if epoch is None else self._read_keys()
        self._epoch = epoch

    def follow(self, epoch: int | None) -> None:
        """Take the keys of an epoch that this worker was healed into without running its top."""
        if epoch is not None and epoch != self._epoch:
            self.start_epoch(epoch)
            self.start_batches(epoch)

    def _list_unseeded(self) -> list[str]:
        """Name the generators that still have the launcher's seed, which is equal on all workers."""
        start_seed = worker_env.start_seed
        if start_seed is None or not (self.seeds_whole_steps or self.shares_host_draws):
            return []
        seeds = start_seeds.derive_seeds(start_seed)
        keys = self._read_keys()
        is_unseeded = {
            "torch": keys.torch == seeds.torch,
            "accelerator": keys.accelerator == seeds.torch,
            "numpy": start_seeds.has_numpy_seed(np.random, seeds.numpy),
            "python": start_seeds.has_python_seed(seeds.python),
        }
        return [name for name in is_unseeded if is_unseeded[name]]

    def start_step(self, rank: int) -> None:
        own = {name: sample_seed(0, 0, rank, _STEP) for name in self._unseeded}
        self._seed(self._epoch_keys._replace(**own), 0, self._progress.step, _STEP)

    def start_micro_batch(self, position: int, index: int) -> None:
        """Seed for this worker's pass number ``index`` of the step, whose data begins at ``position``."""
        if self.seeds_whole_steps:
            return
        if self.shares_host_draws:
            key = sample_seed(0, self._progress.epoch, position, _MICRO_BATCH)
            own = dict.fromkeys([*self._unseeded, "accelerator"], key)
            self._seed(self._epoch_keys._replace(**own), index, self._progress.step, _SHARDED_PASS)
        else:
            self._seed(_NO_KEYS, self._progress.epoch, position, _MICRO_BATCH)

    def start_update(self) -> None:
        """Seed for the optimizer and the rest of the loop body, after a step's last backward pass."""
        if not self.seeds_whole_steps:
            self._seed(self._epoch_keys, 0, self._progress.step, _UPDATE)

    def end_batches(self) -> None:
        self._seed(self._epoch_keys, self._progress.epoch, 0, _BATCHES_END)

    def end_loop(self) -> None:
        """Seed for the code after the loop, which a joiner may reach without running any epoch."""
        assert self._loop_keys is not None
        self._seed(self._loop_keys, 0, self._ended_loops, _LOOP_END)
        self._ended_loops += 1

    def _seed(self, keys: GeneratorKeys, epoch: int, index: int, stream: int) -> None:
        seed = sample_seed(self._progress.seed, epoch, index, stream)
        # torch.manual_seed also queues a call for every accelerator, at 100 times the cost.
        torch.default_generator.manual_seed(seed ^ keys.torch)
        if self._accelerator is not None:
            self._accelerator.manual_seed(seed ^ keys.accelerator)
        # torch takes the low half, and uses the same algorithm.
        np.random.seed((seed ^ keys.numpy) >> 32)
        random.seed(seed ^ keys.python)

    def _read_keys(self) -> GeneratorKeys:
        """Read torch's seeds, and the next draws of the generators that do not remember theirs."""
        state = GlobalRandomState()
        keys = GeneratorKeys(
            torch=torch.initial_seed(),
            accelerator=getattr(self._accelerator, "initial_seed", torch.initial_seed)(),
            numpy=int(np.random.random() * 2**64),
            python=random.getrandbits(64),
        )
        state.restore()
        return keys
