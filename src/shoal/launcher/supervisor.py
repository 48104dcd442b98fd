"""The supervisor's loop: one thread that starts, watches, replaces and ends a run's processes."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from pathlib import Path
from typing import TextIO

from shoal.control import event_script
from shoal.launcher import grouping
from shoal.launcher.config import LaunchConfig
from shoal.launcher.display import RunStatusTracker
from shoal.launcher.event_player import EventScriptPlayer
from shoal.launcher.exit_handler import ExitHandler, RunShutdown
from shoal.launcher.file_watchers import PreemptionNoticeFile, ScriptChangeWatcher
from shoal.launcher.outputs import RunOutputs
from shoal.launcher.processes import SignalQueue
from shoal.launcher.registry import WorkerRegistry, get_number
from shoal.launcher.resources import RunResources
from shoal.launcher.restart_policy import FAILURE, RESUMABLE, USER_ERROR
from shoal.launcher.server import ControlHandlers
from shoal.launcher.watchdog import LENIENCY, HangWatchdog
from shoal.launcher.worker_group import LocalWorkerGroup

TICK_SECONDS = 0.1
# When the training is over, a silent machine is waited for no longer than this.
FAREWELL_SECONDS = 10.0


class Supervisor:
    """One run of a fleet. Used once, from the main thread.

    Args:
        settings: what to run.
        stream: where lines or the live table go.

    Raises:
        UsageError: a port in use, another supervisor in the directory, a directory that does not
            fit; nothing was written then.
    """

    def __init__(self, settings: LaunchConfig, stream: TextIO) -> None:
        self.settings = settings
        event_script.check(settings.events, settings.start, settings.minimum, settings.maximum)
        self._signals = SignalQueue()
        self.roster = WorkerRegistry(
            start=settings.start,
            groups=settings.groups,
            by_machine=settings.group_by == grouping.MACHINE,
            minimum=settings.minimum,
            maximum=settings.maximum,
            gather_seconds=settings.gather_seconds,
            patience_seconds=settings.patience_seconds,
            wake=self._signals.wake,
        )
        with contextlib.ExitStack() as undo:
            undo.callback(self._signals.close)
            verbs = ControlHandlers(self.roster, self._status, self._joined)
            self._premises = RunResources(settings, verbs)
            undo.callback(self._premises.abandon)
            self._out = RunOutputs(settings, stream, made=self._premises.made)
            undo.pop_all()
        self._premises.nursery.say = self._out.line
        self._coordinators = self._premises.coordinators
        self.roster.reserve_names(self._premises.names_used)
        self.roster.coordinator = self._coordinators.address
        self.roster.group_coordinators = self._coordinators.group_addresses
        self._crew = LocalWorkerGroup(
            settings, self._premises.nursery, self._premises.address, self._premises.token
        )
        self._end = RunShutdown()
        self._aftermath = ExitHandler(settings, self.roster, self._out, self._end)
        self._watchdog = HangWatchdog(settings.hang_seconds, LENIENCY * settings.hang_seconds)
        self._player = EventScriptPlayer(
            settings.events,
            self.roster,
            self._crew.processes,
            self._coordinators.kill,
            self._out.record,
        )
        self._notice = PreemptionNoticeFile(settings.notice_file)
        self._script = ScriptChangeWatcher(settings.train_script)
        self._progress = RunStatusTracker(settings.groups)
        self._thin_since: float | None = None

    @property
    def summary(self) -> tuple[Path | None, dict[str, object] | None]:
        """Where the summary of the ended run lies, and the document; None for what there is not."""
        return self._out.summary_path, self._out.summary

    # ---- the run -------------------------------------------------------------------------------

    def run(self) -> int:
        """Run to the end and return the exit status; files are complete then."""
        settings = self.settings
        try:
            self._out.record(
                "start",
                train_script=str(settings.train_script),
                arguments=list(settings.arguments),
                workers=settings.workers_text,
                **({} if settings.groups is None else {"groups": settings.groups}),
                resume=settings.resume,
                script_sha256=self._script.sha256,
            )
            if self.roster.by_machine:
                self._out.record(
                    "note",
                    text=f"each machine is in one of {settings.groups} groups; the start waits at most "
                    f"{settings.gather_seconds:g} s for others (shoal run --join)",
                )
            is_over = self._tick()
            # Machines that were waiting for this endpoint come after the workers of this one.
            self._premises.serve()
            while not is_over:
                self._signals.wait(TICK_SECONDS)
                is_over = self._tick()
            self._take_events()
        finally:
            self._tear_down()
        return self._finish()

    def _tick(self) -> bool:
        """One round of everything there is to look after; whether the run is over."""
        now = time.monotonic()
        self._obey_signals()
        self._take_events()
        self._reap(now)
        self._note_emptied_groups()
        self._restart_coordinators()
        self._obey_notice()
        self._watch_script(now)
        self._player.play()
        self._dismiss_unstarted()
        self._kill_hung(now)
        self._kill_overdue(now)
        self._even_out()
        self._start_missing(now)
        self._check_minimum(now)
        alive = self.roster.alive()
        leading = next((m.name for m in alive if m.name in self._crew), None)
        self._out.show(self._progress.view(alive, now), leading)
        ending = self.roster.stopping or self.roster.finishing or self._missing() <= 0
        return not alive and not self._aftermath.owed(now) and ending

    def _tear_down(self) -> None:
        self._out.close_screen()
        self._premises.end_processes()
        self._signals.close()

    def _finish(self) -> int:
        """Write what a finished run leaves, or nothing for a user's mistake."""
        code = self._end.settle(self.roster.members())
        if code == USER_ERROR and not self.roster.ever_committed:
            self._out.leave_nothing()
        else:
            totals = [get_number(m.row, "total_samples", 0) for m in self.roster.members()]
            self._out.finish(code, int(max(totals, default=0)) or None)
        self._premises.release()
        if self._end.message:
            with contextlib.suppress(OSError):
                print(self._end.message, file=sys.stderr, flush=True)
        return code

    # ---- signals, notices, events --------------------------------------------------------------

    def _obey_signals(self) -> None:
        for number_ in self._signals.take():
            if self._end.exit_code is None and not self.roster.stopping:
                self._out.record("drain", signal=signal.Signals(number_).name)
                self._stop()
            elif number_ == signal.SIGINT:
                self._end.interrupt()

    def _obey_notice(self) -> None:
        names = self._notice.take()
        if names is None or self.roster.stopping:
            return
        self._out.record("notice", names=names)
        if not names:
            self._stop()
        for name in names:
            self.roster.ask_to_leave(name)

    def _stop(self) -> None:
        """Ask everybody to leave, for the run can be resumed."""
        self._aftermath.stop(RESUMABLE, self.settings.drain_seconds)

    def _take_events(self) -> None:
        for name, row in self.roster.mail.empty():
            kind = str(row.get("kind", "note"))
            member = self.roster.get(name)
            more = {} if member is None else member.group_field
            fields = {**more, "worker": name, **{k: v for k, v in row.items() if k != "kind"}}
            self._out.record(kind, **fields)
            if kind == "finish":
                self._aftermath.finished(name)
                if not self.roster.finishing:
                    self.roster.finishing = True
                    self._turn_back()
            if kind == "describe":
                self._out.describe(row)
        self._out.metrics(self.roster.metrics.empty())

    def _turn_back(self) -> None:
        """The run is over: whoever was still on its way would train it again, or end it twice."""
        for member in self.roster.alive():
            if member.commits <= 0:
                self.roster.ask_to_leave(member.name)
                self._crew.terminate(member.name)

    # ---- processes -----------------------------------------------------------------------------

    def _reap(self, now: float) -> None:
        for name, code in self._crew.take_ended():
            self._take_events()  # what it said before it ended comes first
            member = self.roster.ended(name, code)
            assert member is not None
            self._aftermath.ended(member, code, now)
        for member in self.roster.take_ended_elsewhere():
            self._aftermath.ended_elsewhere(member, alone=not self._crew.processes)
        for member in self.roster.alive():
            silent = now - (member.heard or member.started)
            limit = 2 * self.settings.hang_seconds
            if self.roster.finishing and not member.closed:
                limit = min(limit, FAREWELL_SECONDS)
            if member.host and silent > limit:
                self.roster.ended(member.name, -signal.SIGKILL)
                self.roster.take_ended_elsewhere()
                self._aftermath.record(member, "lost")
        if not self.roster.stopping and not self.roster.finishing:
            self._note_lost_fleet()

    def _note_lost_fleet(self) -> None:
        """Once per loss: whoever is started next goes on from the newest checkpoint."""
        if self.roster.lost_everybody():
            self._out.record("fleet_lost")

    def _note_emptied_groups(self) -> None:
        ending = self.roster.stopping or self.roster.finishing
        for group in self.roster.take_emptied():
            if not ending:
                self._out.record("group_empty", group=group, workers=self.roster.sizes())

    def _even_out(self) -> None:
        """Let a worker of a much larger group leave; one is started in the smallest."""
        if self.settings.rebalance != grouping.LEAVE:
            return
        moved = self.roster.even_out()
        if moved is not None:
            member, large, small = moved
            self._out.record("rebalance", worker=member.name, group=large, to_group=small)

    def _restart_coordinators(self) -> None:
        try:
            for address in self._coordinators.restart_dead():
                self._out.record("coordinator_restarted", address=address)
        except OSError as error:
            self._out.trouble("the coordinator cannot be started again yet", error)

    def _dismiss_unstarted(self) -> None:
        """End those that are to leave before they have said hello: they have no state to save."""
        for member in self.roster.alive():
            if member.is_unneeded:
                self._crew.terminate(member.name)

    def _kill_hung(self, now: float) -> None:
        is_over = self.roster.finishing
        for hang in self._watchdog.look(self.roster.alive(), now, is_over=is_over):
            member = self.roster.get(hang.name)
            assert member is not None
            self._out.record("hang", worker=hang.name, phase=hang.phase, seconds=hang.seconds)
            self._aftermath.hung(member)
            self._crew.kill(hang.name)

    def _kill_overdue(self, now: float) -> None:
        """End whoever was asked to leave and does not."""
        limit = self.settings.drain_seconds
        for member in self.roster.alive():
            alone = member.leave is not None and now - member.leave > limit
            if (alone or self._end.is_overdue(now)) and member.killed is None:
                member.killed = "drain"
                self._end.killed()
                self._out.record("kill_overdue", worker=member.name)
                if not self._crew.kill(member.name):
                    self.roster.ended(member.name, -signal.SIGKILL)  # the machine there is silent

    def _missing(self) -> int:
        """Workers wanted on this machine that are not there."""
        # One that was killed for hanging is dealt with when it has ended, like any other death.
        here = [m for m in self.roster.alive() if not m.host and m.leave is None]
        local = sum(m.killed in (None, "hang") for m in here)
        return self.roster.wanted_local - local

    def _start_missing(self, now: float) -> None:
        if self.roster.stopping or self.roster.finishing:
            return
        for _ in range(self._missing() - self._aftermath.owed(now)):
            self._watch_script(now, at_once=True)
            member = self.roster.add()
            try:
                member.pid = self._crew.start(member.name, member.group)
            except OSError as error:
                self.roster.ended(member.name, FAILURE)
                self._aftermath.unstarted(member, error, now)
            else:
                self._out.record(
                    "worker_started", worker=member.name, pid=member.pid, **member.group_field
                )

    def _watch_script(self, now: float, *, at_once: bool = False) -> None:
        change = self._script.change(now, at_once=at_once)
        if change is not None:
            self._out.record("script_changed", **change)

    def _check_minimum(self, now: float) -> None:
        """Workers wait below the minimum by themselves; this catches a fleet that cannot."""
        settings = self.settings
        enough = len(self.roster.staying()) >= settings.minimum or self.roster.finishing
        if enough or self.roster.stopping or self._missing() > 0:
            self._thin_since = None
        elif self._thin_since is None:
            self._thin_since = now
        elif now - self._thin_since > settings.patience_seconds + settings.drain_seconds:
            self._aftermath.fail(RESUMABLE, f"fewer than {settings.minimum} workers for too long")

    # ---- what others ask for -------------------------------------------------------------------

    def _status(self) -> dict[str, object]:
        members = self.roster.members()
        alive = [m for m in members if m.alive]
        return {
            "run_dir": str(self.settings.run_dir),
            "pid": os.getpid(),
            "workers": len(self.roster.staying()),
            "stopping": self.roster.stopping,
            "step": max((get_number(m.row, "step", 0) for m in alive), default=0),
            **({} if self.settings.groups is None else {"group_sizes": self.roster.sizes()}),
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

    def _joined(self) -> dict[str, object]:
        settings = self.settings
        return {"resume": settings.resume, "checkpoint_seconds": settings.checkpoint_seconds}
