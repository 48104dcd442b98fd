"""``shoal run --join``: run workers for a supervisor on another machine."""

from __future__ import annotations

import contextlib
import math
import platform
import secrets
import shlex
import signal
import time
from collections.abc import Callable
from dataclasses import replace
from http import HTTPStatus
from itertools import islice
from pathlib import Path
from typing import Any

from shoal._support.history import GENERATION_KEY, read_generation
from shoal._support.journal import Journal, decode
from shoal._support.masking import mask_secrets
from shoal._support.processes import SCHEDULER_SIGNALS
from shoal._support.progress import ProgressClock
from shoal._support.thinning import count_merged
from shoal.distributed.control.client import (
    TIMEOUT_SECONDS,
    ControlClient,
    RequestRejected,
    versions,
)
from shoal.distributed.control.failover import SUPERVISOR_LOST_SIGNAL
from shoal.distributed.control.http import listen
from shoal.errors import ResumableStop, UsageError
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig
from shoal.launcher.drain import DrainDeadline, count_pending_bytes
from shoal.launcher.machine import Machine
from shoal.launcher.membership import grouping
from shoal.launcher.membership.devices import DeviceHealth
from shoal.launcher.membership.exit_decision import (
    Action,
    ExitHistory,
    RunFacts,
    Scope,
    WorkerExit,
    decide_exit,
    repeats_error,
)
from shoal.launcher.membership.mode import Mode
from shoal.launcher.membership.records import get_number
from shoal.launcher.membership.restart_policy import (
    FAILURE,
    INTERRUPTED,
    RESUMABLE,
    SUCCESS,
    USER_ERROR,
    is_planned_restart,
)
from shoal.launcher.membership.watchdog import Heartbeat
from shoal.launcher.notices import ScriptChangeWatcher
from shoal.launcher.outputs.display import count_workers
from shoal.launcher.size_placeholders import list_placeholders
from shoal.launcher.storage.lease import RUNNING_FRACTION
from shoal.launcher.supervisor.exit_handler import advise_on, read_output
from shoal.launcher.worker.out_of_memory import MemoryFailures
from shoal.launcher.worker.worker_main import DIVERGED
from shoal.launcher.worker_group import Endpoint

ROWS_PER_POST = 500  # about 300 kB
POLL_TIMEOUT_SECONDS = 2.0
# Without a shared directory a partition looks like a lost supervisor, so wait for this many leases.
UNSHARED_LEASES = 6
RETRY_SECONDS = 0.5
_TRAINING_OPTIONS = (
    "global_batch",
    "local_batch",
    "batch_growth",
    "batch_policy",
    "scaling",
    "lr_factor",
    "seed",
    "max_steps",
    "schedule",
    "groups",
    "adapt",
    "sync",
)


class JoinRefused(UsageError):
    """This machine's version or options do not fit the run, so a later attempt would fail too."""


class _Unreachable(UsageError):
    """The supervisor did not answer a request for workers."""


class MetricsForwarder:
    """Sends new rows of ``metrics/NAME.jsonl`` to the supervisor, once each and in order.

    If this machine dies, its last rows are lost, but other participants also record those steps.
    """

    def __init__(self, client: ControlClient, run_dir: Path) -> None:
        self._client = client
        self._metrics = run_dir / "metrics"
        self._sent: dict[str, tuple[int, int, int]] = {}  # the file's generation, bytes and rows

    def forward(self, name: str) -> None:
        """Send a worker's new rows. After ``OSError`` or ``RequestRejected``, the next call retries."""
        generation, offset, count = self._sent.get(name, (0, 0, 0))
        with (
            contextlib.suppress(FileNotFoundError),
            (self._metrics / f"{name}.jsonl").open("rb") as file,
        ):
            if (current := read_generation(file)) != generation:
                generation, offset, count = current, 0, 0
            file.seek(offset)
            while lines := [line for line in islice(file, ROWS_PER_POST) if line.endswith(b"\n")]:
                rows = [decode(line.decode()) for line in lines]
                rows[0].pop(GENERATION_KEY, None)
                body = {"name": name, "first": count, "rows": rows}
                expected = self._client.call("metrics", body, wait_seconds=TIMEOUT_SECONDS)["next"]
                if expected < count:
                    return  # A new supervisor is still fetching the earlier rows.
                # It may have more than these, from the run's bucket.
                file.seek(offset)
                for line in file:
                    if not line.endswith(b"\n"):
                        break
                    end = count + count_merged(decode(line.decode()))
                    if end > expected:
                        break
                    offset, count = offset + len(line), end
                self._sent[name] = generation, offset, count
                file.seek(offset)


class SupervisorLink:
    """An agent's connection to its current supervisor, and what that has told it. Times are monotonic.

    Attributes:
        launch: The lease of the connected supervisor, or "".
        orders: Its last reply to a poll.
        table, setup, mode: The copies of its table of workers, its set-up exchange and the run's mode.
            They outlast it.
        demand: The fleet's wanted size, which outlasts it too.
        valid_until: The end of its lease, once the primary runs the final code.
        reset_at: When it closed or refused a connection, if it has not answered since.
        awaits_result: A worker has run the script's current fleet to its end.
    """

    def __init__(self) -> None:
        self.agent_id = secrets.token_hex(8)
        self.token = ""
        self.launch = ""
        self.connection = contextlib.ExitStack()
        self.client = ControlClient("localhost:0", "")
        self.forwarder: MetricsForwarder | None = None
        self.orders: dict[str, Any] = {}
        self.table: dict[str, Any] = {"version": -1, "workers": []}
        self.setup: dict[str, Any] = {}
        self.copied_payloads: dict[str, int] = {}  # by launch
        self.demand: dict[str, Any] = {}
        self.mode = Mode.UNDECIDED
        self.valid_until = math.inf
        self.reset_at = math.inf
        self.awaits_result = False
        self.polled_at = self.answered_at = self.warned_at = -math.inf

    @property
    def silent_seconds(self) -> float:
        return time.monotonic() - self.answered_at

    @property
    def is_leaving(self) -> bool:
        """Whether the supervisor has announced that it hands the run over."""
        return self.orders.get("hand_over", False)

    @property
    def restarts_trainer(self) -> bool:
        """Whether the run restarts an adapted trainer, whose ranks save when they lose a peer."""
        return "trainer" in self.orders

    @property
    def poll_seconds(self) -> float:
        """How long a reply may take, which grows with the fleet."""
        return max(POLL_TIMEOUT_SECONDS, 10 * self.orders["seconds"])

    def store_orders(self, orders: dict[str, Any]) -> None:
        self.awaits_result &= orders["fleet"] == self.orders.get("fleet", orders["fleet"])
        self.orders = orders
        self.demand = orders["demand"]
        self.mode = Mode(orders["mode"])
        self.valid_until = self.polled_at + orders.get("valid_seconds", math.inf)
        self.answered_at = time.monotonic()
        self.reset_at = math.inf
        self.table = orders.pop("table", None) or self.table
        if setup := orders.pop("setup", None):
            if setup["generation"] == self.setup.get("generation"):
                setup["results"] = self.setup["results"] | setup["results"]
            self.setup = setup

    def note_reset(self) -> None:
        self.reset_at = min(self.reset_at, time.monotonic())

    def forward_metrics(self, name: str) -> None:
        if self.forwarder is not None:
            with contextlib.suppress(OSError, RequestRejected):
                self.forwarder.forward(name)


class _WorkerExits:
    """The exits of an agent's workers, which are replaced, and how the agent itself will end."""

    def __init__(self, config: LaunchConfig, devices: DeviceHealth) -> None:
        self.started_at: dict[str, float] = {}
        self.codes: dict[str, int] = {}
        self.unreported: dict[str, int] = {}
        self.cancelled: set[str] = set()  # terminated before they connected
        self.hung: set[str] = set()  # killed on the supervisor's order
        self.restarting: set[str] = set()  # replaced together, once all have exited
        self.completed: list[int] = []  # the attempt of each rank that has run the script's end
        self.postponed = 0  # replacements that wait for the end of an outage or a backoff
        self.own_code = RESUMABLE
        self.message = ""
        self._config = config
        self._devices = devices
        self._history = ExitHistory()
        self._fleet = 0
        self._positions: dict[str, tuple[float, float]] = {}  # samples and global batch

    def record(self, name: str, code: int) -> None:
        self.codes[name] = self.unreported[name] = code

    def note_fleet(self, number: int) -> None:
        if number > self._fleet:  # The counts of commits and samples start again.
            self._fleet = number
            self._history = ExitHistory()

    def note_position(self, name: str, rows: list[dict[str, Any]]) -> None:
        """Note how far the run was when a worker raised, from the last report of each worker."""
        samples = max((get_number(row, "samples", 0) for row in rows), default=0)
        global_batch = max((get_number(row, "global_batch", 1) for row in rows), default=1)
        self._positions[name] = samples, global_batch

    def describe(self, name: str, code: int) -> WorkerExit:
        has_hung = name in self.hung and code < 0
        reason = "hang" if has_hung else None
        if name in self.cancelled or name in self.restarting:
            reason = "stopped"
        samples, global_batch = self._positions.get(name, (None, 1))
        log = rundir.log_file(self._config.run_dir, name)
        return WorkerExit(
            name=name,
            code=code,
            now=time.monotonic(),
            started_at=self.started_at.get(name, -math.inf),
            imposed_reason=reason,
            samples=samples,
            global_batch=global_batch,
            output=read_output(log, code, has_hung=has_hung),
        )

    def find_repeated_error(self, worker: WorkerExit) -> str:
        return worker.output.traceback if repeats_error(worker, self._history) else ""

    def handle(
        self, name: str, code: int, reply: dict[str, Any], *, replica_size: int, is_stopping: bool
    ) -> Action:
        """Carry out the decision about a reported exit.

        Args:
            reply: The supervisor's reply to the report. Empty if it does not know the worker.
        """
        self.note_fleet(reply.get("fleet", self._fleet))
        worker = replace(self.describe(name, code), reached=reply.get("reached", ()))
        self._positions.pop(name, None)
        run = RunFacts(
            scope=Scope.JOINED,
            max_restarts=self._config.max_restarts,
            replica_size=replica_size,
            commits=reply.get("fleet_commits", -1),
            is_stopping=is_stopping,
            others_train=reply.get("retry", False),
            enough_train=reply.get("can_continue", False),
            group_trains=reply.get("rejoin", False),
        )
        decision = decide_exit(worker, run, self._history, self._devices.find_history(name))
        self._history = decision.history
        self._devices.store_history(name, decision.device)
        response = decision.response
        if response.action in (Action.RESTART, Action.REPLACE):
            self.postponed += 1
        elif response.action is Action.FAIL_AT_END:
            self.own_code = response.exit_code
            self.message = response.message
        elif code == SUCCESS and (self._devices.set_aside or self.own_code == USER_ERROR):
            self.forget_failure()
        return response.action

    def forget_failure(self) -> None:
        """Let the run's result be the agent's, although a device has failed or a joiner was refused."""
        if self.own_code in (FAILURE, USER_ERROR):
            self.own_code = RESUMABLE
            self.message = ""


class NodeAgent:
    """Keeps ``config.start`` workers running for a supervisor on another machine, and for its successors.

    It replaces a device's workers up to ``max_restarts`` times without progress. Workers advertise
    ``advertise``, ``bind``, or the address from which this machine reaches the supervisor, in that
    order of preference.

    Logs stay on this machine. If the first machine has no workers, checkpoints are written here too
    and must be copied back before a resume, unless the run directory is shared.

    Attributes:
        config: After :meth:`join`, the run's settings, with which this machine can also supervise it.
        is_standby: This machine can read the lease, and so take over.
        needs_workers: It has yet to join that supervisor.
        has_given_up: The workers were told to write a checkpoint and exit, for lack of a supervisor.
        is_stopping: This machine leaves the run, or the whole run stops.
        is_supervisor_gone: Ends a call to a supervisor that is known to be gone.
    """

    def __init__(self, config: LaunchConfig, machine: Machine) -> None:
        self.config = config
        self.link = SupervisorLink()
        self._memory = MemoryFailures()
        self.is_standby = False
        self.needs_workers = True
        self.has_given_up = False
        self.is_stopping = False
        self.is_supervisor_gone: Callable[[], bool] = lambda: False
        self.processes = machine.workers.processes
        self._machine = machine
        self._own = config  # this machine's options, some of which the run's settings replace
        self._script = ScriptChangeWatcher(config.train_script)
        self._devices = machine.workers.devices
        self._exits = _WorkerExits(config, self._devices)
        self._is_leaving = False
        self._leave_signal: int = signal.SIGTERM
        self._held = 0  # workers that a growing batch does not need yet
        self._drain = DrainDeadline()
        self._pending_bytes = ProgressClock(0)

    @property
    def summary(self) -> dict[str, object]:
        """The exit codes of the agent and its workers, after :meth:`finish`."""
        joined = self.link.client.address
        return {"joined": joined, "workers": self._exits.codes, "exit_code": self._exits.own_code}

    @property
    def is_answered(self) -> bool:
        """Whether this agent has joined a supervisor, which has answered its last poll."""
        return not self.needs_workers and self.link.answered_at >= self.link.polled_at

    @property
    def is_supervisor_healthy(self) -> bool:
        """Whether the supervisor answers, and has not announced its end."""
        is_timely = self.link.silent_seconds < 3 * self.link.orders.get("seconds", 0)
        is_timely &= self.link.reset_at == math.inf
        return not self.needs_workers and is_timely and not self.link.is_leaving

    @property
    def supervisor_reset_at(self) -> float:
        """The link's ``reset_at``, or infinity if a takeover must wait for the lease's end.

        Only survivors gain from an early one. A script's final code, and any script in restart mode, writes
        files without looking at the lease.
        """
        is_fenced = self.link.mode is not Mode.RESTART and self.link.valid_until == math.inf
        return self.link.reset_at if is_fenced and self.processes and self.survivors else math.inf

    @property
    def is_orphaned(self) -> bool:
        """Whether the workers may have been dropped from the run before they ended."""
        return self.has_given_up or (bool(self._exits.unreported) and not self._is_leaving)

    @property
    def supervisor_state(self) -> dict[str, Any]:
        """The supervisor's tables, without the workers that have exited here."""
        workers = [w for w in self.link.table["workers"] if w["name"] not in self._exits.codes]
        table = self.link.table | {"workers": workers}
        return {"table": table, "setup": self.link.setup, "mode": self.link.mode}

    @property
    def survivors(self) -> list[str]:
        """The trained workers that outlive the supervisor, starting with the next primary."""
        workers = self.supervisor_state["table"]["workers"]
        workers = [w for w in workers if w["host"] and w["is_active"] and w["commits"] > 0]
        return [
            w["name"] for w in sorted(workers, key=lambda w: (w["start_rank"] != 0, w["index"]))
        ]

    def find_deadline(self) -> float:
        """Return until when the workers may run, on the monotonic clock."""
        running_until = time.monotonic() + RUNNING_FRACTION * self.config.lease_seconds
        return min(running_until, self.link.valid_until) if self.is_standby else math.inf

    def await_supervisor(self, given: str, token: str) -> None:
        """Connect to ``--join``, waiting up to ``gather_seconds``, since machines start in any order."""
        seconds = self.config.gather_seconds
        deadline = time.monotonic() + seconds
        is_announced = False
        while True:
            control = rundir.read_control(self.config.run_dir)
            has_moved = control.get("takeover") and control.get("token") == token
            address = f"{control['host']}:{control['port']}" if has_moved else given
            try:
                return self.connect(address, token)
            except OSError as error:
                if time.monotonic() + RETRY_SECONDS > deadline:
                    raise UsageError(
                        f"Cannot reach a supervisor at --join {address} ({error}). Use the address "
                        "in the run's control.json, and check the run's --bind and --advertise."
                    ) from None
                if not is_announced:
                    self._machine.print(f"Waiting up to {seconds:g} s for {address} ({error}).")
                    is_announced = True
            self._machine.signals.wait(RETRY_SECONDS)
            self.tick()

    def connect(self, address: str, token: str, launch: str = "") -> None:
        """Turn to a supervisor, which must hold the lease ``launch`` if that is given.

        Workers that it has not adopted are killed. :meth:`join` must follow.

        Raises:
            OSError: It does not answer.
            JoinRefused: It has another token, or other TLS settings.
        """
        with contextlib.ExitStack() as stack:
            client = ControlClient(address, token, POLL_TIMEOUT_SECONDS)
            stack.callback(client.close)
            self.link.polled_at = time.monotonic()
            try:
                orders = client.call("orders", self._describe(is_new=True))
            except RequestRejected as error:
                raise JoinRefused(
                    f"The supervisor at {address} refused this machine: {error}"
                ) from None
            if launch not in ("", orders["launch"]):
                raise ConnectionError("another launch answers at its address")
            self.disconnect()
            self.link.connection = stack.pop_all()
        self.link.client = client
        self.link.token = token
        self.link.launch = orders["launch"]
        self.link.connection.callback(Heartbeat(address, token, self.processes).close)
        self.discard_workers(None if self.has_given_up else orders["kill"])
        self.link.store_orders(orders)

    def join(self, lease: Path | None, *, is_shared: bool) -> None:
        """Move the running workers to the connected supervisor, and start the missing ones.

        Args:
            lease: Its lease, if that is a path.
            is_shared: Whether this machine sees the run's storage.

        Raises:
            UsageError: The supervisor admits no worker now, or the local directory is unusable.
        """
        config = self.config
        endpoint = Endpoint(self.link.client.address, self.link.token, lease if is_shared else None)
        self.link.forwarder = (
            None if endpoint.lease else MetricsForwarder(self.link.client, config.run_dir)
        )
        self._machine.workers.set_endpoint(config, endpoint, may_change=True)
        while self._exits.unreported:
            self._report_exit(*self._exits.unreported.popitem())
        self._exits.restarting.clear()
        self._exits.completed.clear()
        self._exits.postponed = 0
        self._held = 0
        self._devices.end_backoffs()
        usable = config.start - len(self._devices.set_aside)
        self.has_given_up = False
        if self.processes or self.is_stopping:
            self.needs_workers = False
            self._request_leave(list(self.processes) if self._is_leaving else [])
            for _ in range(0 if self.is_stopping else usable - len(self.processes)):
                self._replace_worker()
            return
        if usable <= 0 and self._devices.set_aside:
            raise JoinRefused(
                "All devices of this machine are set aside. Repair them, and start it again."
            )
        if not is_shared:
            rundir.check_joined(config.run_dir, restarts_trainer=self.link.restarts_trainer)
        rundir.check_writable(config.run_dir)
        # The default, loopback, is unreachable from other machines.
        own_address = config.explicit_address or self.link.client.own_address
        try:
            listen(own_address).close()
        except UsageError as error:
            raise JoinRefused(str(error)) from None
        reply = self._register(usable)  # Nothing is written before it accepts this machine.
        self.config = replace(
            config.with_shared_fields(reply["shared"]),
            **reply["settings"],
            bind=own_address,
            advertise=own_address,
            resume=reply["resume"],
            joins_training=reply.get("has_trained", False),
            takeover=True,
            events=(),
        )
        self._warn_about_ignored_options()
        self.is_standby = is_shared
        self.needs_workers = self.link.awaits_result = False
        self._drain = DrainDeadline()
        self._machine.workers.set_endpoint(self.config, endpoint, may_change=True)
        self._start(reply)

    def _warn_about_ignored_options(self) -> None:
        """A scheduler gives all machines the same options, so only a difference is reported."""
        own = self._own.overrides.to_dict() | {"groups": self._own.groups}
        run = self.config.overrides.to_dict() | {"groups": self.config.groups}
        own["local_batch"] = self._own.local_batch
        run["local_batch"] = self.config.local_batch
        for name in _TRAINING_OPTIONS:
            if own.get(name) not in (None, run.get(name)):
                self._machine.print(
                    f"Warning: --{name.replace('_', '-')} is ignored, because it differs from the "
                    "running fleet's. This machine's workers use the fleet's setting."
                )

    def discard_workers(self, names: list[str] | None = None) -> None:
        """Kill workers that no supervisor counts on, by default all. The next :meth:`join` replaces them."""
        self.needs_workers = True
        for name in list(self.processes) if names is None else names:
            self._machine.workers.discard([name])
            self._exits.record(name, -signal.SIGKILL)

    def disconnect(self) -> None:
        self.link.connection.close()
        self.link.launch = ""
        self.needs_workers = True
        self.link.orders = {}

    close = disconnect

    def tick(self) -> bool:
        """Look after the workers once, and return whether this machine's part in the run has ended."""
        self._handle_signals()
        if not self.needs_workers:
            self._poll_supervisor()
        if change := self.processes and self._script.poll(time.monotonic()):
            self._machine.print(str(change["text"]))
        self._machine.console.follow({name: name for name in self.processes})
        self._reap()
        count = self._exits.postponed - self._devices.count_waiting(time.monotonic())
        if count > 0 and self.is_answered and not self.is_stopping:
            self._exits.postponed -= count
            self._replace_worker(count)
        if self._held and self.is_answered and not self.is_stopping:
            self._start_held()
        if self.processes:
            return False
        if self.is_stopping and not self.config.takeover:
            raise ResumableStop("Stopped while waiting for a supervisor.")
        if self.is_stopping or (self.has_given_up and not self.is_standby):
            return True
        self.needs_workers |= self.has_given_up
        has_postponed = self._exits.postponed > 0 and not self.link.awaits_result
        if self.needs_workers or self._exits.unreported or self._exits.restarting or has_postponed:
            return False
        is_known = not self.is_standby and self.link.orders["exit_code"] is not None
        is_waiting = self.link.awaits_result or self._held > 0
        return is_known or self._exits.own_code != RESUMABLE or not is_waiting

    def _start_held(self) -> None:
        if count := min(self._held, self.link.orders.pop("room", 0)):
            self._held -= count
            self._replace_worker(count)

    def give_up(self) -> None:
        """Tell the workers to write a checkpoint and exit."""
        if self.has_given_up:
            return
        self.has_given_up = True
        self._machine.print(
            f"Lost the supervisor at {self.link.client.address}. The workers checkpoint and exit."
        )
        seconds = max(self._own.drain_seconds, self.config.drain_seconds)
        self._drain.begin(time.monotonic(), seconds)
        for process in self.processes.values():
            process.send(SUPERVISOR_LOST_SIGNAL)

    def finish(self, result: int | None = None, *, has_unsent_files: bool = False) -> int:
        """Say how this machine's part has ended, and return its exit code: 0 only for a finished run.

        Args:
            result: The run's exit code, if its lease has it.
            has_unsent_files: This machine's last files could not be stored.
        """
        if self.is_answered:
            for name, code in self._exits.unreported.items():
                self._report_exit(name, code)
        if result is None and not self.is_standby:
            result = self.link.orders.get("exit_code")
            # The supervisor exits on this, perhaps before it replies.
            with contextlib.suppress(OSError, RequestRejected):
                self._call("confirm_result", {"agent": self.link.agent_id}, 0.0)
        if self._exits.own_code == RESUMABLE and result is not None and not has_unsent_files:
            self._exits.own_code = result
        if self.has_given_up and not self.is_standby:
            self._exits.message = self._prepare_resume()
        if message := self._exits.message:
            self._machine.console.print_cause(message)
        elif result is None:
            self._machine.print("This machine's workers have left the run, which is not finished.")
        else:
            self._machine.print(
                f"The run has ended with exit code {result}. Its supervisor has the results."
            )
        if advice := advise_on(message):
            self._machine.print(advice)
        return self._exits.own_code

    def _prepare_resume(self) -> str:
        """Make this machine's own directory resumable, and say how to resume."""
        config = self.config
        written = [path.name for path in (config.run_dir / "checkpoints").glob("**/step-*")]
        if not written:
            return "This machine has no checkpoint. Use --resume on a machine that has one."
        with contextlib.suppress(OSError), Journal(config.run_dir / "events.jsonl") as events:
            for name in self._exits.codes:
                row = {"kind": "worker_joined", "time": time.time(), "worker": name}
                events.append(row | config.shared_fields)
            if config.first_size:
                events.append(
                    {"kind": "start_size", "time": time.time(), "workers": config.first_size}
                )
        options = ["--resume", "--run-dir", str(config.run_dir), "--bind", config.bind]
        options += ["--port", self.link.client.address.rpartition(":")[2]]
        workers, groups_advice = config.start, ""
        if config.groups is not None:
            options += ["--groups", str(config.groups), "--group-by", config.group_by]
            groups_advice = "First copy the other machines' checkpoints/group-* directories to it. "
            workers += -workers % config.groups if config.group_by == grouping.SIZE else 0
        if config.allows_fsdp:
            options += ["--replica-size", str(config.replica_size)]
            workers += -workers % config.replica_size
        script = ["-m", config.module] if config.module else [str(config.train_script)]
        options += ["--workers", str(workers), *script, *mask_secrets(config.arguments)]
        return (
            f"This machine has the checkpoint {max(written)}. If the first machine is gone, resume "
            "on the machine with the newest checkpoint, and --join it from the others with an empty "
            f"--run-dir. {groups_advice}Here, run:\nshoal run {shlex.join(options)}"
        )

    def _call(self, route: str, body: dict[str, Any], seconds: float = TIMEOUT_SECONDS) -> Any:
        def check() -> None:
            if not self.needs_workers and self.is_supervisor_gone():
                raise ConnectionAbortedError("the supervisor is gone")

        return self.link.client.call(route, body, wait_seconds=seconds, while_waiting=check)

    def _register(self, workers: int) -> dict[str, Any]:
        body = {"workers": workers, "host": platform.node(), "versions": versions()}
        if placeholders := list_placeholders(self.config.arguments):
            body["placeholders"] = placeholders
        if world_size := self._own.overrides.world_size:
            body["world_size"] = world_size
        if self._own.auto_resume and not self.config.takeover:  # It has not joined before.
            body["command"] = self._own.describe_command()
        if self.config.machine_group is not None:
            body["group"] = self.config.machine_group
        address = self.link.client.address
        try:
            return self.link.client.call("join", body, wait_seconds=TIMEOUT_SECONDS)
        except RequestRejected as error:
            kind = JoinRefused if error.status == HTTPStatus.CONFLICT else UsageError
            raise kind(f"The supervisor refused --join {address}: {error}") from None
        except OSError as error:
            raise _Unreachable(
                f"Cannot reach a supervisor at --join {address} ({error})."
            ) from None

    def _start(self, registration: dict[str, Any]) -> None:
        if held := registration["held"]:
            self._held += held
            self._machine.print(f"Holding back {count_workers(held)} until the run wants more.")
        for name, group in zip(registration["names"], registration["groups"], strict=True):
            self.config = replace(self.config, machine_group=group)
            # A launch that was lost early may have issued the name too.
            self._exits.codes.pop(name, None)
            self._exits.started_at[name] = time.monotonic()
            self._machine.console.expect(name)
            try:
                self._machine.workers.start(name, group)
            except OSError as error:
                self._exits.own_code = self._exits.codes[name] = FAILURE
                self._exits.message = f"{name} could not be started: {error.strerror or error}"
                self._report_exit(name, FAILURE)
            else:
                at = "" if group is None else f" in group {group}"
                self._machine.print(
                    f"Started worker {name}{at} for the run at {self.link.client.address}."
                )

    def _handle_signals(self) -> None:
        now = time.monotonic()
        names = self._machine.notices.poll()
        stops = self._machine.signals.drain()
        self._is_leaving = self._is_leaving or bool(stops) or names == []
        if self._is_leaving and not self.is_stopping:
            self.is_stopping = True
            self._drain.begin(now, self._own.drain_seconds)
            if stops and self.link.mode in (Mode.UNDECIDED, Mode.RESTART):
                self._leave_signal = self._machine.signals.choose_forwarded(stops[0])
            self._request_leave(list(self.processes))
            self.link.polled_at = -math.inf  # The supervisor must not hand the run to this machine.
        elif signal.SIGINT in stops:
            self._drain.expire()
            self._exits.own_code = INTERRUPTED
        elif names:
            self._request_leave([name for name in names if name in self.processes])
        if self._drain.is_overdue(now, self._find_drain_progress(now)):
            for process in self.processes.values():
                process.kill()

    def _find_drain_progress(self, now: float) -> float:
        """Workers report their progress to the supervisor. Without one, only their files show it."""
        if self._own.is_drain_given or not self._drain.has_begun:
            return -math.inf
        if self.has_given_up or not self.is_answered:
            return self._pending_bytes.update(count_pending_bytes(self.config.run_dir), now)
        return self.link.answered_at - self.link.orders.get("drain_idle_seconds", math.inf)

    def _request_leave(self, names: list[str]) -> None:
        # A worker also treats SIGTERM as a leave request.
        for index, name in enumerate(names):
            try:
                self._call("leave", {"name": name, "signum": self._leave_signal}, 0.0)
            except RequestRejected:
                self._terminate(name, self._leave_signal)
            except OSError:  # one timeout per worker could use up the drain time
                for remaining in names[index:]:
                    self._terminate(remaining, self._leave_signal)
                return

    def _terminate(self, name: str, signum: int) -> None:
        if self.link.mode is Mode.RESTART:
            if name in self._exits.cancelled:
                return  # A second signal would run the script's handler again, inside its save.
            self._exits.cancelled.add(name)
        self._machine.workers.terminate(name, signum)

    def _describe(self, *, is_new: bool = False) -> dict[str, object]:
        """Build a poll. A standby says how much of the tables it has, and is sent only the rest."""
        link = self.link
        body: dict[str, object] = {
            "names": list(self.processes),
            "host": platform.node(),
            "agent": link.agent_id,
        }
        if self._held:
            body["held"] = self._held
        if self._devices.set_aside:
            body["set_aside"] = list(self._devices.set_aside.values())
        if self.is_standby:
            body["copy"] = {
                "version": -1 if is_new else link.table["version"],
                "generation": link.setup.get("generation", ""),
                "results": len(link.setup.get("results", ())),
                "payloads": link.copied_payloads.get(link.launch, 0),
                "is_leaving": self._is_leaving,
            }
        return body

    def _poll_supervisor(self) -> None:
        """Carry out the supervisor's orders and detect its loss."""
        if self.link.client.is_reset:
            self.link.note_reset()
        if time.monotonic() - self.link.polled_at < self.link.orders["seconds"]:
            return
        self.link.polled_at = time.monotonic()
        try:
            orders = self._call(
                "orders", self._describe(), self.link.poll_seconds - POLL_TIMEOUT_SECONDS
            )
        except (OSError, RequestRejected) as error:
            if isinstance(error, ConnectionError) and not isinstance(error, ConnectionAbortedError):
                self.link.note_reset()
            orders = None
        if orders is None or orders["launch"] != self.link.launch:
            return self._handle_silence()
        self.link.store_orders(orders)
        self.is_stopping |= orders["stopping"]
        if trainer := orders.get("trainer"):
            self._follow_trainer(**trainer)
        if count := self._devices.release(orders.get("release", ())):
            self._exits.postponed += count
            self._exits.forget_failure()
        hung = set(orders.get("hung", ())) - self._exits.hung
        self._exits.hung |= hung
        for name, stack in self._machine.workers.kill_hung(hung, self.config.run_dir).items():
            self._machine.console.print_stack(name, stack)
        for name in orders["kill"]:
            self._machine.workers.kill(name)
        for name in set(orders["end"]) - self._exits.cancelled:
            self._exits.cancelled.add(name)
            self._machine.workers.terminate(name, orders.get("end_signal", signal.SIGTERM))
        for name in self.processes:
            self.link.forward_metrics(name)

    def _follow_trainer(self, attempt: int, first_size: int | None, framework: str | None) -> None:
        """Keep what a takeover needs, and replace finished ranks if a peer's failure restarts the run.

        Args:
            framework: That of an adapter which the script has imported since the run's launch.
        """
        if framework and not self.config.restarts_trainer:
            self.config = self.config.with_adapter(framework)
        if first_size != self.config.first_size:
            self.config = replace(self.config, first_size=first_size)
        completed = self._exits.completed
        if completed and completed[-1] < attempt:
            self._exits.postponed += len(completed)
            completed.clear()
            self.link.awaits_result = False

    def _handle_silence(self) -> None:
        # A supervisor that renews its lease is alive behind a partition, which may heal.
        limit = self.config.patience_seconds
        if self.is_stopping:
            limit = self.link.poll_seconds + (
                0.0 if self._is_leaving else self.config.lease_seconds
            )
        elif not self.is_standby:
            limit = UNSHARED_LEASES * self.config.lease_seconds
            is_late = self.link.silent_seconds > self.config.lease_seconds
            if is_late and self.link.warned_at < self.link.answered_at:
                self.link.warned_at = time.monotonic()
                self._machine.print(
                    f"No reply from the supervisor. Waiting up to {limit:g} s in total."
                )
        if self.link.silent_seconds > limit:
            self.give_up()

    def _reap(self) -> None:
        console = self._machine.console
        for name, code in self._machine.workers.reap():
            self._exits.record(name, code)
            has_succeeded = code in (SUCCESS, RESUMABLE)
            console.finish(name, is_ending=self.is_stopping or code == SUCCESS)
            if self.link.mode is Mode.RESTART:
                continue  # The supervisor finds the cause, and counts the restarts.
            if is_planned_restart(code, self.config.replica_size):
                continue
            self._machine.workers.exclude_occupied_device(name)
            if code > 0 and not has_succeeded:
                console.print_traceback(name)
            if not has_succeeded and not (self.is_stopping and -code in SCHEDULER_SIGNALS):
                self._machine.print(f"Worker {name} exited with code {code}.")
            if code > 0 and code not in (RESUMABLE, USER_ERROR, DIVERGED) and not self.is_stopping:
                with contextlib.suppress(OSError, RequestRejected):
                    self._exits.note_position(name, self._call("status", {}, 0.0)["members"])
        if self.is_answered:
            for name, code in list(self._exits.unreported.items()):
                self.link.forward_metrics(name)
                # Each disk gets a trainer's checkpoint, so its restart need not wait for this one.
                has_left = self._is_leaving and code == RESUMABLE and not self.link.restarts_trainer
                if self.has_given_up or has_left:
                    continue  # Its checkpoint is stored first, since the supervisor then resumes from it.
                reply = self._report_exit(name, code)
                if reply is None:
                    return
                del self._exits.unreported[name]
                action = self._exits.handle(
                    name,
                    code,
                    reply,
                    replica_size=self.config.replica_size,
                    is_stopping=self.is_stopping,
                )
                if action is Action.RESTART:
                    continue
                self._announce_set_aside(name)
                is_moved = reply.get("rejoin") and code != DIVERGED
                if is_moved and not (self.is_stopping or self._devices.find_exclusion(name)):
                    self._replace_worker()
        awaits_successor = self.is_standby and self.link.is_leaving  # which starts them again
        is_due = not (self.processes or self._exits.unreported or awaits_successor)
        if self._exits.restarting and is_due:
            count = len(self._exits.restarting)
            self._exits.restarting.clear()
            if not self.is_stopping:
                self._replace_worker(count)

    def _announce_set_aside(self, name: str) -> None:
        for row in self._devices.set_aside.values():
            if row["worker"] == name:
                self._machine.print(
                    f"Device {row['device']} is set aside, so {name} is not replaced."
                )
                # If it was the last device, there is no next poll.
                with contextlib.suppress(OSError, RequestRejected):
                    self._call("orders", self._describe(), 0.0)

    def _report_exit(self, name: str, code: int) -> dict[str, Any] | None:
        """Report an exit. Return the supervisor's reply, or None if it is silent."""
        self._exits.note_fleet(self.link.orders.get("fleet", 0))
        worker = self._exits.describe(name, code)
        body = {"name": name, "code": code, "error": self._exits.find_repeated_error(worker)}
        if worker.imposed_reason is None and self._memory.explains(code, worker.output.summary):
            body["lacked_memory"] = True
        if code == USER_ERROR and self.link.mode is not Mode.RESTART:
            body["refusal"] = worker.output.device_error or worker.output.last_line
        # A standby learns the result from the lease.
        agent = "" if self.is_standby else self.link.agent_id
        try:
            reply = self._call("exited", body | {"host": platform.node(), "agent": agent})
        except RequestRejected:
            return {}  # An earlier supervisor started it, and this one has not adopted it.
        except OSError:
            return None
        self.link.awaits_result |= reply["has_completed"]
        if reply["has_completed"] and code == SUCCESS:
            self._exits.completed.append(reply["attempt"])
        if reply["restart"]:
            self._exits.restarting.add(name)
        return reply

    def _replace_worker(self, count: int = 1) -> None:
        try:
            self._start(self._register(count))
        except _Unreachable:
            self._exits.postponed += count
        except UsageError as error:
            self._machine.print(f"The worker is not replaced: {error}")
            # The next supervisor, or this one later, may take it.
            self.needs_workers |= self.is_standby and not (
                self.processes or self.link.awaits_result
            )
