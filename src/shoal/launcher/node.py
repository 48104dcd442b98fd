"""One machine's part in a run: supervisor or node agent, and the change between them at a takeover.

A takeover is a resume. The surviving workers checkpoint and exit, the launcher that gets the lease
supervises a new launch, and the others join it. No state of the lost supervisor is needed.
"""

from __future__ import annotations

import contextlib
import json
import platform
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TextIO

from shoal._support.console import LiveDisplay
from shoal.errors import ResumableStop, UsageError
from shoal.launcher import rundir
from shoal.launcher.agent import JoinRefused, NodeAgent
from shoal.launcher.config import LaunchConfig
from shoal.launcher.lease import LeaseLost, LeaseObserver, RunLease, find_lease, has_standbys
from shoal.launcher.notices import PreemptionNotices
from shoal.launcher.processes import SignalQueue
from shoal.launcher.restart_policy import RESUMABLE
from shoal.launcher.supervisor import Supervisor

POLL_SECONDS = 0.1


@dataclass(frozen=True)
class NodeResult:
    """How a launcher ended. The run's summary goes to its last supervisor, and an agent has its own."""

    exit_code: int
    summary: Mapping[str, object] | None = None
    summary_path: Path | None = None


def run_node(
    config: LaunchConfig,
    stream: TextIO,
    *,
    join: tuple[str, str] | None = None,
    on_finish: Callable[[Path], None] | None = None,
) -> NodeResult:
    """Run this machine's launcher until the run ends or the machine leaves it. Main thread only.

    Args:
        join: The address and token of the supervisor, or None to be the supervisor.
        on_finish: See :class:`Supervisor`.
    """
    if join is None:
        config = config.with_stored_fields()
    with watch_notices(config, stream) as notices:
        node = _Node(config, stream, on_finish, notices)
        result = None
        if join is not None:
            result = node.run_agent(NodeAgent(config, *join, stream, notices=notices))
        elif config.resume and _may_be_held(config):
            node.print(f"Waiting for the lease on {config.run_dir}, which other machines may hold.")
        else:
            result = node.start()
        while result is None:
            result = node.recover()
        return result


def watch_notices(config: LaunchConfig, stream: TextIO) -> contextlib.closing[PreemptionNotices]:
    print_line = LiveDisplay(stream).print
    return contextlib.closing(
        PreemptionNotices(config.notice_file, config.notice_command, print_line)
    )


def _may_be_held(config: LaunchConfig) -> bool:
    """Return whether only the lease can tell if the run is active.

    The lock file tells that at once, but only about launchers on this machine. A network file system
    may keep a dead machine's lock, or hide a live one's.
    """
    if find_lease(config.run_dir) is None:
        return False
    is_elsewhere = rundir.read_control(config.run_dir).get("node") != platform.node()
    return is_elsewhere or has_standbys(config.run_dir)


class _Node:
    """Runs one role at a time. A result of None means that the run needs or has a new supervisor."""

    def __init__(
        self,
        config: LaunchConfig,
        stream: TextIO,
        on_finish: Callable[[Path], None] | None,
        notices: PreemptionNotices,
    ) -> None:
        self._config = config
        self._stream = stream
        self._on_finish = on_finish
        self._notices = notices
        self.print = LiveDisplay(stream).print
        # The holder's setting decides how often it renews the lease.
        control = rundir.read_control(config.run_dir)
        held = control.get("lease_seconds")
        self._known_lease = control.get("lease")
        seconds = held if isinstance(held, int | float) else config.lease_seconds
        self._observer = LeaseObserver(config.run_dir, seconds)
        self._earlier_summary_ns = None
        with contextlib.suppress(OSError):
            self._earlier_summary_ns = (config.run_dir / "summary.json").stat().st_mtime_ns
        self._agent: NodeAgent | None = None

    def start(self) -> NodeResult | None:
        """Supervise a run that seems to have no supervisor."""
        try:
            supervisor = self._create_supervisor()
        except rundir.RunInUse:
            if not self._config.auto_resume:
                raise
            return None
        return self.supervise(supervisor)

    def supervise(self, supervisor: Supervisor) -> NodeResult | None:
        try:
            code = supervisor.run()
        except LeaseLost as error:
            self.print(f"{error} Stopped the local workers.")
            self._config = replace(self._config, takeover=True, resume=True, events=())
            return None
        path, summary = supervisor.summary
        return NodeResult(code, summary, path)

    def run_agent(self, agent: NodeAgent) -> NodeResult | None:
        code = agent.run()
        if code is not None:
            return NodeResult(code, agent.summary)
        self._agent = agent
        self._config = agent.takeover_config
        self._observer = agent.lease_observer
        return None

    def recover(self) -> NodeResult | None:
        """Join the holder of the lease, or take over once it expires."""
        config = self._config
        deadline = time.monotonic() + config.patience_seconds + config.drain_seconds
        deadline += self._observer.seconds
        reason = "its lease was neither renewed nor free"
        while self._await_lease(deadline):
            if self._observer.lease is None:
                if config.takeover:
                    return self._read_result()
                return self.start()
            if self._observer.is_expired:
                with contextlib.suppress(LeaseLost):
                    return self.supervise(self._take_over())
                continue
            if self._observer.is_handed_over:
                continue  # the old supervisor is still stopping
            control = rundir.read_control(config.run_dir)
            if control.get("lease") != self._observer.lease.name:
                continue  # the new supervisor is still starting
            self._known_lease = control["lease"]
            if not (config.takeover or config.auto_resume or control.get("takeover")):
                raise rundir.RunInUse(config.run_dir)
            try:
                address, token = rundir.find_control(str(config.run_dir))
                agent = NodeAgent(
                    config,
                    address,
                    token,
                    self._stream,
                    notices=self._notices,
                    previous=self._agent,
                )
            except JoinRefused:
                raise
            except UsageError as error:
                if reason != str(error):
                    self.print(f"Cannot join yet: {error}")
                reason = str(error)
            else:
                self.print(f"Joined the supervisor at {address}.")
                return self.run_agent(agent)
        raise ResumableStop(f"Could not rejoin the run in {config.run_dir}: {reason}")

    def _await_lease(self, deadline: float) -> bool:
        """Wait until the lease is renewed, expired or released. Return False at the deadline."""
        observer = self._observer
        with contextlib.closing(SignalQueue()) as signals:
            while time.monotonic() < deadline:
                signals.wait(POLL_SECONDS)
                if signals.drain() or self._notices.poll() == []:
                    raise ResumableStop("Stopped while waiting for a supervisor.")
                observer.poll()
                # A listing can miss a lease that is being renamed, but control.json outlasts that.
                control = rundir.read_control(self._config.run_dir)
                has_ended = observer.lease is None and not control
                # A launcher that has just taken over is alive, so its first renewal is not awaited.
                has_successor = control.get("lease") not in (None, self._known_lease)
                if observer.is_renewed or observer.is_expired or has_ended or has_successor:
                    return True
        return False

    def _create_supervisor(self, lease: RunLease | None = None) -> Supervisor:
        return Supervisor(
            self._config, self._stream, self._on_finish, notices=self._notices, lease=lease
        )

    def _take_over(self) -> Supervisor:
        config = self._config
        lease = RunLease(config.run_dir, config.lease_seconds, self._observer.lease)
        reason = "was handed over" if self._observer.is_handed_over else "has expired"
        self.print(f"The lease {reason}. This machine takes over as the supervisor.")
        try:
            return self._create_supervisor(lease)
        except (UsageError, OSError) as error:
            lease.abandon()
            if not config.takeover:
                raise
            raise ResumableStop(
                f"Could not take over: {error} If no other machine does, continue with --resume."
            ) from None

    def _read_result(self) -> NodeResult:
        self.print("The run has ended on another machine.")
        path = self._config.run_dir / "summary.json"
        try:
            if path.stat().st_mtime_ns == self._earlier_summary_ns:
                return NodeResult(RESUMABLE)
            summary = json.loads(path.read_text())
            return NodeResult(int(summary["exit_code"]), summary, path)
        except (OSError, ValueError, KeyError, TypeError):
            return NodeResult(RESUMABLE)
