"""Apply an event script to a running fleet."""

from __future__ import annotations

import signal
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from shoal.distributed.control.event_script import ScriptedEvent
from shoal.launcher.membership.registry import WorkerRecord, WorkerRegistry, get_number
from shoal.launcher.outputs.writer import RunOutputs
from shoal.launcher.worker_group import WorkerGroup


@dataclass
class EventScriptPlayer:
    """Fires each scripted event once, when the fleet reaches its step or sample count."""

    pending: Sequence[ScriptedEvent]
    registry: WorkerRegistry
    workers: WorkerGroup[Any]
    address: str
    outputs: RunOutputs

    def __post_init__(self) -> None:
        self._set_triggers()

    def play(self) -> None:
        if not self.pending:
            return
        rows = [m.row for m in self.registry.alive()]
        step = max((get_number(row, "step", -1) for row in rows), default=-1)
        samples = max((get_number(row, "samples", -1) for row in rows), default=-1)
        due = [event for event in self.pending if event.is_due(step, samples)]
        if not due:
            return
        self.pending = [event for event in self.pending if event not in due]
        self._set_triggers()
        for event in due:
            names = self._fire(event)
            self.outputs.record(
                "script",
                action=event.action,
                count=event.count,
                names=names,
                step=step,
                samples=samples,
            )

    def _fire(self, event: ScriptedEvent) -> list[str]:
        registry = self.registry
        if event.action == "kill_coordinator":
            registry.quorums.restart()
            self.outputs.record("coordinator_restarted", address=self.address)
            return []
        if event.action == "join":
            registry.grow(event.count)
            return []
        targets = self._targets(event)
        for member in targets:
            if event.action == "leave":
                self.registry.request_leave(member.name)
            elif event.action == "kill":
                member.killed = "script"
                if registry.target_local + registry.remote_workers > registry.minimum:
                    registry.grow(-1)
                self.workers.kill(member.name)
            else:
                self.workers.processes[member.name].send(signal.SIGSTOP)
        return [member.name for member in targets]

    def _targets(self, event: ScriptedEvent) -> list[WorkerRecord]:
        """Pick the named worker or the newest local ones, preferring those that have trained."""
        local = [m for m in self.registry.active() if m.name in self.workers]
        if event.name is not None:
            return [m for m in local if m.name == event.name]
        newest = sorted(local, key=lambda m: (m.commits > 0, m.index), reverse=True)
        return newest[: event.count]

    def _set_triggers(self) -> None:
        steps = [event.at_step for event in self.pending if event.at_step is not None]
        samples = [event.at_samples for event in self.pending if event.at_samples is not None]
        self.registry.set_report_triggers(min(steps, default=None), min(samples, default=None))
