"""One machine's part in a run: supervisor or node agent, and the change between them at a takeover.

A takeover is a resume. The surviving workers checkpoint and exit, the launcher that gets the lease
supervises a new launch, and the others join it. No state of the lost supervisor is needed.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TextIO

from shoal._support.console import LiveDisplay
from shoal.errors import ResumableStop, UsageError
from shoal.launcher import rundir
from shoal.launcher.agent import NodeAgent
from shoal.launcher.config import LaunchConfig
from shoal.launcher.lease import LeaseLost, LeaseObserver, RunLease, has_standbys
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
    node, result = _Node(config, stream, on_finish), None
    if join is not None:
        result = node.run_agent(NodeAgent(config, *join, stream))
    elif config.resume and has_standbys(config.run_dir):
        node.print(f"Waiting for the lease on {config.run_dir}, which other machines may hold.")
    else:
        result = node.supervise(Supervisor(config, stream, on_finish))
    while result is None:
        result = node.recover()
    return result


class _Node:
    """Runs one role at a time. A result of None means that the run needs or has a new supervisor."""

    def __init__(
        self, config: LaunchConfig, stream: TextIO, on_finish: Callable[[Path], None] | None
    ) -> None:
        self._config, self._stream, self._on_finish = config, stream, on_finish
        self.print = LiveDisplay(stream).print
        # The holder's setting decides how often it renews the lease.
        held = rundir.read_control(config.run_dir).get("lease_seconds")
        seconds = held if isinstance(held, int | float) else config.lease_seconds
        self._observer = LeaseObserver(config.run_dir, seconds)
        self._earlier_summary_ns = None
        with contextlib.suppress(OSError):
            self._earlier_summary_ns = (config.run_dir / "summary.json").stat().st_mtime_ns
        self._agent: NodeAgent | None = None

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
        self._agent, self._config, self._observer = agent, agent.takeover_config, agent.observer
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
                return self.supervise(Supervisor(config, self._stream, self._on_finish))
            if self._observer.is_expired:
                with contextlib.suppress(LeaseLost):
                    return self.supervise(self._take_over())
                continue
            control = rundir.read_control(config.run_dir)
            if control.get("lease") != self._observer.lease.name:
                continue  # the new supervisor is still starting
            if not (config.takeover or control.get("takeover")):
                raise rundir.in_use_error(config.run_dir)
            try:
                address, token = rundir.find_control(str(config.run_dir))
                agent = NodeAgent(config, address, token, self._stream, previous=self._agent)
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
                if signals.drain():
                    raise ResumableStop("Stopped while waiting for a supervisor.")
                observer.poll()
                # A listing can miss a lease that is being renamed, but control.json outlasts that.
                has_ended = observer.lease is None and not rundir.read_control(self._config.run_dir)
                if observer.is_renewed or observer.is_expired or has_ended:
                    return True
        return False

    def _take_over(self) -> Supervisor:
        config = self._config
        lease = RunLease(config.run_dir, config.lease_seconds, self._observer.lease)
        self.print("The lease has expired. This machine takes over as the supervisor.")
        try:
            return Supervisor(config, self._stream, self._on_finish, lease=lease)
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
