"""Save a running simulation, so that an interrupted one continues with bit-identical results.

A checkpoint is a pickle of the scheduler, without what the configuration determines. It is only a
cache: its name is a hash of the configuration and of the versions of shoal and torch, and a
simulation that finds none computes the same result from the start.
"""

from __future__ import annotations

import hashlib
import logging
import re
import time
from functools import cached_property
from pathlib import Path

import torch

import shoal
from shoal._support.fs import atomic_path
from shoal.data.randomness import GlobalRandomState
from shoal.errors import UsageError
from shoal.study.simulation.cluster import Scheduler
from shoal.study.simulation.config import SimulationConfig
from shoal.study.workloads.fingerprint import describe_code

SAVE_SECONDS = 60.0

_log = logging.getLogger(__name__)


class SimulationCheckpoint:
    """The checkpoint of one configuration in ``directory``."""

    def __init__(self, directory: Path, setup: SimulationConfig) -> None:
        self._directory, self._setup = directory, setup
        self._due = time.monotonic() + SAVE_SECONDS

    @cached_property
    def path(self) -> Path:
        setup = self._setup
        settings = vars(setup) | {"workload": setup.workload.fingerprint}
        code = [describe_code(setup.rule), describe_code(setup.schedule)]
        text = repr([shoal.__version__, torch.__version__, settings, code])
        digest = hashlib.sha256(re.sub(r" at 0x\w+", "", text).encode()).hexdigest()
        return self._directory / f"simulation-{digest[:16]}.pt"

    def load(self) -> Scheduler | None:
        """Return the saved scheduler, if there is one, and restore the global random generators.

        Raises:
            UsageError: The file is damaged.
        """
        if not self.path.exists():
            return None
        try:
            scheduler, random_state = torch.load(self.path, weights_only=False)
        except Exception as error:  # Unpickling can raise anything.
            raise UsageError(
                f"Cannot read {self.path} ({error}). Delete it to simulate from the start."
            ) from error
        scheduler.cluster.attach(self._setup)
        random_state.restore()
        return scheduler

    def save_if_due(self, scheduler: Scheduler) -> None:
        """Save between two sync points. After a failure, the simulation goes on without saving."""
        if time.monotonic() < self._due:
            return
        try:
            with atomic_path(self.path) as temporary:
                torch.save((scheduler, GlobalRandomState()), temporary)
            self._due = time.monotonic() + SAVE_SECONDS
        except Exception as error:  # The disk is full, or a rule's state cannot be pickled.
            _log.warning("Cannot write %s, so a restart will repeat work: %s", self.path, error)
            self._due = float("inf")
