"""Decide a run's mode, and give each starting worker torchrun's variables.

What the script does first decides the mode: it calls shoal, or it creates torch's process group. Until
then both are possible, so every worker starts with variables that would serve either. A script that imports
a trainer's adapter gives the run ``--adapt``, and starts again.

In restart mode, the workers that start together are an *attempt*. It only ever ends as a whole, and
:mod:`shoal.launcher.supervisor.restarts` begins the next one.
"""

from __future__ import annotations

import enum
import math
import signal
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from shoal._support.trainer_progress import TrainerProgress
from shoal._support.worker_env import FIRST_SIZE_VARIABLE
from shoal.distributed.control.http import HttpError, Text
from shoal.distributed.control.overrides import FRAMEWORKS
from shoal.distributed.control.supervisor_client import WATCH_SECONDS
from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.setup_exchange import SetupExchange

Reply = dict[str, Any]

MAX_STEP_TIMES = 100_000
_NO_TIMES: list[float] = []


class Mode(enum.StrEnum):
    """How a run reacts to a failure or a resize."""

    UNDECIDED = enum.auto()
    """No worker has called shoal or created a process group yet."""
    ELASTIC = enum.auto()
    """The script calls shoal. The other workers continue."""
    ELASTIC_WITHOUT_VARIABLES = enum.auto()
    """The same, for a script that creates a process group before it calls shoal if it finds ``RANK``."""
    RESTART = enum.auto()
    """The script does not call shoal. All ranks start again."""


@dataclass(kw_only=True)
class Attempt:
    """One start of all ranks. Times are on the registry's clock.

    Attributes:
        number: The restarts before it.
        arguments: What is added to the script's command.
        placeholders: What replaces each of them in that command.
        order_accumulation: That of the run's first size, if this attempt has another, and otherwise 0.
        is_trial: The script has yet to write a checkpoint at this size, after training at another.
        awaited_size: That of a resize which waits for the script's checkpoint.
        is_open: Whether workers may start. It is False before all are registered, and once it ends.
        end_signal: What its ranks get when it ends.
        size: The ``WORLD_SIZE`` that its workers were given.
        master: The address and port of rank 0's store.
        ranks: The workers that have been given a rank.
        idle: Those beyond ``size`` that are ready to start.
        calls_shoal: The script has called shoal after all.
        imported_adapter: The framework whose adapter the script has imported, in a run without ``--adapt``.
        errors: The tracebacks that workers have reported, the earliest first.
        steps: The most optimizer steps that a worker has reported.
        active_at: When a worker last stepped or printed.
        step_times: The number and Unix time of rank 0's steps. Old ones are thinned.
        has_compiled_steps: Rank 0 steps inside ``torch.compile``, where nothing is counted.
        handles_sigterm, schedule_counts_workers: See :mod:`shoal.launcher.worker.script_traits`.
        adaptable_framework: The value of ``--adapt`` that would suit the script, if any would.
        trainers: Each rank's last report of its adapted trainer. The dict is replaced, never changed.
    """

    number: int = 0
    arguments: tuple[str, ...] = ()
    placeholders: dict[str, str] = field(default_factory=dict[str, str])
    order_accumulation: int = 0
    is_trial: bool = False
    awaited_size: int | None = None
    is_open: bool = True
    end_signal: int = signal.SIGTERM
    size: int = 0
    master: tuple[str, int] | None = None
    ranks: frozenset[str] = frozenset()
    idle: frozenset[str] = frozenset()
    calls_shoal: bool = False
    imported_adapter: str = ""
    errors: dict[str, str] = field(default_factory=dict[str, str])
    steps: int = 0
    active_at: float = math.inf
    step_times: list[tuple[int, float]] = field(default_factory=list[tuple[int, float]])
    has_compiled_steps: bool = False
    handles_sigterm: bool = False
    schedule_counts_workers: bool = False
    adaptable_framework: str = ""
    trainers: dict[str, TrainerProgress] = field(default_factory=dict[str, TrainerProgress])

    @property
    def trainer(self) -> TrainerProgress:
        """The highest value that any rank has reported for each field."""
        rows = [vars(progress) for progress in (TrainerProgress(), *self.trainers.values())]
        return TrainerProgress(**{name: max(row[name] for row in rows) for name in rows[0]})

    @property
    def has_stepped(self) -> bool:
        return self.steps > 0 or self.has_compiled_steps

    @property
    def has_saved_steps(self) -> bool:
        """Whether an adapted trainer has saved a later step than the one that it resumed."""
        progress = self.trainer
        return progress.saved_step > max(0, progress.resumed_step)

    def has_no_rank(self, name: str) -> bool:
        """Return whether all ranks belong to other workers."""
        return len(self.ranks) >= self.size > 0 and name not in self.ranks

    def add_step_times(self, last_step: int, times: list[float]) -> None:
        """Record the times of the steps up to ``last_step``. A report may repeat."""
        known = self.step_times[-1][0] if self.step_times else 0
        steps = enumerate(times, start=last_step - len(times) + 1)
        if len(self.step_times) > MAX_STEP_TIMES:
            half = MAX_STEP_TIMES // 2
            self.step_times = self.step_times[:half:2] + self.step_times[half:]
        self.step_times.extend(step for step in steps if step[0] > known)


class ModeService:
    """The mode and the current attempt. Thread-safe. The methods ``on_NAME`` are routes.

    Attributes:
        run_variables: The variables that are the same for the whole run.
        restarts_trainer: See ``LaunchConfig``.
        has_node_per_worker: Each worker sees only its own device, as under Ray.
        absent_machines: How many more have to join before any script starts.
        refusal: Why the size cannot change now, if it cannot.
        claimed_pattern: ``--resume-from``, if the ranks have to claim its matches.
        claim: Stores such claims.
        request_size: Answers ``shoal resize`` in restart mode.
    """

    def __init__(self, registry: WorkerRegistry, setup: SetupExchange) -> None:
        self._registry = registry
        self.setup = setup
        self._changed = threading.Condition()
        self.mode = Mode.UNDECIDED
        self.attempt = Attempt()
        self.run_variables: dict[str, str] = {}
        self.restarts_trainer = False
        self.has_node_per_worker = False
        self.absent_machines = 0
        self.refusal = ""
        self.claimed_pattern: str | None = None
        self.claim: Callable[[list[str]], None] = lambda _names: None
        self.request_size: Callable[[int, bool], Reply] | None = None
        self._report_numbers: dict[str, int] = {}

    def begin(self, mode: Mode, attempt: Attempt) -> None:
        """Let the waiting workers start as ``attempt``, if it is open."""
        with self._changed:
            self.mode = mode
            self.attempt = attempt
            self._report_numbers.clear()
            self._changed.notify_all()

    def stop_awaiting(self, machines: int) -> None:
        """Wait for this many machines fewer."""
        with self._changed:
            self.absent_machines = max(0, self.absent_machines - machines)
            self._changed.notify_all()

    def forward_signal(self, signum: int) -> None:
        """In restart mode, end all ranks with a launcher's signal, since they may have to save together."""
        if self.mode is Mode.RESTART and self.attempt.end_signal == signal.SIGTERM:
            self.attempt.end_signal = signum

    @property
    def trainer_field(self) -> dict[str, object]:
        """What distinguishes such a run's events from those of a script that resumes by itself."""
        return {"restarts_trainer": True} if self.restarts_trainer else {}

    @property
    def has_recorded_results(self) -> bool:
        """Whether a later worker would get the results of collectives from before training."""
        return self.setup.has_results

    def list_ranks(self) -> list[WorkerRecord]:
        """Return the workers that have a rank, in order."""
        return list(filter(None, map(self._registry.get, self.setup.list_holders())))

    def find_rank_zero(self) -> WorkerRecord | None:
        """Return the worker that was last given rank 0, which may have exited."""
        return next(map(self._registry.get, self.setup.list_holders()), None)

    def on_variables(self, name: str, address: str, port: int) -> Reply:
        """Return a worker's variables, or nothing if it has to ask again.

        Args:
            address, port: Where this worker can host torch's store, if it becomes rank 0.
        """
        member = self._find(name)
        with self._changed:
            return self._changed.wait_for(lambda: self._start(member, address, port), WATCH_SECONDS)

    def _start(self, member: WorkerRecord, address: str, port: int) -> Reply:
        attempt = self.attempt
        # The request of a worker of the last attempt may still be waiting here.
        is_open = attempt.is_open and not attempt.imported_adapter
        if self.absent_machines or not (is_open and member.alive):
            return {}
        if self.mode is Mode.ELASTIC_WITHOUT_VARIABLES:
            return {"mode": self.mode, "variables": {}, "arguments": [], "placeholders": {}}
        planned = attempt.size if self.mode is Mode.RESTART else 0
        rank, attempt.size = self.setup.place(member.name, planned)
        if self.mode is not Mode.ELASTIC:
            attempt.ranks |= set(filter(None, self.setup.list_holders()))
        if self.mode is Mode.RESTART and not self._admits(member.name):
            return {}
        if attempt.master is None and (rank == 0 or self.mode is Mode.ELASTIC):
            attempt.master = address, port
            self._changed.notify_all()
        if attempt.master is None:
            return {}
        variables = self._list_variables(member, rank, *attempt.master)
        command = {"arguments": attempt.arguments, "placeholders": attempt.placeholders}
        claims = {"claimed_pattern": self.claimed_pattern} if self.claimed_pattern else {}
        first = attempt.order_accumulation
        order = {"order_accumulation": first} if first else {}
        return {"mode": self.mode, "variables": variables, **command, **claims, **order}

    def _list_variables(
        self, member: WorkerRecord, rank: int, address: str, port: int
    ) -> dict[str, str]:
        size = max(self.attempt.size, rank + 1)  # An additional worker never has rank 0.
        nodes = [self._name_node(holder) for holder in self.list_ranks()]
        own = self._name_node(member)
        distinct = list(dict.fromkeys([*nodes, own]))
        local_size = max(1, nodes.count(own))
        # As under torchrun, the machines that have yet to join are taken to be like this one.
        absent_nodes = math.ceil((size - len(nodes)) / local_size)
        values = {
            "RANK": rank,
            "WORLD_SIZE": size,
            "ROLE_RANK": rank,
            "ROLE_WORLD_SIZE": size,
            "ROLE_NAME": "default",
            "GROUP_RANK": distinct.index(own),
            "GROUP_WORLD_SIZE": len(distinct) + absent_nodes,
            "MASTER_ADDR": address,
            "MASTER_PORT": port,
            "TORCHELASTIC_RESTART_COUNT": self.attempt.number,
            "TORCHELASTIC_USE_AGENT_STORE": False,
        }
        if self.mode is not Mode.ELASTIC:
            values["LOCAL_WORLD_SIZE"] = local_size
        if self.restarts_trainer:
            values[FIRST_SIZE_VARIABLE] = self.setup.start.fix_first_size(member.name, size)
        return self.run_variables | {name: str(value) for name, value in values.items()}

    def _name_node(self, member: WorkerRecord) -> str:
        return member.name if self.has_node_per_worker else member.host

    def _admits(self, name: str) -> bool:
        """Return whether a worker has a rank in this attempt. One that has none is idle."""
        if name in self.setup.list_holders():
            return True
        self.attempt.idle |= {name}
        self._find(name).row = {"phase": "idle"}
        self._registry.wake()
        return False

    def on_process_group(self, name: str) -> Reply:
        """Record that a worker creates torch's process group, and return whether it may."""
        self._find(name)
        with self._changed:
            self._decide(Mode.RESTART)
            # Its steps may not be countable, so its files are worth keeping from now on.
            if self.mode is Mode.RESTART and not self.restarts_trainer:
                self._registry.state.ever_committed = True
            may_create = self.mode is not Mode.RESTART or self._admits(name)
            return {"may_continue": may_create and self.attempt.is_open}

    def on_calls_shoal(self, name: str) -> Reply:
        """Record that a worker calls shoal, and return whether it may. Otherwise it will be replaced."""
        self._find(name)
        with self._changed:
            self._decide(Mode.ELASTIC)
            self.attempt.calls_shoal = True
            self._registry.wake()
            return {"may_continue": self.mode is not Mode.RESTART}

    def on_imports_adapter(self, name: str, framework: str) -> Reply:
        """Record that a script without ``--adapt`` imports an adapter. All its workers will be replaced."""
        self._find(name)
        if framework not in FRAMEWORKS:
            raise HttpError(400, f"{framework!r} is no framework that shoal adapts.")
        with self._changed:
            if self.mode not in (Mode.UNDECIDED, Mode.RESTART):
                return {"may_continue": True}  # It is a port, and the adapter refuses to be used.
            self.attempt.imported_adapter = framework
            self._registry.wake()
            return {"may_continue": False}

    def _decide(self, mode: Mode) -> None:
        if self.mode is Mode.UNDECIDED:
            self.mode = mode
            self._changed.notify_all()
            self._registry.wake()

    def on_script_progress(
        self,
        name: str,
        steps: int,
        writes: int,
        times: list[float] = _NO_TIMES,
        has_compiled_steps: bool = False,
        handles_sigterm: bool = False,
        schedule_counts_workers: bool = False,
        adaptable_framework: str = "",
    ) -> None:
        """Record how many optimizer steps and writes to its output a worker in restart mode has made.

        Rank 0 sends the other fields. ``times`` are those of the latest steps, and are also in the last
        report of any rank.
        """
        member = self._find(name)
        with self._changed:
            attempt = self.attempt
            row: dict[str, object] = {"attempt": attempt.number, "size": attempt.size}
            row |= {"step": steps, "writes": writes}
            if steps:
                row["phase"] = "training"
                self._registry.state.ever_committed = True
            if steps != member.row.get("step", 0):
                member.advanced_at = self._registry.clock()
            if row != member.row:
                attempt.active_at = self._registry.clock()
            attempt.handles_sigterm |= handles_sigterm
            attempt.schedule_counts_workers |= schedule_counts_workers
            attempt.adaptable_framework = adaptable_framework or attempt.adaptable_framework
            attempt.has_compiled_steps |= has_compiled_steps
            attempt.steps = max(attempt.steps, steps)
            attempt.add_step_times(steps, times)
            member.row = row

    def on_trainer_progress(self, name: str, number: int, writes: int, progress: Reply) -> Reply:
        """Record a rank's ``TrainerProgress``, and say whether a scripted event waits for a step.

        Two of its threads report, so a lower ``number`` is outdated.
        """
        reply = {"is_awaited": self._registry.timing.report_triggers != (None, None)}
        member = self._find(name)
        report = TrainerProgress(**progress)
        with self._changed:
            if number < self._report_numbers.get(name, 0):
                return reply
            self._report_numbers[name] = number
            attempt = self.attempt
            previous = attempt.trainers.get(name, TrainerProgress())
            attempt.trainers = attempt.trainers | {name: report}
            row: dict[str, object] = {"attempt": attempt.number, "size": attempt.size}
            row["writes"] = writes
            if report.is_growing:
                row["wanted_workers"] = attempt.size if report.size_reason else report.batches
            if report.resumed_step >= 0:
                row |= {"step": report.step, "total_steps": report.total_steps}
                row["samples"] = report.step * report.batches * report.local_batch  # for --script
                row["phase"] = "checkpoint" if report.is_saving else "training"
                attempt.steps = max(attempt.steps, report.step - report.resumed_step)
            self._registry.state.ever_committed |= report.step > 0
            if row != member.row:
                attempt.active_at = self._registry.clock()
            member.row = row
            if report.step != previous.step:
                member.advanced_at = self._registry.clock()
                self._registry.wake()
        return reply

    def on_claim_checkpoints(self, names: list[str]) -> None:
        """Record what a rank is about to write. See :mod:`shoal.launcher.checkpoint_ownership`."""
        self.claim(names)

    def on_script_error(self, name: str, traceback: Text) -> None:
        """Record a worker's exception. The first is the cause, since its peers fail when it exits."""
        self._find(name)
        with self._changed:
            self.attempt.errors.setdefault(name, traceback)

    def _find(self, name: str) -> WorkerRecord:
        member = self._registry.get(name)
        if member is None or not member.alive:
            raise HttpError(409, f"No worker named {name!r} is alive in this run.")
        return member
