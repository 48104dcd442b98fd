"""Save a running simulation, so that an interrupted one continues with bit-identical results.

A checkpoint is a pickle of the scheduler, without what the configuration determines. Its name is a
hash of the configuration, the format and torch's version. A simulation that finds none computes the
same result from the start.
"""

from __future__ import annotations

import copy
import hashlib
import logging
import re
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from shoal._support.fs import atomic_path
from shoal.errors import UsageError
from shoal.fleet.state.unpickler import load_torch_file
from shoal.migrate.simulations import EARLIER_FORMAT, list_stored_rules
from shoal.papers.simulation.cluster import Scheduler
from shoal.papers.simulation.config import SimulationConfig
from shoal.papers.simulation.leases import PICKLED_FUNCTIONS
from shoal.papers.simulation.training import EagerTrainer
from shoal.study.workloads.batches import GeneratorStates, hash_batch
from shoal.study.workloads.fingerprint import describe_code
from shoal.sync.leader import Leader
from shoal.sync.periodic import PeriodicRule

SAVE_SECONDS = 60.0
"""The time between checkpoints. The first comes after a tenth of it."""

_FORMAT = "2"

_log = logging.getLogger(__name__)


class SimulationCheckpoint:
    """The checkpoint of one configuration in ``directory``.

    Whatever prevents a checkpoint only causes a warning, and the simulation goes on without.
    """

    def __init__(self, directory: Path, setup: SimulationConfig) -> None:
        self._setup = setup
        self._generators = GeneratorStates([setup.workload.train, setup.workload.val])
        self._due = time.monotonic() + SAVE_SECONDS / 10
        self._obstacle: Exception | None = None
        try:
            with self._generators.replay():  # Hashing reads samples.
                self._setup, name = _choose_name(directory, setup)
        except Exception as error:  # such as for a sparse tensor
            name, self._obstacle = "unknown", error
        self.path = directory / f"simulation-{name}.pt"

    def load(self) -> Scheduler | None:
        """Return the saved scheduler, if there is one, and restore the random generators.

        Raises:
            UsageError: The file is damaged.
        """
        if not self.path.exists():
            return None
        try:
            scheduler, random_states = _read(self.path)
        except Exception as error:  # Unpickling can raise anything.
            raise UsageError(
                f"Cannot read {self.path} ({error}). Delete it to simulate from the start."
            ) from error
        scheduler.cluster.attach(self._setup)
        self._generators.set_current(random_states)
        _log.warning(
            "Resuming from %s, after %s samples.", self.path, scheduler.cluster.leases.used
        )
        return scheduler

    def save_if_due(self, scheduler: Scheduler) -> None:
        """Save between two sync points. A simulation that has a checkpoint also saves its end."""
        cluster = scheduler.cluster
        if time.monotonic() < self._due and not (cluster.is_over and self.path.exists()):
            return
        try:
            if self._obstacle:
                raise self._obstacle
            if isinstance(cluster.training, EagerTrainer):
                cluster.training.check_stateless()
            with atomic_path(self.path) as temporary:
                torch.save((scheduler, self._generators.get_current()), temporary)
                if not self.path.exists():  # A rule's state may hold what a restart would refuse.
                    _read(temporary)
            self._due = time.monotonic() + SAVE_SECONDS
        except Exception as error:  # The disk may be full, or a rule's state not picklable.
            _log.warning("Cannot write %s, so a restart will repeat work: %s", self.path, error)
            self._due = float("inf")

    def remove(self) -> None:
        self.path.unlink(missing_ok=True)


def _read(path: Path) -> tuple[Scheduler, Any]:
    with torch.serialization.safe_globals([*PICKLED_FUNCTIONS]):
        return load_torch_file(path)


def _choose_name(directory: Path, setup: SimulationConfig) -> tuple[SimulationConfig, str]:
    """Return the configuration to simulate, and the name of its checkpoint."""
    if any(directory.glob("simulation-*.pt")):
        for stored in list_stored_rules(setup.rule):
            hashed = replace(setup, rule=stored.hashed)
            name = _hash_configuration(hashed, EARLIER_FORMAT) + stored.suffix
            if (directory / f"simulation-{name}.pt").exists():
                return replace(setup, rule=stored.rule), name
    return setup, _hash_configuration(setup, _FORMAT)


def _hash_configuration(setup: SimulationConfig, stored_format: str) -> str:
    settings = vars(setup) | {"workload": setup.workload.fingerprint}
    model = setup.workload.build(setup.seed)
    optimizer = type(setup.optimizer.spec.build(model.named_parameters()))
    rule = setup.rule
    if isinstance(rule, PeriodicRule):
        # A simulation does not use these.
        rule = copy.copy(rule)
        vars(rule).pop("left_out", None)
        if isinstance(rule, Leader):
            vars(rule).pop("output", None)
    code = [describe_code(part) for part in (rule, setup.schedule, optimizer)]
    versions = stored_format, torch.__version__
    text = repr([versions, settings, code, hash_batch(model.state_dict())])
    return hashlib.sha256(re.sub(r" at 0x\w+", "", text).encode()).hexdigest()[:16]
