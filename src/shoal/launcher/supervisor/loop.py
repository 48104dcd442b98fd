"""The main loop of ``shoal run``: start, watch, restart and stop a run's processes."""

from __future__ import annotations

import contextlib
import math
import os
import platform
import signal
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from shoal._support.open_files import require_open_files
from shoal.distributed.control import event_script
from shoal.distributed.control.http import join_address, listen
from shoal.errors import ResumableStop, ShoalError
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig
from shoal.launcher.file_watchers import ScriptChangeWatcher
from shoal.launcher.machine import Machine
from shoal.launcher.membership import grouping
from shoal.launcher.membership.liveness import is_running
from shoal.launcher.membership.registry import WorkerRecord, WorkerRegistry, get_number
from shoal.launcher.membership.restart_policy import FAILURE, RESUMABLE, SUCCESS, USER_ERROR
from shoal.launcher.membership.watchdog import GRACE_FACTOR, HangWatchdog
from shoal.launcher.outputs.display import RunStatusTracker
from shoal.launcher.outputs.writer import RunOutputs
from shoal.launcher.storage.base import RunStorage
from shoal.launcher.storage.lease import RUNNING_FRACTION, HeldLease, LeaseRecord, StoredLease
from shoal.launcher.supervisor.event_player import EventScriptPlayer
from shoal.launcher.supervisor.exit_handler import ExitHandler, RunShutdown, advise_on
from shoal.launcher.supervisor.server import ControlHandlers, ControlServer
from shoal.launcher.worker_group import Endpoint, WorkerGroup

TICK_SECONDS = 0.1
SWITCH_SECONDS = 0.005  # Python's default
# How long a silent remote worker is awaited after training has finished.
FINISHED_SILENCE_SECONDS = 10.0
# After a takeover, empty groups wait this fraction of the lease for the other survivors.
REJOIN_FRACTION = 0.5
# An adopted worker is given up if its agent has not found this supervisor by then.
UNCLAIMED_SECONDS = 10.0

WorkerFactory = Callable[[Endpoint, RunOutputs], WorkerGroup[Any]]


class Supervisor:
    """Takes the run's lease in place of ``previous``, and supervises the run. Use it once.

    Args:
        supervisor_state: This machine's copy of the previous supervisor's tables, if its workers still run.
        on_finish: Called with the run directory after the summary is written, under the lease.
        workers: Builds the worker group, if the workers do not run on this machine.

    Raises:
        UsageError: A port or the run directory is unavailable. Nothing was written.
        LeaseLost: Another launcher was faster.
    """

    def __init__(
        self,
        config: LaunchConfig,
        machine: Machine,
        storage: RunStorage,
        previous: StoredLease,
        *,
        token: str,
        supervisor_state: Mapping[str, Any] | None = None,
        on_finish: Callable[[Path], None] | None = None,
        workers: WorkerFactory | None = None,
    ) -> None:
        event_script.check(config.events, config.start, config.minimum, config.maximum)
        require_open_files(
            max(event_script.worker_counts(config.events, config.start, config.minimum))
        )
        self.config = config
        self.token = token
        self._machine = machine
        self._storage = storage
        self._previous = previous.record
        self._on_finish = on_finish
        self._create_workers = workers
        self.registry = WorkerRegistry(
            start=config.start,
            groups=config.groups,
            by_machine=config.group_by == grouping.MACHINE,
            minimum=config.minimum,
            maximum=config.maximum,
            gather_seconds=config.gather_seconds,
            machines_seconds=REJOIN_FRACTION * config.lease_seconds if config.takeover else None,
            patience_seconds=config.patience_seconds,
            wake=machine.signals.wake,
        )
        self.registry.machine_groups[""] = config.machine_group
        self.registry.hang_seconds = config.hang_seconds
        self.registry.timeouts = config.worker_timeouts
        self.registry.quorums.join_seconds = config.join_timeout_seconds
        self._handlers = ControlHandlers(
            self.registry, self._status, self._join_config, self._count_valid_seconds
        )
        self._has_survivors = supervisor_state is not None
        if supervisor_state is not None:
            self.registry.adopt(supervisor_state["table"], machine.workers.processes)
            self._handlers.setup.inherit(supervisor_state["setup"])
            self.registry.awaits_checkpoints = storage.is_mirrored
        self._local_slots = config.start
        self._shutdown = RunShutdown()
        self._watchdog = HangWatchdog(config.hang_seconds, GRACE_FACTOR * config.hang_seconds)
        self._started_at = time.monotonic()
        self._lapsed_at = -math.inf  # the last pass in which the workers could not run
        self._valid_at = self._started_at  # and the last in which they could
        self._script = ScriptChangeWatcher(config.train_script)
        self._progress = RunStatusTracker(config.groups)
        self._last_status = self._progress.update([], 0.0)
        self._finish_logged = False
        self._terminated: set[str] = set()
        self._unrecorded: list[WorkerRecord] = []
        self._below_minimum_since: float | None = None
        self.summary: tuple[Path | None, dict[str, object] | None] = (None, None)
        reachable = config.reachable
        self._server = ControlServer(config.bind, config.port, token, self._handlers)
        record = LeaseRecord(
            seconds=config.lease_seconds,
            address=join_address(reachable, self._server.port),
            token=token,
            is_takeover=config.takeover,
        )
        self._handlers.launch = record.launch
        self._endpoint = Endpoint(record.address, token, storage.find_lease_path(record.launch))
        with contextlib.ExitStack() as undo:
            undo.callback(self._server.close)
            listen(reachable).close()
            self._lease = HeldLease(storage.lease, record, previous)
            undo.pop_all()

    def run(self) -> int:
        """Run until the run ends or is handed over, store the outputs and return the exit code.

        Afterwards :attr:`summary` has the summary's path and content. Either is None if unavailable.

        Raises:
            LeaseLost: Another machine took over. The workers were killed and nothing was written.
        """
        code = FAILURE
        hands_over = None
        try:
            self._prepare()
            self._supervise()
            code = self._finish()
            hands_over = self.registry.is_handing_over
            return code
        except ShoalError as error:
            code = error.exit_code
            raise
        finally:
            self._machine.console.end_display()
            self._machine.workers.discard()
            self.registry.is_serving = False
            self._server.close(disconnect=True)
            if hands_over is None:  # After an error, a plain release would end the others' run.
                hands_over = self._has_successor() or not self._previous.has_ended
            self._lease.release(code, hands_over=hands_over)

    def find_deadline(self) -> float:
        """Return until when the local workers may run, on the monotonic clock."""
        if not (self._storage.is_mirrored or self._handlers.standby_polled_at > 0):
            return math.inf
        if self.registry.final_step is not None:
            return self._lease.valid_until
        return time.monotonic() + RUNNING_FRACTION * self.config.lease_seconds

    def _count_valid_seconds(self) -> float:
        is_revoked = self._storage.lease.is_revoked(self._handlers.launch)
        return 0.0 if is_revoked else self._lease.valid_until - time.monotonic()

    def _prepare(self) -> None:
        """Let the survivors continue at once, and then fetch what this machine lacks."""
        registry = self.registry
        local = self._machine.workers
        local.discard(name for name in local.processes if not registry.is_alive(name))
        if self._has_survivors:
            self._transfer(lambda: local.set_endpoint(self.config, self._endpoint))
            self._server.start()
        self._transfer(
            lambda: self._storage.prepare_supervisor(
                self._lease,
                self._previous.launch,
                has_survivors=self._has_survivors,
                # A launch that is refused before its first step leaves nothing behind.
                is_wanted=lambda: registry.ever_committed or bool(self.summary[1]),
            )
        )
        run_dir = self.config.run_dir
        registry.fleet = max(registry.fleet, rundir.find_current_fleet(run_dir))
        self._lease.update(fleet=registry.fleet)
        if registry.fleet or not self._has_survivors:
            self._transfer(self._storage.fetch_checkpoints)
        config = replace(self.config, resume=rundir.contains_run(run_dir))
        self.config = config = config if config.takeover else config.with_stored_fields()
        registry.reserve_names(rundir.check_fresh(run_dir, config.resume))
        for member in registry.members() if self._storage.is_mirrored else ():
            registry.metrics.expect(member.name, rundir.count_metrics(run_dir, member.name))
        self._transfer(lambda: local.set_endpoint(config, self._endpoint))
        console = self._machine.console
        self._outputs = RunOutputs(config, console, self._storage.created, self._lease.check)
        create = self._create_workers
        self._workers = create(self._endpoint, self._outputs) if create else local
        self._exits = ExitHandler(config, registry, self._outputs, self._shutdown, self._workers)
        self._player = EventScriptPlayer(
            config.events, registry, self._workers, self._endpoint.address, self._outputs
        )

    def _transfer(self, action: Callable[[], None]) -> None:
        """Repeat a transfer from the run's storage through an outage."""
        since = time.monotonic()
        while True:
            try:
                with self._machine.signals.interruptible():
                    return action()
            except OSError as error:
                self._wait(since, f"Cannot fetch the run's files: {error}.")

    def _wait(self, since: float, problem: str) -> None:
        self._lease.check()
        self._machine.signals.wait(2 * TICK_SECONDS)
        limit = self.config.patience_seconds + self.config.lease_seconds
        is_late = time.monotonic() - since > limit and not (
            self._has_survivors and self.registry.alive()
        )
        if is_late or self._machine.signals.drain() or self._machine.notices.poll() == []:
            raise ResumableStop(f"{problem} Continue with --resume.")

    def _supervise(self) -> None:
        config = self.config
        registry = self.registry
        adopted = [member.name for member in registry.members() if member.is_adopted]
        began = {"time": time.time() - (time.monotonic() - self._started_at), "adopted": adopted}
        self._outputs.record(
            "start",
            train_script=str(config.train_script),
            arguments=list(config.arguments),
            workers=config.workers_text,
            **({} if config.groups is None else {"groups": config.groups}),
            resume=config.resume,
            script_sha256=self._script.sha256,
            **config.shared_fields,
            **(began if adopted else {}),
        )
        if adopted:
            self._exits.expect_model()
        if config.takeover:
            self._outputs.record("takeover", address=self._endpoint.address, **began)
        elif registry.by_machine:
            self._outputs.note(
                f"Each machine belongs to one of {config.groups} groups. Waiting up to "
                f"{config.gather_seconds:g} s for other machines (shoal run --join)."
            )
        is_over = self._tick()
        if not self._has_survivors:
            self._server.start()  # Only now, so local workers precede those of waiting machines.
        while not is_over:
            self._machine.signals.wait(TICK_SECONDS * registry.timeout_scale)
            is_over = self._tick()
        registry.close()
        self._handle_events()
        self._handle_remote_exits()
        self._log_early_finish()
        if not registry.is_handing_over:
            self._exits.on_last_exit()
        self._machine.console.end_display()

    def _tick(self) -> bool:
        """Run one supervision pass and return whether the run is over."""
        self._lease.check()
        now = time.monotonic()
        self._handle_signals()
        self._note_suspension(now)
        # Ask first: all events of the fleet that ends are then among those handled next.
        is_next_fleet_due = self.registry.is_next_fleet_due()
        self._handle_events()
        if is_next_fleet_due:
            self.registry.start_next_fleet()
            self._finish_logged = False
            self._lease.update(fleet=self.registry.fleet)
            self._exits.on_next_fleet()
            self._outputs.record("next_fleet", number=self.registry.fleet)
        self._reserve_workers()
        self._reap(now)
        self._log_losses()
        self._fetch_checkpoints()
        self._update_quorums()
        self._handle_notice()
        self._replace_preempted()
        self._watch_script(now)
        self._player.play()
        self._terminate_cancelled()
        self._kill_hung(now)
        self._kill_overdue(now)
        self._rebalance()
        self._restore_rank_zero()
        self.registry.follow_fleet_size(now)
        # Each thread that waits for the GIL wakes once per interval. With a thread per connection, these
        # wake-ups alone can use up this process's share of a busy machine.
        sys.setswitchinterval(SWITCH_SECONDS * self.registry.timeout_scale**2)
        self._start_missing(now)
        self._check_minimum(now)
        alive = self.registry.alive()
        self._last_status = self._progress.update(alive, now)
        self._outputs.show(self._last_status, [m for m in alive if m.name in self._workers])
        if self.registry.is_ending:
            self.registry.is_handing_over = False  # Nothing is left to hand over.
        if self.registry.is_handing_over:
            return not self._workers.processes
        ending = self.registry.is_ending or self._count_missing() <= 0
        return not alive and not self._exits.pending_restarts(now) and ending

    def _note_suspension(self, now: float) -> None:
        """Workers are suspended in their final code while the lease cannot be renewed."""
        if self.find_deadline() > now:
            self._valid_at = now
            return
        self._lapsed_at = now
        if now - self._valid_at > self.config.patience_seconds:
            raise ResumableStop("The lease cannot be renewed. Use --resume to write the results.")

    def _fetch_checkpoints(self) -> None:
        """After the loss of all trained workers, get what a primary on another machine has stored."""
        registry = self.registry
        if registry.is_ending or registry.is_handing_over:
            return
        if registry.needs_checkpoints:
            self._transfer(self._storage.fetch_checkpoints)
            registry.awaits_checkpoints = False
            registry.notify()
        elif self._storage.is_mirrored:
            registry.awaits_checkpoints |= any(
                m.host and registry.is_trained(m) for m in registry.alive()
            )

    def _finish(self) -> int:
        """Write the final outputs, or discard them after a usage error before the first step."""
        is_handing_over = self.registry.is_handing_over
        code = self._shutdown.final_exit_code(self.registry.members())
        code = RESUMABLE if is_handing_over else code
        if code == USER_ERROR and not self.registry.ever_committed:
            self._outputs.discard()
        else:
            # The planned total can change, so take it from the worker that got furthest.
            reports = [
                (get_number(m.row, "samples", 0), total)
                for m in self.registry.members()
                if (total := get_number(m.row, "total_samples", 0))
            ]
            total_samples = int(max(reports)[1]) if reports else None
            self._outputs.finish(code, total_samples, is_handing_over=is_handing_over)
            self.summary = self._outputs.summary_path, self._outputs.summary
        if message := self._shutdown.message:
            self._outputs.console.print_failure(message, advise_on(message))
        with self._machine.signals.interruptible():
            if self.summary[1] and not is_handing_over and self._on_finish is not None:
                self._on_finish(self.config.run_dir)
            code = code if self._storage.flush() else code or RESUMABLE
        self._machine.signals.drain()  # A machine's shutdown often follows its notice.
        if code == SUCCESS and self.registry.ever_committed and self._finish_logged:
            problem = f"The final model did not reach {self.config.bucket_url}."
            if not self._storage.has_new_model(partial(self._wait, time.monotonic(), problem)):
                self._outputs.print(f"{problem} Use --resume to write it.")
                code = RESUMABLE
        if not is_handing_over:
            self._handlers.announce_result(code)
        return code

    def _handle_signals(self) -> None:
        for signum in self._machine.signals.drain():
            if self.registry.is_handing_over and signum != signal.SIGINT:
                continue
            if self._shutdown.exit_code is None and not self.registry.stopping:
                is_notice = signum == signal.SIGTERM and (
                    self.config.sigterm_is_notice or self._machine.notices.is_pending()
                )
                if not (is_notice and self._hand_over()):
                    self._outputs.record("drain", signal=signal.Signals(signum).name)
                    self._stop()
            elif signum == signal.SIGINT:
                self._shutdown.interrupt()

    def _handle_notice(self) -> None:
        names = self._machine.notices.poll()
        if names is None or self.registry.stopping or self.registry.is_handing_over:
            return
        self._outputs.record("notice", names=names)
        if not names and not self._hand_over():
            self._stop()
        for name in names:
            self.registry.request_leave(name)

    def _replace_preempted(self) -> None:
        """Let the workers on a draining node leave gracefully, and request others."""
        if self.registry.finished:
            return
        names = list(filter(self.registry.request_leave, self._workers.list_preempted()))
        if names:
            self.registry.grow(len(names))
            self._outputs.record("notice", names=names)

    def _stop(self) -> None:
        self._exits.stop(RESUMABLE, self.config.drain_seconds)

    def _hand_over(self) -> bool:
        """Let the local workers leave, if another launcher can continue the run. Return whether.

        The others keep training, and this supervisor answers them until it releases the lease.
        """
        if self.registry.finished or not self._has_successor():
            return False
        self.registry.is_handing_over = True
        self._outputs.record("hand_over")
        for name in self._workers.processes:
            self.registry.request_leave(name)
        return True

    def _has_successor(self) -> bool:
        """Return whether an agent could take over. After a takeover, some may still be on their way."""
        heard_at = max(
            self._handlers.standby_polled_at, self._started_at if self.config.takeover else 0.0
        )
        seconds = min(self.config.lease_seconds, UNCLAIMED_SECONDS)
        return time.monotonic() - heard_at < seconds

    def _handle_events(self) -> None:
        for name, row in self.registry.events.drain():
            kind = str(row.get("kind", "note"))
            if kind == "loop_end":
                self._exits.on_loop_end(name, row.get("model_error"))
                continue
            member = self.registry.get(name)
            more = {} if member is None else member.group_field
            fields = {**more, "worker": name, **{k: v for k, v in row.items() if k != "kind"}}
            self._outputs.record(kind, **fields)
            self._exits.on_event(name, row)
            if kind == "finish":
                self._finish_logged = True
                self.registry.finish(name)
            if kind == "stop_step" and not self.registry.stopping:
                self._stop()
            if kind == "advice":
                self._release_workers(row)
            if kind == "describe":
                self._exits.expect_model()
                self._outputs.write_run_config(row)
        self._outputs.write_metrics(self.registry.metrics.drain())

    def _release_workers(self, advice: dict[str, object]) -> None:
        most, minimum = int(get_number(advice, "max_workers", 0)), self.config.minimum
        if not 0 < most < get_number(advice, "workers", 0):
            return
        if names := self.registry.release(most):
            self._outputs.record("release", names=names, reason=advice.get("reason"))
        if most < minimum:
            self._outputs.note(f"Keeping {minimum} workers, the minimum of --workers.")

    def _log_early_finish(self) -> None:
        """Log the end of a run whose workers all left without reporting it."""
        if self.registry.finished and not self._finish_logged:
            rows = [m.row for m in self.registry.members() if m.code == 0]
            last = max(rows, key=lambda row: get_number(row, "samples", 0))
            self._outputs.record("finish", step=last.get("step"), samples=last.get("samples"))

    def _reserve_workers(self) -> None:
        self.registry.local_capacity = self._workers.reserve(self.registry.target_local)

    def _reap(self, now: float) -> None:
        exits = list(self._workers.reap())
        self._record_starts()
        for name, code in exits:
            self._handle_events()  # log its last events before its exit
            member = self.registry.record_exit(name, code)
            assert member is not None
            self._exits.on_local_exit(member, code, now)
            self._reserve_workers()  # its node may have been excluded
        self._handle_remote_exits()
        for member in self.registry.alive():
            silent = now - (member.reported_at or member.started_at)
            if member.closed or member.reported_at is None:
                # It sends no heartbeats after training or while starting, but its agent does.
                silent = min(silent, now - member.agent_polled_at)
            limit = 2 * self.config.hang_seconds
            if self.registry.finished and not member.closed:
                limit = min(limit, FINISHED_SILENCE_SECONDS)
            if member.is_adopted and not member.agent_polled_at:
                silent, limit = now - member.started_at, UNCLAIMED_SECONDS
            if member.host and min(silent, now - self._lapsed_at) > limit:
                self.registry.record_exit(member.name, -signal.SIGKILL)
                self._handle_remote_exits(lost=member.name)

    def _handle_remote_exits(self, lost: str = "") -> None:
        for member in self.registry.pop_remote_exits():
            self._handle_events()
            reason = "lost" if member.name == lost else "elsewhere"
            self._exits.on_remote_exit(member, alone=not self._workers.processes, reason=reason)

    def _log_losses(self) -> None:
        registry = self.registry
        if not registry.is_ending and registry.pop_fleet_lost() and not registry.is_handing_over:
            self._outputs.record("fleet_lost")
        for group in registry.pop_emptied_groups():
            if not registry.is_ending:
                self._outputs.record("group_empty", group=group, workers=registry.sizes())

    def _rebalance(self) -> None:
        if self.config.rebalance == grouping.LEAVE and (moved := self.registry.rebalance()):
            member, large, small = moved
            self._outputs.record("rebalance", worker=member.name, group=large, to_group=small)

    def _restore_rank_zero(self) -> None:
        """Replace one survivor if rank 0 was lost with a supervisor, and the script's guards need one."""
        alive = self.registry.alive()
        is_needed = self._has_survivors and any(m.row.get("needs_rank_zero") for m in alive)
        # A worker that is starting takes rank 0 anyway.
        if is_needed and all(m.active and m.commits > 0 and m.start_rank != 0 for m in alive):
            local = [m.name for m in alive if m.is_adopted and not m.host]
            if local and not self.registry.finished and self.registry.request_leave(local[-1]):
                self.registry.grow(1)
                text = f"Restarting {local[-1]} as rank 0, because the script has stored its rank."
                self._outputs.note(text)

    def _update_quorums(self) -> None:
        """Stop waiting for stopped children, which send SIGCHLD, and for silent machines."""
        for name, process in self._machine.workers.processes.items():
            if member := self.registry.get(name):
                member.is_running = is_running(process.pid)
        self.registry.quorums.update()

    def _terminate_cancelled(self) -> None:
        """Terminate unneeded workers that may not see their leave request. They have no state."""
        for member in self.registry.alive():
            is_late = self.registry.finished and member.commits <= 0
            if (member.cancelled_before_connect or is_late) and member.name not in self._terminated:
                self._terminated.add(member.name)
                self._workers.terminate(member.name)

    def _kill_hung(self, now: float) -> None:
        if now - self._lapsed_at < self.config.hang_seconds:
            return
        is_over = self.registry.finished
        watched = [m for m in self.registry.alive() if m.name not in self._outputs.console.debugged]
        scale = self.registry.timeout_scale
        for hang in self._watchdog.find_hung(watched, now, is_over=is_over, scale=scale):
            member = self.registry.get(hang.name)
            assert member is not None
            self._outputs.record("hang", worker=hang.name, phase=hang.phase, seconds=hang.seconds)
            if hang.phase not in ("start", "silent"):
                self._outputs.note(
                    f"If {hang.name} was working, wrap that code in `with fleet.long_operation():`, "
                    "or raise --hang-seconds."
                )
            self._exits.on_hang(member)
            self._workers.kill(hang.name)

    def _kill_overdue(self, now: float) -> None:
        limit = self.config.drain_seconds
        for member in self.registry.alive():
            alone = (
                member.leave_requested_at is not None and now - member.leave_requested_at > limit
            )
            if (alone or self._shutdown.is_overdue(now)) and member.killed is None:
                member.killed = "drain"
                self._shutdown.record_forced_kill()
                self._outputs.record("kill_overdue", worker=member.name)
                if not self._workers.kill(member.name):  # its machine is not responding
                    self.registry.record_exit(member.name, -signal.SIGKILL)

    def _count_missing(self) -> int:
        # A hung worker counts until it is reaped, so its restart goes through the policy.
        here = [m for m in self.registry.alive() if not m.host and m.leave_requested_at is None]
        local = sum(m.killed in (None, "hang") for m in here)
        return self.registry.target_local - local

    def _start_missing(self, now: float) -> None:
        if self.registry.is_ending or self.registry.is_handing_over:
            return
        # A leaving worker keeps its LOCAL_RANK, and so its GPU, until it exits.
        self._local_slots = max(self._local_slots, self.registry.target_local)
        free = min(self._local_slots, self.registry.local_capacity) - len(self._workers.processes)
        for _ in range(min(free, self._count_missing() - self._exits.pending_restarts(now))):
            self._watch_script(now, force=True)
            member = self.registry.add()
            try:
                self._workers.start(member.name, member.group)
            except OSError as error:
                self.registry.record_exit(member.name, FAILURE)
                self._exits.on_spawn_failure(member, error, now)
            else:
                self._unrecorded.append(member)
                self._record_starts()

    def _record_starts(self) -> None:
        """Record the workers that no longer wait for the fork server, and so have their pid."""
        for member in list(self._unrecorded):
            process = self._machine.workers.processes.get(member.name)
            if process is None or process.pid is not None:
                self._unrecorded.remove(member)
                member.pid = process and process.pid
                self._outputs.record(
                    "worker_started", worker=member.name, pid=member.pid, **member.group_field
                )

    def _watch_script(self, now: float, *, force: bool = False) -> None:
        if change := self._script.poll(now, force=force):
            self._outputs.record("script_changed", **change)

    def _check_minimum(self, now: float) -> None:
        """Stop a fleet that is too small and whose workers failed to time out themselves."""
        config = self.config
        enough = len(self.registry.active()) >= config.minimum or self.registry.finished
        can_grow = self._count_missing() > 0 and self.registry.local_capacity >= config.minimum
        if enough or self.registry.stopping or can_grow:
            self._below_minimum_since = None
        elif self._below_minimum_since is None:
            self._below_minimum_since = now
        elif now - self._below_minimum_since > config.patience_seconds + config.drain_seconds:
            self._exits.fail(RESUMABLE, f"Timed out waiting for at least {config.minimum} workers.")

    def _status(self) -> dict[str, object]:
        members = self.registry.members()
        alive = [m for m in members if m.alive]
        return {
            "run_dir": str(self.config.run_dir),
            "pid": os.getpid(),
            "node": platform.node(),
            "progress": {
                "step": self._last_status.step,
                "samples": self._last_status.samples,
                "total_samples": self._last_status.total_samples,
                "samples_per_second": self._last_status.rate,
                "remaining_seconds": self._last_status.eta_seconds,
            },
            "workers": len(self.registry.active()),
            "stopping": self.registry.stopping,
            "step": max((get_number(m.row, "step", 0) for m in alive), default=0),
            **({} if self.config.groups is None else {"group_sizes": self.registry.sizes()}),
            "members": [
                {
                    "name": m.name,
                    "host": m.host,
                    **m.group_field,
                    "pid": m.pid,
                    "code": m.code,
                    "at_barrier": m.at_barrier,
                    **m.row,
                }
                for m in members
            ],
        }

    def _join_config(self) -> dict[str, object]:
        config = self.config
        return {
            "resume": config.resume,
            "checkpoint_seconds": config.checkpoint_seconds,
            "settings": config.fleet_settings,
            "shared": config.shared_fields,
        }
