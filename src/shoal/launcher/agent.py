"""What workers on a joined machine write about their steps, sent on to the run's first supervisor.

There it is stored as if they had written it in the run's own directory, so that the summary and the
report know every step. A machine that is killed takes its last seconds of rows along; the steps in
them are known all the same if a worker elsewhere took part in them.
"""

from __future__ import annotations

import contextlib
import platform
import signal
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TextIO

from shoal._support.journal import decode
from shoal.control.client import ControlClient, RequestRejected, versions
from shoal.control.http import listen
from shoal.errors import UsageError
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig
from shoal.launcher.display import event_line
from shoal.launcher.file_watchers import PreemptionNoticeFile, ScriptChangeWatcher
from shoal.launcher.processes import ProcessManager, SignalQueue, last_line, last_traceback
from shoal.launcher.restart_policy import FAILURE, INTERRUPTED, RESUMABLE, SUCCESS, USER_ERROR
from shoal.launcher.worker_group import LocalWorkerGroup
from shoal.launcher.worker_main import DIVERGED

ROWS_PER_POST = 500  # some 300 KB
LARGEST_READ_BYTES = 1 << 20


class MetricsForwarder:
    """Sends new rows of ``metrics/NAME.jsonl``, each once and in order.

    Args:
        client: speaks to the first supervisor.
        run_dir: this machine's run directory.
    """

    def __init__(self, client: ControlClient, run_dir: Path) -> None:
        self._client, self._metrics = client, run_dir / "metrics"
        self._sent: dict[str, tuple[int, int]] = {}

    def forward(self, name: str) -> None:
        """Send what is new of one worker.

        Raises:
            OSError: the supervisor cannot be reached; the next call sends it again.
            Refused: it does not take them.
        """
        while True:
            offset, count = self._sent.get(name, (0, 0))
            whole = self._whole_lines(name, offset)
            if not whole:
                return
            lines = whole.splitlines(keepends=True)[:ROWS_PER_POST]
            rows = [decode(line.decode()) for line in lines]
            self._client.call("metrics", {"name": name, "first": count, "rows": rows})
            self._sent[name] = offset + sum(map(len, lines)), count + len(lines)

    def _whole_lines(self, name: str, offset: int) -> bytes:
        try:
            with (self._metrics / f"{name}.jsonl").open("rb") as file:
                file.seek(offset)
                new = file.read(LARGEST_READ_BYTES)
        except FileNotFoundError:
            return b""
        return new[: new.rfind(b"\n") + 1]


"""``shoal run --join``: workers on this machine for a fleet whose supervisor runs on another."""


TICK_SECONDS = 0.2
ORDERS_SECONDS = 1.0
# A supervisor that does not answer for so long is gone; so is the coordinator beside it.
LOST_SECONDS = 60.0
RETRY_SECONDS = 0.5


class NodeAgent:
    """Registers with a running supervisor and keeps ``settings.start`` workers here.

    The machines of a job start in any order, so a supervisor that is not there yet is waited for, for
    ``settings.gather_seconds``. A dead worker is replaced under a new name, ``settings.max_restarts``
    times. Workers here leave in order on a stop signal or notice; a second interrupt kills them.

    Workers of other machines reach those here under ``settings.advertise``, or ``bind``; where neither is
    said, under the address from which this machine reaches the supervisor.

    Their logs stay in this machine's run directory; their metrics are sent on as well. Checkpoints are
    written by a worker of the first machine as long as it has one, and else here: then they, and what
    the script saves, are to be fetched from here before a resume there. A directory that both machines
    share, given to both as ``--run-dir``, holds everything in one place.

    Args:
        settings: of the workers; ports and scripts are the supervisor's own.
        address: ``HOST:PORT`` of its control endpoint.
        token: the run's secret.
        stream: where lines go.

    Raises:
        UsageError: no supervisor there, a wrong token, other versions, no room in the fleet, an address
            that is not this machine's, or a directory with checkpoints of another run.
    """

    def __init__(self, settings: LaunchConfig, address: str, token: str, stream: TextIO) -> None:
        self._address, self._token, self._stream = address, token, stream
        self._client = ControlClient(address, token)
        with contextlib.ExitStack() as undo:
            undo.callback(self._client.close)
            # The run's own directory, if it is this one, is known by what the supervisor has left there.
            self._await_supervisor(settings.gather_seconds)
            is_shared = rundir.is_shared(settings.run_dir, token)
            if not is_shared:
                rundir.check_joined(settings.run_dir)
            self._forwarder = (
                None if is_shared else MetricsForwarder(self._client, settings.run_dir)
            )
            rundir.check_writable(settings.run_dir)
            own_address = settings.told_address
            if own_address:
                listen(own_address).close()
            # Nothing is written before the fleet has said yes.
            self._joined, reply = self._register(settings.start)
            undo.pop_all()
        seconds = reply.get("checkpoint_seconds")
        # At loopback, a run's default, workers of other machines would find themselves.
        own_address = own_address or self._client.own_address
        self._settings = replace(
            settings,
            bind=own_address,
            advertise=own_address,
            resume=bool(reply.get("resume")),
            checkpoint_seconds=float(seconds) if isinstance(seconds, int | float) else 60.0,
        )
        self._signals = SignalQueue()
        self._nursery = ProcessManager(settings.python)
        self._nursery.say = self._say
        self._crew = LocalWorkerGroup(self._settings, self._nursery, address, token)
        self._processes = self._crew.processes
        self._unneeded: set[str] = set()  # ended before they had begun
        self._notice = PreemptionNoticeFile(settings.notice_file)
        self._script = ScriptChangeWatcher(settings.train_script)
        self._restarts_left = settings.max_restarts
        self._kill_at: float | None = None
        self._stopping = False
        self._asked_at = self._answered_at = time.monotonic()
        self._code = SUCCESS
        self._message = ""
        self._ended: dict[str, int] = {}

    @property
    def summary(self) -> dict[str, object]:
        """What became of the workers here, once :meth:`run` has ended."""
        return {"joined": self._address, "workers": self._ended, "exit_code": self._code}

    def run(self) -> int:
        """Keep the workers until all have ended; the exit status."""
        try:
            for name, group in self._joined:
                self._start(name, group)
            while self._processes:
                self._obey_signals()
                self._obey_orders(time.monotonic())
                self._watch_script()
                self._reap()
                self._signals.wait(TICK_SECONDS)
        finally:
            self._nursery.close()
            self._client.close()
            self._signals.close()
        if self._message:
            self._say(self._message)
        return self._code

    def _await_supervisor(self, seconds: float) -> None:
        """Return when there is one."""
        given_up_at = time.monotonic() + seconds
        is_told = False
        while True:
            try:
                self._client.call("status")
                return
            except RequestRejected as error:
                raise UsageError(f"--join {self._address}: refused: {error}") from None
            except OSError as error:
                if time.monotonic() + RETRY_SECONDS > given_up_at:
                    raise self._unanswered(error) from None
                if not is_told:
                    self._say(f"waiting for {self._address}, at most {seconds:g} s ({error})")
                    is_told = True
                time.sleep(RETRY_SECONDS)

    def _unanswered(self, error: OSError) -> UsageError:
        return UsageError(
            f"--join {self._address}: no supervisor answers there ({error}); it is the address in the run's "
            "control.json, and must be reachable from here (--bind, --advertise)"
        )

    def _register(self, workers: int) -> tuple[list[tuple[str, int | None]], dict[str, object]]:
        """Be given names, and groups in a run that has some."""
        body = {"workers": workers, "host": platform.node(), "versions": versions()}
        try:
            reply = self._client.call("join", body)
        except RequestRejected as error:
            raise UsageError(f"--join {self._address}: refused: {error}") from None
        except OSError as error:
            raise self._unanswered(error) from None
        names, groups = reply.get("names"), reply.get("groups")
        if not isinstance(names, list) or not isinstance(groups, list):
            return [], reply
        pairs = zip(names, groups, strict=True)
        return [
            (str(name), group if isinstance(group, int) else None) for name, group in pairs
        ], reply

    def _start(self, name: str, group: int | None) -> None:
        try:
            pid = self._crew.start(name, group)
        except OSError as error:
            self._code = self._ended[name] = FAILURE
            self._message = f"{name} could not be started: {error.strerror or error}"
            self._report_end(name, FAILURE)
        else:
            at = "" if group is None else f" · group {group}"
            self._say(f"[worker_started] worker {name} · pid {pid}{at}")

    def _obey_signals(self) -> None:
        now = time.monotonic()
        names = self._notice.take()
        stops = self._signals.take()
        if (stops or names == []) and not self._stopping:
            self._stopping = True
            self._kill_at = now + self._settings.drain_seconds
            self._ask_to_leave(list(self._processes))
        elif signal.SIGINT in stops:
            self._kill_at, self._code = now, INTERRUPTED
        elif names:
            self._ask_to_leave([name for name in names if name in self._processes])
        if self._kill_at is not None and now >= self._kill_at:
            for process in self._processes.values():
                process.kill()

    def _ask_to_leave(self, names: list[str]) -> None:
        for name in names:
            try:
                self._client.call("leave", {"name": name})
            except (OSError, RequestRejected):
                # Without the supervisor the worker's own signal handler does the same.
                self._crew.terminate(name)

    def _obey_orders(self, now: float) -> None:
        """Kill workers that the supervisor found hung; notice when it is gone."""
        if now - self._asked_at < ORDERS_SECONDS:
            return
        self._asked_at = now
        try:
            reply = self._client.call("orders", {"names": list(self._processes)})
        except (OSError, RequestRejected):
            if now - self._answered_at > LOST_SECONDS:
                self._message = (
                    f"the supervisor at {self._address} is gone; workers here were ended"
                )
                self._code, self._stopping, self._kill_at = RESUMABLE, True, now
            return
        self._answered_at = now
        self._stopping = self._stopping or reply.get("stopping") is True
        for name in self._named(reply, "kill"):
            self._crew.kill(name)
        for name in self._named(reply, "end"):
            self._unneeded.add(name)
            self._crew.terminate(name)
        for name in self._processes:
            self._forward(name)

    def _watch_script(self) -> None:
        change = self._script.change(time.monotonic())
        if change is not None:
            self._say(event_line({"kind": "script_changed", **change}))

    def _named(self, reply: Mapping[str, object], key: str) -> list[str]:
        """The workers of this machine that an order names."""
        names = reply.get(key)
        return (
            [name for name in names if name in self._processes] if isinstance(names, list) else []
        )

    def _reap(self) -> None:
        for name, code in self._crew.take_ended():
            self._ended[name] = code
            self._say(f"[worker_exited] worker {name} · code {code}")
            self._forward(name)
            anew = self._report_end(name, code)
            if name not in self._unneeded:
                self._after_end(name, code, anew=anew)
            if anew and code != DIVERGED and not self._stopping:
                self._rejoin()

    def _report_end(self, name: str, code: int) -> bool:
        """Tell it; whether another one is to start for it: in a smaller group, or as its group begins again."""
        try:
            return self._client.call("exited", {"name": name, "code": code}).get("rejoin") is True
        except (OSError, RequestRejected):
            self._say(f"{name}: its end could not be reported")
            return False

    def _forward(self, name: str) -> None:
        if self._forwarder is not None:
            with contextlib.suppress(OSError, RequestRejected):
                self._forwarder.forward(name)

    def _after_end(self, name: str, code: int, *, anew: bool) -> None:
        log = rundir.log_file(self._settings.run_dir, name)
        if code in (SUCCESS, RESUMABLE) or self._stopping:
            self._code = max(self._code, RESUMABLE if code == RESUMABLE else SUCCESS)
        elif code == USER_ERROR or (code == DIVERGED and not anew):
            self._code = USER_ERROR if code == USER_ERROR else FAILURE
            self._message, self._restarts_left = last_line(log), 0
        elif self._restarts_left > 0:
            self._restarts_left -= 1
            self._rejoin()
        else:
            self._code, self._message = FAILURE, last_traceback(log)

    def _rejoin(self) -> None:
        try:
            joined, _ = self._register(1)
        except UsageError as error:
            self._say(f"not replaced: {error}")
            return
        for name, group in joined:
            self._start(name, group)

    def _say(self, text: str) -> None:
        with contextlib.suppress(OSError):  # nobody reads it
            print(text, file=self._stream, flush=True)
