"""One machine's part in a run, as a state machine over the run's lease (:mod:`.lease`).

An agent's workers keep running when the lease moves. Each agent holds a copy of the supervisor's table of
workers, so the one that takes over knows the survivors on all machines and adopts them. Workers that its
table lacks are killed and replaced. If the copy is too old to trust, the workers write a checkpoint and
exit. So do the ranks of a restarted trainer. Then, or if no trained worker is left, the takeover is a resume.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import json
import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TextIO

from shoal._support.console import LiveDisplay
from shoal._support.warning_log import add_prefix
from shoal._support.worker_env import worker_env
from shoal.errors import ResumableStop, UsageError
from shoal.launcher import rundir
from shoal.launcher.agent import JoinRefused, NodeAgent
from shoal.launcher.auto_resume import check_same_command
from shoal.launcher.config import LaunchConfig
from shoal.launcher.machine import Machine
from shoal.launcher.storage.directory import DirectoryStorage
from shoal.launcher.storage.lease import (
    RENEWALS_PER_LEASE,
    LeaseLost,
    LeaseObserver,
    LeaseRecord,
    LeaseView,
    Repeater,
    RunStorage,
)
from shoal.launcher.supervisor.loop import Supervisor, WorkerFactory

TICK_SECONDS = 0.1
PAYLOAD_POLL_SECONDS = 0.25
# The primary's machine has the newest files, so other agents give it this long to take over.
PRECEDENCE_SECONDS = 1.0
# An agent that has not heard the supervisor for this many leases may have fallen behind the run.
ADOPTION_LEASES = 3


class Role(enum.Enum):
    """What a machine is to the run."""

    WAITING = enum.auto()
    """It has had no part in the run yet, and has only its own settings."""
    AGENT = enum.auto()
    """It has joined a supervisor. It stays an agent while it looks for that one's successor."""
    SUPERVISOR = enum.auto()
    """It holds the lease."""
    FORMER_SUPERVISOR = enum.auto()
    """It has lost the lease and killed its workers. It still has the run's settings."""


# A machine becomes an agent when the lease's holder answers, and the supervisor when it takes the lease.
_NEXT_ROLES = {
    Role.WAITING: {Role.AGENT, Role.SUPERVISOR},
    Role.AGENT: {Role.AGENT, Role.SUPERVISOR},
    Role.SUPERVISOR: {Role.FORMER_SUPERVISOR},
    Role.FORMER_SUPERVISOR: {Role.AGENT, Role.SUPERVISOR},
}


class _Action(enum.Enum):
    """What a machine that is not the supervisor does about the lease."""

    FOLLOW = enum.auto()
    """Be the agent of its holder, or wait for one."""
    TAKE_OVER = enum.auto()
    """Try to take it."""
    STOP_WORKERS = enum.auto()
    """Have the workers write a checkpoint and exit, because they cannot be adopted."""
    KILL_WORKERS = enum.auto()
    """Kill the workers, which no supervisor will adopt."""


@dataclass(frozen=True)
class NodeResult:
    """How a launcher ended. The run's summary goes to its last supervisor, and an agent has its own.

    Attributes:
        was_signalled: Whether a stop signal has arrived. One that comes while the run ends anyway shows
            neither in the exit code nor in the events.
    """

    exit_code: int
    summary: Mapping[str, object] | None = None
    summary_path: Path | None = None
    was_signalled: bool = False


def run_node(
    config: LaunchConfig,
    stream: TextIO,
    *,
    join: tuple[str, str] | None = None,
    on_finish: Callable[[Path], None] | None = None,
    workers: WorkerFactory | None = None,
) -> NodeResult:
    """Run this machine's launcher until the run ends or the machine leaves it. Main thread only.

    Args:
        join: The address and token of the supervisor, or None to start or resume the run. A run in
            a bucket has both from there, and any value means to wait for another machine.
        on_finish: See :meth:`Supervisor.run`.
        workers: See :meth:`Supervisor.run`. Such a launcher cannot be an agent.
    """
    with contextlib.ExitStack() as stack:
        if config.bucket_url:
            from shoal._support.bucket import Bucket
            from shoal._support.bucket_requests import serve_requests
            from shoal.launcher.storage.bucket.storage import BucketStorage, claim_directory

            bucket = Bucket(config.bucket_url)

            def print_line(text: str) -> None:
                LiveDisplay(stream).print(add_prefix(text))

            # A machine that a scheduler adds to the run must outlast an outage.
            bucket.check(config.gather_seconds if join or config.auto_resume else 0.0, print_line)
            stack.enter_context(serve_requests(bucket))
            config = replace(config, run_dir=stack.enter_context(claim_directory(bucket.url)))
            storage = BucketStorage(bucket, config.run_dir, config.patience_seconds, print_line)
        else:
            storage = DirectoryStorage(config.run_dir, config.lease_seconds)
        stack.callback(storage.close)
        if join is None:
            storage.check_start(config)
        if config.auto_resume and storage.fetch_if_finished():
            return _report_finished(config, stream)
        machine = stack.enter_context(contextlib.closing(Machine(config, stream)))
        agent = stack.enter_context(contextlib.closing(NodeAgent(config, machine)))
        if join is not None and isinstance(storage, DirectoryStorage):
            agent.await_supervisor(*join)
            is_shared = storage.has_lease(agent.link.launch)
            if not (is_shared and agent.link.is_leaving):
                agent.join(storage.find_lease_path(agent.link.launch), is_shared=is_shared)
            if not is_shared:
                while not agent.tick():
                    machine.signals.wait(TICK_SECONDS)
                return NodeResult(agent.finish(), agent.summary)
        node = _Node(machine, agent, storage, on_finish, workers, may_start=join is None)
        result = stack.enter_context(contextlib.closing(node)).run()
    return replace(result, was_signalled=machine.signals.has_received)


def _report_finished(config: LaunchConfig, stream: TextIO) -> NodeResult:
    """Start no worker. The script's end would replace the results, without what only training gave it."""
    events = rundir.read_events(config.run_dir)
    check_same_command(config.describe_command(), events, config.location, is_finished=True)
    text = (
        f"{config.location} has already finished. To run its script again, pass --resume instead."
    )
    LiveDisplay(stream).print(add_prefix(text))
    path = config.run_dir / "summary.json"
    return NodeResult(0, json.loads(path.read_text()), path)


class _Node:
    """Changes this machine's role as the lease changes."""

    def __init__(
        self,
        machine: Machine,
        agent: NodeAgent,
        storage: RunStorage,
        on_finish: Callable[[Path], None] | None,
        workers: WorkerFactory | None,
        may_start: bool,
    ) -> None:
        self.machine = machine
        self.agent = agent
        self.storage = storage
        self.on_finish = on_finish
        self.workers = workers
        self.may_start = may_start

        self._role = Role.WAITING if agent.needs_workers else Role.AGENT
        self._supervisor: Supervisor | None = None
        self._id = secrets.token_hex(8)
        self._heartbeat = contextlib.ExitStack()
        self._heartbeat_launch = ""
        self._has_unsent_files = False
        self._problem = ""
        self._waiting_since = time.monotonic()
        self._observer = LeaseObserver(storage.lease)
        self._observer.poll()
        self._polled_at = time.monotonic()
        self._lacks_payload_room = False
        self._has_warned_about_room = False
        self._threads = [
            Repeater(self._copy_payloads, lambda: PAYLOAD_POLL_SECONDS),
            Repeater(self._poll_lease, lambda: storage.lease.poll_seconds),
            Repeater(self._extend_workers, lambda: min(1.0, agent.config.lease_seconds / 10)),
        ]
        agent.is_supervisor_gone = self._has_lost_supervisor

    def run(self) -> NodeResult:
        agent = self.agent
        while True:
            is_done = agent.tick()
            self._update_heartbeat()
            self._warn_about_payload_room()
            view = self._observer.view
            if is_done:
                return self._finish(None)
            record = view.stored.record
            # A machine that came too late to join must not start the finished run again.
            came_late = record.exit_code == 0 and bool(agent.link.launch)
            if (self._has_taken_part or came_late) and not view.error and record.has_ended:
                return self._finish(record.exit_code)
            if result := self._act(view):
                return result
            config = agent.config
            waits = config.patience_seconds + config.drain_seconds + config.lease_seconds
            if agent.processes or agent.is_answered:
                self._waiting_since = time.monotonic()
            elif time.monotonic() - self._waiting_since > max(waits, config.gather_seconds):
                raise ResumableStop(f"Could not join the run in {config.location}: {self._problem}")
            self.machine.signals.wait(TICK_SECONDS)

    def close(self) -> None:
        self.machine.workers.discard()
        self._set_heartbeat("")
        for thread in self._threads:
            thread.close(wait=False)

    def _become(self, role: Role) -> None:
        assert role in _NEXT_ROLES[self._role], f"{self._role} cannot become {role}"
        self._role = role

    @property
    def _has_taken_part(self) -> bool:
        return self._role is not Role.WAITING

    def _finish(self, result: int | None) -> NodeResult:
        code = self.agent.finish(result, has_unsent_files=self._has_unsent_files)
        return NodeResult(code, self.agent.summary)

    def _report(self, problem: str) -> None:
        if problem != self._problem:
            self._problem = problem
            self.machine.print(f"Waiting for {self.agent.config.location}: {problem}")

    def _poll_lease(self) -> None:
        """Poll at full rate only while the supervisor may be changing."""
        seconds = self.agent.config.lease_seconds / RENEWALS_PER_LEASE
        is_due = (
            not self.agent.is_supervisor_healthy or time.monotonic() - self._polled_at > seconds
        )
        if is_due and self._role is not Role.SUPERVISOR:
            self._polled_at = time.monotonic()
            self._observer.poll(self.agent.supervisor_reset_at, self.agent.link.launch)
            if self._has_lost_supervisor():
                self.machine.signals.wake()

    def _copy_payloads(self) -> None:
        """Keep the large tensors of the script's set-up, for the workers that start after a takeover."""
        link = self.agent.link
        launch = link.launch
        count = link.orders.get("payloads", 0)
        if count > link.copied_payloads.get(launch, 0):
            payloads = self.machine.setup_payloads
            self._lacks_payload_room = not payloads.copy_from(link.client.address, link.token)
            link.copied_payloads[launch] = count

    def _warn_about_payload_room(self) -> None:
        if self._lacks_payload_room and not self._has_warned_about_room:
            self._has_warned_about_room = True
            self.machine.print(
                "Warning: This machine has no room for the tensors that the script sent before training. "
                "New workers need them after a takeover. Set TMPDIR to a disk with room for the model."
            )

    def _extend_workers(self) -> None:
        """Keep the guard from suspending the workers, as rule 3 of the lease allows."""
        self.machine.processes.allow_until((self._supervisor or self.agent).find_deadline())

    def _has_lost_supervisor(self) -> bool:
        """Return whether the lease shows that the agent's supervisor is gone.

        A supervisor that alone is cut off from the store keeps the run, as long as its agents hear it.
        """
        view = self._observer.view
        record = view.stored.record
        if view.error or not self.agent.link.launch:
            return False
        is_silent = view.is_early or self.agent.link.silent_seconds > record.seconds / 2
        has_expired = view.free_since is not None and (is_silent or record.exit_code is not None)
        return has_expired or record.launch != self.agent.link.launch

    def _update_heartbeat(self) -> None:
        """Renew a heartbeat while there are workers, and until their files are stored."""
        agent = self.agent
        launch = (
            self._observer.view.stored.record.launch or self._heartbeat_launch or agent.link.launch
        )
        launch = launch if agent.processes else ""
        if launch == self._heartbeat_launch:
            return
        if not launch and self._heartbeat_launch:
            with contextlib.suppress(LeaseLost), self.machine.signals.interruptible():
                self._has_unsent_files = not self.storage.flush(is_orphaned=agent.is_orphaned)
        self._set_heartbeat(launch)

    def _set_heartbeat(self, launch: str) -> None:
        store = self.storage.lease
        seconds = self.agent.config.lease_seconds / RENEWALS_PER_LEASE
        with contextlib.suppress(OSError):  # A heartbeat that stays behind expires.
            self._heartbeat.close()
        self._heartbeat_launch = launch
        if launch:
            self._heartbeat.callback(store.remove_agent, launch, self._id)
            renewal = Repeater(lambda: store.renew_agent(launch, self._id), lambda: seconds)
            self._heartbeat.callback(renewal.close)
            with contextlib.suppress(OSError):
                store.renew_agent(launch, self._id)

    def _act(self, view: LeaseView) -> NodeResult | None:
        """React to the lease once. Return a result if this machine has supervised until its end."""
        action = self._choose_action(view)
        if action is _Action.TAKE_OVER:
            return self._supervise(view)
        if action is _Action.STOP_WORKERS:
            self.agent.give_up()
        elif action is _Action.KILL_WORKERS:
            self.agent.discard_workers()
        self._follow(view)
        return None

    def _choose_action(self, view: LeaseView) -> _Action:
        agent = self.agent
        record = view.stored.record
        if view.free_since is None or agent.is_stopping:
            return _Action.FOLLOW
        if not agent.processes:
            is_held = view.agents - {self._id} or agent.is_supervisor_healthy
            may_supervise = self.may_start or self._has_taken_part
            return _Action.TAKE_OVER if may_supervise and not is_held else _Action.FOLLOW
        if agent.has_given_up or not self._has_lost_supervisor():
            return _Action.FOLLOW
        is_outdated = agent.link.silent_seconds > ADOPTION_LEASES * record.seconds
        if is_outdated or agent.link.restarts_trainer:
            # Workers that a later launch has not adopted may not write.
            may_write = record.launch == agent.link.launch
            return _Action.STOP_WORKERS if may_write else _Action.KILL_WORKERS
        free_seconds = time.monotonic() - view.free_since
        if any(name in self.machine.workers for name in agent.survivors):
            has_primary = agent.survivors[0] in self.machine.workers
            is_due = has_primary or free_seconds > PRECEDENCE_SECONDS
            return _Action.TAKE_OVER if is_due else _Action.FOLLOW
        if not agent.survivors or free_seconds > 3 * PRECEDENCE_SECONDS:
            # The survivors' machines are gone, or store a checkpoint first.
            return _Action.KILL_WORKERS
        return _Action.FOLLOW

    def _follow(self, view: LeaseView) -> None:
        """Become the agent of the lease's holder, if this machine is not yet."""
        agent = self.agent
        config = agent.config
        record = view.stored.record
        if agent.link.launch == record.launch and not agent.needs_workers:
            return
        if view.error or view.free_since is not None or not record.address:
            if not agent.link.launch:
                self._report(view.error or "no machine supervises the run yet")
            return
        means_to_join = self._has_taken_part or config.auto_resume or not self.may_start
        if self.workers or not (means_to_join or config.bucket_url or record.is_takeover):
            if view.is_renewed:
                raise rundir.RunInUse(config.run_dir)
            return self._report("another machine may hold its lease")
        try:
            self._connect(record)
            with self.machine.signals.interruptible():
                self.storage.prepare_agent(record, has_survivors=bool(agent.processes))
            agent.join(self.storage.find_lease_path(record.launch), is_shared=True)
        except JoinRefused:
            # Until the holder is seen alive, the address may be another run's by now.
            if agent.link.launch == record.launch or view.is_renewed:
                raise
            return None
        except (UsageError, OSError) as error:
            return self._report(describe_failed_join(error, record.address))
        self._become(Role.AGENT)
        self._problem = ""
        self.machine.print(f"Joined the supervisor at {record.address}.")

    def _connect(self, record: LeaseRecord) -> None:
        """Try the token that this machine has first, so that a takeover waits for no request."""
        agent = self.agent
        if known := agent.link.token or worker_env.token:
            with contextlib.suppress(JoinRefused):
                return agent.connect(record.address, known, record.launch)
        with self.machine.signals.interruptible():
            token = self.storage.request_token(record)
        agent.connect(record.address, token, record.launch)

    def _supervise(self, view: LeaseView) -> NodeResult | None:
        """Take the lease and supervise. Return None if another launcher has the lease, or takes it."""
        agent = self.agent
        config = agent.config
        try:
            supervisor = Supervisor(
                config,
                self.machine,
                self.storage,
                view.stored,
                token=agent.link.token or rundir.new_token(),
                supervisor_state=agent.supervisor_state if agent.processes else None,
                is_early=view.is_early,
                demand=self.agent.link.demand,
            )
        except LeaseLost:
            return None
        except (UsageError, OSError) as error:
            may_pass = isinstance(error, OSError) and self.storage.is_mirrored
            if not (self._has_taken_part or may_pass):
                raise
            return self._report(f"cannot take the lease: {error}")
        self._supervisor = supervisor
        self._become(Role.SUPERVISOR)
        if config.takeover:
            reason = "was handed over" if view.stored.record.is_handed_over else "has expired"
            if view.is_early:
                reason = "is no longer renewed"
            self.machine.print(f"The lease {reason}. This machine takes over as the supervisor.")
        agent.disconnect()
        self._set_heartbeat("")
        try:
            code = supervisor.run(self.on_finish, self.workers)
        except LeaseLost as error:
            self.machine.print(f"{error} Stopped the local workers.")
            agent.config = replace(supervisor.config, takeover=True, events=())
            agent.link.token = supervisor.endpoint.token
            self._waiting_since = time.monotonic()
            self._observer.poll()
            self._become(Role.FORMER_SUPERVISOR)
            return None
        finally:
            self._supervisor = None
        path, summary = supervisor.summary
        return NodeResult(code, summary and {**summary, "exit_code": code}, path)


def describe_failed_join(error: Exception, address: str) -> str:
    """Tell a supervisor that does not answer from a fault of the run's storage."""
    has_no_route = getattr(error, "errno", None) in (errno.EHOSTUNREACH, errno.ENETUNREACH)
    if has_no_route or isinstance(error, ConnectionError | TimeoutError):
        return (
            f"its supervisor at {address} does not answer ({error}). If that machine is gone, "
            "another takes over when its lease ends."
        )
    return str(error)
