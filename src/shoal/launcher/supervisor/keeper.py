"""Keep a fleet at its target size: start, watch, replace and stop its workers.

An event script changes that size, and kills workers, at given steps.
"""

from __future__ import annotations

import math
import platform
import signal
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from shoal.distributed.control.event_script import ScriptedEvent
from shoal.errors import ResumableStop
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership import grouping
from shoal.launcher.membership.devices import SetAsideTable
from shoal.launcher.membership.mode import Mode, ModeService
from shoal.launcher.membership.records import WorkerRecord, get_number
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.restart_policy import FAILURE, RESUMABLE
from shoal.launcher.membership.watchdog import (
    GRACE_FACTOR,
    WAITING_PHASES,
    HangWatchdog,
    is_running,
)
from shoal.launcher.notices import ScriptChangeWatcher
from shoal.launcher.outputs.writer import RunOutputs
from shoal.launcher.rundir import list_complete_checkpoints
from shoal.launcher.supervisor.exit_handler import ExitHandler, RunShutdown
from shoal.launcher.supervisor.rank_zero import RankZeroKeeper
from shoal.launcher.supervisor.repeated_setup import SetupRepeater
from shoal.launcher.supervisor.restarts import RestartCoordinator
from shoal.launcher.worker_group import LocalWorkerGroup, WorkerGroup

SWITCH_SECONDS = 0.005  # Python's default
# How long a silent remote worker is awaited after training has finished.
FINISHED_SILENCE_SECONDS = 10.0
# An adopted worker is given up if its agent has not found this supervisor by then.
UNCLAIMED_SECONDS = 10.0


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
            registry.size.grow(event.count)
            return []
        targets = self._targets(event)
        for member in targets:
            if event.action == "leave":
                self.registry.size.request_leave(member.name)
            elif event.action == "kill":
                member.killed = "script"
                if (
                    registry.size.target_local + registry.table.remote_workers
                    > registry.size.minimum
                ):
                    registry.size.grow(-1)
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
        if event.action == "leave":  # As in a resize, rank 0 goes last.
            newest.sort(key=lambda m: m.start_rank == 0)
        return newest[: event.count]

    def _set_triggers(self) -> None:
        steps = [event.at_step for event in self.pending if event.at_step is not None]
        samples = [event.at_samples for event in self.pending if event.at_samples is not None]
        self.registry.routes.set_report_triggers(
            min(steps, default=None), min(samples, default=None)
        )


class FleetKeeper:
    """Acts on the registry in each pass of the supervisor's loop. It knows nothing of leases or storage.

    Args:
        workers: Those that this launcher starts. Unless they run on Ray, they are the ``local`` ones.
        address: The supervisor's endpoint.
        valid_at: The last time at which the lease let the workers run, on the monotonic clock.
    """

    def __init__(
        self,
        config: LaunchConfig,
        registry: WorkerRegistry,
        modes: ModeService,
        outputs: RunOutputs,
        workers: WorkerGroup[Any],
        local: LocalWorkerGroup,
        address: str,
        valid_at: float,
    ) -> None:
        self.config = config
        self.registry = registry
        self.outputs = outputs
        self.workers = workers
        self.local = local
        self.valid_at = valid_at

        self.shutdown = RunShutdown()
        self._repeater = SetupRepeater(registry, modes, outputs)
        self._rank_zero = RankZeroKeeper(registry, modes, outputs.note)
        self.exits = ExitHandler(
            config,
            registry,
            outputs,
            self.shutdown,
            workers,
            self._repeater.begin,
            local.devices,
            modes.setup.start,
        )
        self.restarts = RestartCoordinator(config, registry, modes, outputs, self.exits, workers)
        self.script = ScriptChangeWatcher(config.train_script)
        self.has_logged_finish = False
        self._player = EventScriptPlayer(config.events, registry, workers, address, outputs)
        self._watchdog = HangWatchdog(config.hang_seconds)
        self._modes = modes
        self._slow_start_noted_at = -math.inf
        self._has_noted_slow_checkpoint = False
        self._local_slots = config.start
        self._lapsed_at = -math.inf  # the last pass in which the workers could not run
        self._unrecorded: list[WorkerRecord] = []
        self._below_minimum_since: float | None = None
        self._gather_deadline = registry.clock() + config.gather_seconds
        # A takeover continues a job, so its predecessor's checkpoints count as progress.
        self._earlier_checkpoints = (
            [] if config.takeover else list_complete_checkpoints(config.run_dir)
        )
        # This launcher may have been an agent before.
        local.devices.end_backoffs()
        if count := len(local.devices.set_aside):
            registry.size.limit_local_target(max(0, config.start - count))

    def collect_exits(self, now: float) -> None:
        """Handle the workers that have exited or fallen silent, and log what was lost with them."""
        self.restarts.announce_mode()
        self._reserve_workers()
        self._reap(now)
        self._log_losses()

    def update_devices(self, table: SetAsideTable) -> None:
        """List this machine's devices that are set aside, and use those again that the user has released."""
        registry = self.registry
        devices = self.local.devices
        if count := devices.release(table.update("", platform.node(), devices.set_aside.values())):
            room = (
                registry.size.maximum - registry.table.remote_workers - registry.size.target_local
            )
            registry.size.grow(max(0, min(count, room)))
        # A worker beyond the slots in use so far would get a LOCAL_RANK that may have no GPU.
        usable = max(0, self._local_slots - len(devices.set_aside))
        missing = registry.size.target_local - usable
        if devices.set_aside and missing > 0:
            if registry.size.was_enlarged:
                devices.release(sorted(devices.set_aside)[:missing])
            else:
                registry.size.grow(-missing)

    def adjust(self, now: float) -> None:
        """End the workers that have to go, and then start the missing ones."""
        self._replace_preempted()
        self._watch_script(now)
        self._player.play()
        self.restarts.update(now)
        self._repeater.update()
        self._terminate_cancelled()
        self._note_slow_start(now)
        self._kill_hung(now)
        self._kill_overdue(now)
        self._rebalance()
        if not self._repeater.is_waiting:
            self._rank_zero.update(now, has_device_set_aside=bool(self.local.devices.set_aside))
        self.registry.follow_fleet_size(now)
        # Each thread that waits for the GIL wakes once per interval. With a thread per connection, these
        # wake-ups alone can use up this process's share of a busy machine.
        sys.setswitchinterval(SWITCH_SECONDS * self.registry.timing.timeout_scale**2)
        self._start_missing(now)
        self._give_up_absent_machines(now)
        self.restarts.begin_if_ready(now)
        self._check_minimum(now)

    def finish(self) -> None:
        """Handle the last events and exits, once the registry is closed."""
        self.handle_events()
        self._handle_remote_exits()
        self._log_early_finish()
        if self.restarts.is_active:
            self.restarts.record_stop()
        elif not self.registry.state.is_handing_over:
            self.exits.on_last_exit()

    def can_resume(self) -> bool:
        """Return whether the run can continue without a last checkpoint from its present workers."""
        if self.restarts.is_active:
            return self.config.may_restart
        return bool(list_complete_checkpoints(self.config.run_dir))

    def has_progressed(self) -> bool:
        """Return whether a resume would continue from a later state than this launch did."""
        if self.restarts.is_active:
            return self.restarts.has_progressed()
        checkpoints = list_complete_checkpoints(self.config.run_dir)
        return any(path not in self._earlier_checkpoints for path in checkpoints)

    def _give_up_absent_machines(self, now: float) -> None:
        if (absent := self._modes.absent_machines) and now > self._gather_deadline:
            self.outputs.note(
                f"Starting without {absent} of {self.config.gather_machines} machines, which did not "
                f"join within --gather-seconds {self.config.gather_seconds:g}."
            )
            self._modes.stop_awaiting(absent)

    def note_suspension(self, now: float, *, may_run: bool) -> None:
        """Workers are suspended in their final code while the lease cannot be renewed."""
        if may_run:
            self.valid_at = now
            return
        self._lapsed_at = now
        if now - self.valid_at > self.config.patience_seconds:
            raise ResumableStop("The lease cannot be renewed. Use --resume to write the results.")

    def _replace_preempted(self) -> None:
        """Let the workers on a draining node leave gracefully, and request others."""
        if self.registry.state.finished:
            return
        names = list(filter(self.registry.size.request_leave, self.workers.list_preempted()))
        if names:
            self.registry.size.grow(len(names))
            self.outputs.record("notice", names=names)

    def stop(self) -> None:
        """Ask all workers to write a checkpoint and leave."""
        self.exits.stop(RESUMABLE, self.config.drain_seconds)

    def handle_events(self) -> None:
        for name, row in self.registry.events.drain():
            kind = str(row.get("kind", "note"))
            if kind == "loop_end":
                self.exits.on_loop_end(name, row.get("model_error"))
                continue
            if kind == "first_step" and isinstance(names := row.get("names"), list):
                self._rank_zero.on_first_step(names)
                continue
            member = self.registry.get(name)
            more = {} if member is None else member.group_field
            fields = {**more, "worker": name, **{k: v for k, v in row.items() if k != "kind"}}
            holders = fields.pop("holders", None)
            self.outputs.record(kind, **fields)
            self.exits.on_event(name, row)
            if kind == "finish":
                self.has_logged_finish = True
                self.registry.finish(name, holders if isinstance(holders, list) else ())
            if kind == "stop_step" and not self.registry.state.stopping:
                self.stop()
            if kind == "checkpoint":
                self._note_slow_checkpoint(get_number(row, "write_seconds", 0.0))
            if kind == "advice":
                self._release_workers(row)
            if kind == "describe":
                self.exits.expect_model()
                self.outputs.write_run_config(row)
                self._note_description(row.get("config"))
        self.outputs.write_metrics(self.registry.metrics.drain())

    def _note_description(self, described: object) -> None:
        if isinstance(described, dict) and (start := self._modes.setup.note_description(described)):
            self.outputs.record("start_size", **start)

    def _release_workers(self, advice: dict[str, object]) -> None:
        most, minimum = int(get_number(advice, "max_workers", 0)), self.config.minimum
        if not 0 < most < get_number(advice, "workers", 0):
            return
        if names := self.registry.size.release(most):
            self.outputs.record("release", names=names, reason=advice.get("reason"))
        if most < minimum:
            self.outputs.note(f"Keeping {minimum} workers, the minimum of --workers.")

    def _log_early_finish(self) -> None:
        """Log the end of a run whose workers all left without reporting it."""
        if self.registry.state.finished and not self.has_logged_finish:
            rows = [m.row for m in self.registry.members() if m.code == 0]
            last = max(rows, key=lambda row: get_number(row, "samples", 0))
            self.outputs.record("finish", step=last.get("step"), samples=last.get("samples"))

    def _reserve_workers(self) -> None:
        self.registry.size.reserve(self.workers.reserve)

    def _reap(self, now: float) -> None:
        exits = list(self.workers.reap())
        self._record_starts()
        for name, code in exits:
            self.handle_events()  # log its last events before its exit
            member = self.registry.record_exit(name, code)
            assert member is not None
            if self.restarts.is_active:
                self.restarts.on_exit(member)
            else:
                self.local.exclude_occupied_device(name)
                self.exits.on_local_exit(member, code, now)
            self._reserve_workers()  # its node may have been excluded
        self._handle_remote_exits()
        for member in self.registry.alive():
            silent = now - (member.reported_at or member.started_at)
            if member.closed or member.reported_at is None:
                # It sends no heartbeats after training or while starting, but its agent does.
                silent = min(silent, now - member.agent_polled_at)
            limit = 2 * self.config.hang_seconds
            if self.registry.state.finished and not member.closed:
                limit = min(limit, FINISHED_SILENCE_SECONDS)
            if member.is_unclaimed:
                silent, limit = now - member.started_at, UNCLAIMED_SECONDS
            if member.host and min(silent, now - self._lapsed_at) > limit:
                self.registry.record_exit(member.name, -signal.SIGKILL)
                self._handle_remote_exits(lost=member.name)

    def _handle_remote_exits(self, lost: str = "") -> None:
        for member in self.registry.pop_remote_exits():
            self.handle_events()
            if self.restarts.is_active:
                self.restarts.on_exit(member)
                continue
            reason = "lost" if member.name == lost else "elsewhere"
            self.exits.on_remote_exit(member, alone=not self.workers.processes, reason=reason)

    def _log_losses(self) -> None:
        registry = self.registry
        if (
            not registry.state.is_ending
            and registry.pop_fleet_lost()
            and not registry.state.is_handing_over
        ):
            self.outputs.record("fleet_lost")
        for group in registry.pop_emptied_groups():
            if not registry.state.is_ending:
                self.outputs.record("group_empty", group=group, workers=registry.table.sizes())

    def _rebalance(self) -> None:
        if self.config.rebalance == grouping.LEAVE and (moved := self.registry.size.rebalance()):
            member, large, small = moved
            self.outputs.record("rebalance", worker=member.name, group=large, to_group=small)

    def update_quorums(self) -> None:
        """Stop waiting for stopped children, which send SIGCHLD, and for silent machines."""
        for name, process in self.local.processes.items():
            if member := self.registry.get(name):
                member.is_running = is_running(process.pid)
        self.registry.quorums.update()

    def _terminate_cancelled(self) -> None:
        """Terminate unneeded workers that may not see their leave request. They have no state."""
        for member in self.registry.alive():
            is_late = self.registry.state.finished and member.commits <= 0
            if (member.cancelled_before_connect or is_late) and not member.is_terminated:
                member.is_terminated = True
                self.workers.terminate(member.name, self._modes.attempt.end_signal)

    def _kill_hung(self, now: float) -> None:
        if self.restarts.is_active or now - self._lapsed_at < self.config.hang_seconds:
            return
        is_over = self.registry.state.finished
        watched = [m for m in self.registry.alive() if m.name not in self.outputs.console.debugged]
        scale = self.registry.timing.timeout_scale
        awaited = self.registry.quorums.list_awaited()
        hung: list[str] = []
        for hang in self._watchdog.find_hung(
            watched, now, is_over=is_over, scale=scale, awaited=awaited
        ):
            member = self.registry.get(hang.name)
            assert member is not None
            self.outputs.record("hang", worker=hang.name, phase=hang.phase, seconds=hang.seconds)
            if hang.phase not in ("silent", *WAITING_PHASES):
                self.outputs.note(
                    f"If {hang.name} was working, wrap that code in `with "
                    "fleet.long_operation():`, or raise --hang-seconds."
                )
            else:
                self.outputs.note(f"If {hang.name} was only slow, raise --hang-seconds.")
            self.exits.on_hang(member)
            hung.append(hang.name)
        for name, stack in self.workers.kill_hung(hung, self.config.run_dir).items():
            self.outputs.console.print_stack(name, stack)

    def _note_slow_start(self, now: float) -> None:
        """The script's set-up has no time limit: it may be downloading a model or preparing data."""
        if self.restarts.is_active:
            return
        starting = [
            member
            for member in self.registry.active()
            if member.connected_at is None and member.started_at > self._slow_start_noted_at
        ]
        seconds = max((now - member.started_at for member in starting), default=0.0)
        if seconds <= GRACE_FACTOR * self.config.hang_seconds:
            return
        self._slow_start_noted_at = now
        if self._modes.mode is Mode.UNDECIDED:
            self.outputs.note(
                f"The script has neither called shoal nor created a process group in {seconds:.0f} s, "
                "so shoal cannot tell whether it hangs."
            )
        else:
            names = ", ".join(member.name for member in starting)
            self.outputs.note(
                f"Still waiting for {names} to reach shoal.init after {seconds:.0f} s. The script's "
                "set-up has no time limit."
            )

    def _note_slow_checkpoint(self, seconds: float) -> None:
        """Say that a stop will need more than the drain time, before one is requested."""
        limit = self.config.drain_seconds
        if seconds <= limit or self._has_noted_slow_checkpoint:
            return
        self._has_noted_slow_checkpoint = True
        needed = math.ceil(2 * seconds)  # for one in progress, and the last one
        if self.config.is_drain_given:
            self.outputs.note(
                f"Warning: A checkpoint took {seconds:.0f} s, so a stop may not complete one within "
                f"--drain-seconds {limit:g}. Raise it to {needed}, or omit it."
            )
        else:
            self.outputs.note(
                f"A checkpoint took {seconds:.0f} s, so a stop can take {needed} s. If the job is "
                "killed sooner, it resumes from an earlier checkpoint."
            )

    def _kill_overdue(self, now: float) -> None:
        limit = self.config.drain_seconds
        is_fixed = self.config.is_drain_given
        progressed_at = -math.inf if is_fixed else self.registry.find_drain_progress()
        is_run_overdue = self.shutdown.deadline.is_overdue(now, progressed_at)
        for member in self.registry.alive():
            asked_at = member.leave_requested_at
            is_overdue = asked_at is not None and now - max(asked_at, progressed_at) > limit
            if (is_overdue or is_run_overdue) and member.killed is None:
                member.killed = "drain"
                if self.registry.state.stopping or not self.restarts.is_active:
                    self.shutdown.record_forced_kill()
                self.outputs.record("kill_overdue", worker=member.name)
                if not self.workers.kill(member.name):  # its machine is not responding
                    self.registry.record_exit(member.name, -signal.SIGKILL)

    def count_missing(self) -> int:
        # A hung worker counts until it is reaped, so its restart goes through the policy.
        here = [m for m in self.registry.alive() if not m.host and m.leave_requested_at is None]
        local = sum(m.killed in (None, "hang") for m in here)
        return self.registry.size.target_local - local

    def _start_missing(self, now: float) -> None:
        if self.registry.state.is_ending or self.registry.state.is_handing_over:
            return
        if self._repeater.is_waiting or not self.restarts.allows_starts(now):
            return
        # A leaving worker keeps its LOCAL_RANK, and so its GPU, until it exits.
        set_aside = len(self.local.devices.set_aside)
        if not set_aside:
            self._local_slots = max(self._local_slots, self.registry.size.target_local)
        usable = self._local_slots - set_aside - self.local.devices.count_waiting(now)
        free = min(usable, self.registry.size.local_capacity) - len(self.workers.processes)
        for _ in range(min(free, self.count_missing() - self.exits.pending_restarts(now))):
            self._watch_script(now, force=True)
            member = self.registry.add()
            try:
                self.workers.start(member.name, member.group)
            except OSError as error:
                self.registry.record_exit(member.name, FAILURE)
                self.exits.on_spawn_failure(member, error, now)
            else:
                self._unrecorded.append(member)
                self._record_starts()

    def _record_starts(self) -> None:
        """Record the workers that no longer wait for the fork server, and so have their pid."""
        is_waiting = False  # Forks finish in any order, but the events keep that of the names.
        for member in list(self._unrecorded):
            process = self.local.processes.get(member.name)
            is_waiting |= process is not None and process.pid is None
            if process is None or not is_waiting:
                self._unrecorded.remove(member)
                member.pid = process and process.pid
                self.outputs.record(
                    "worker_started",
                    worker=member.name,
                    pid=member.pid,
                    start_seconds=round(self.registry.clock() - member.started_at, 3),
                    **member.group_field,
                )

    def _watch_script(self, now: float, *, force: bool = False) -> None:
        if change := self.script.poll(now, force=force):
            self.outputs.record("script_changed", **change)

    def _check_minimum(self, now: float) -> None:
        """Stop a fleet that is too small and whose workers failed to time out themselves."""
        config = self.config
        enough = len(self.registry.active()) >= config.minimum or self.registry.state.finished
        enough = enough or self.restarts.has_finished_rank
        can_grow = self.count_missing() > 0 and self.registry.size.local_capacity >= config.minimum
        if enough or self.registry.state.stopping or can_grow:
            self._below_minimum_since = None
        elif self._below_minimum_since is None:
            self._below_minimum_since = now
        elif now - self._below_minimum_since > config.patience_seconds + config.drain_seconds:
            self.exits.fail(
                RESUMABLE, f"Timed out waiting for at least {config.minimum} workers (--patience)."
            )
