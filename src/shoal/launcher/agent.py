"""``shoal run --join``: run workers for a supervisor on another machine."""

from __future__ import annotations

import contextlib
import platform
import signal
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TextIO

from shoal._support.console import LiveDisplay
from shoal._support.fs import last_line
from shoal._support.journal import decode
from shoal.control.client import ControlClient, RequestRejected, versions
from shoal.control.http import listen
from shoal.errors import UsageError
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig
from shoal.launcher.display import event_line
from shoal.launcher.file_watchers import PreemptionNoticeFile, ScriptChangeWatcher
from shoal.launcher.processes import ProcessManager, SignalQueue, last_traceback
from shoal.launcher.restart_policy import FAILURE, INTERRUPTED, RESUMABLE, SUCCESS, USER_ERROR
from shoal.launcher.worker_group import LocalWorkerGroup
from shoal.launcher.worker_main import DIVERGED

ROWS_PER_POST = 500  # about 300 kB
MAX_READ_BYTES = 1 << 20

TICK_SECONDS = 0.2
POLL_SECONDS = 1.0
# After this much silence, the supervisor and its lighthouses are presumed dead.
SUPERVISOR_TIMEOUT_SECONDS = 60.0
RETRY_SECONDS = 0.5


class MetricsForwarder:
    """Sends new rows of ``metrics/NAME.jsonl`` to the supervisor, once each and in order.

    If this machine dies, its last rows are lost, but other participants also record those steps.
    """

    def __init__(self, client: ControlClient, run_dir: Path) -> None:
        self._client, self._metrics = client, run_dir / "metrics"
        self._sent: dict[str, tuple[int, int]] = {}

    def forward(self, name: str) -> None:
        """Send a worker's new rows. After ``OSError`` or ``RequestRejected``, the next call retries."""
        while True:
            offset, count = self._sent.get(name, (0, 0))
            complete = self._read_lines(name, offset)
            if not complete:
                return
            lines = complete.splitlines(keepends=True)[:ROWS_PER_POST]
            rows = [decode(line.decode()) for line in lines]
            self._client.call("metrics", {"name": name, "first": count, "rows": rows})
            self._sent[name] = offset + sum(map(len, lines)), count + len(lines)

    def _read_lines(self, name: str, offset: int) -> bytes:
        try:
            with (self._metrics / f"{name}.jsonl").open("rb") as file:
                file.seek(offset)
                new = file.read(MAX_READ_BYTES)
        except FileNotFoundError:
            return b""
        return new[: new.rfind(b"\n") + 1]


class NodeAgent:
    """Registers with the supervisor at ``address`` and keeps ``config.start`` workers running.

    Machines start in any order, so the agent waits ``gather_seconds`` for the supervisor. It
    replaces failed workers up to ``max_restarts`` times. Workers advertise ``advertise``, ``bind``,
    or the address from which this machine reaches the supervisor, in that order of preference.

    Logs stay on this machine. If the first machine has no workers, checkpoints are written here too
    and must be copied back before a resume, unless the run directory is shared.

    Raises:
        UsageError: The supervisor is unreachable or rejects the request, or the local address or
            directory is unusable.
    """

    def __init__(self, config: LaunchConfig, address: str, token: str, stream: TextIO) -> None:
        self._address = address
        self._print = LiveDisplay(stream).print
        self._client = ControlClient(address, token)
        with contextlib.ExitStack() as undo:
            undo.callback(self._client.close)
            # A shared directory can be recognized only after the supervisor has written to it.
            self._await_supervisor(config.gather_seconds)
            is_shared = rundir.is_shared(config.run_dir, token)
            if not is_shared:
                rundir.check_joined(config.run_dir)
            self._forwarder = None if is_shared else MetricsForwarder(self._client, config.run_dir)
            rundir.check_writable(config.run_dir)
            own_address = config.explicit_address
            if own_address:
                listen(own_address).close()
            # Write nothing until the supervisor has accepted this machine.
            self._joined, reply = self._register(config.start)
            undo.pop_all()
        seconds = reply.get("checkpoint_seconds")
        # The default, loopback, is unreachable from other machines.
        own_address = own_address or self._client.own_address
        self._config = replace(
            config,
            bind=own_address,
            advertise=own_address,
            resume=bool(reply.get("resume")),
            checkpoint_seconds=float(seconds) if isinstance(seconds, int | float) else 60.0,
        )
        self._signals = SignalQueue()
        self._process_manager = ProcessManager(config.python)
        self._process_manager.print_line = self._print
        self._workers = LocalWorkerGroup(self._config, self._process_manager, address, token)
        self._processes = self._workers.processes
        self._cancelled: set[str] = set()  # terminated before they connected
        self._notice = PreemptionNoticeFile(config.notice_file)
        self._script = ScriptChangeWatcher(config.train_script)
        self._restarts_left = config.max_restarts
        self._kill_at: float | None = None
        self._stopping = False
        self._polled_at = self._answered_at = time.monotonic()
        self._code = SUCCESS
        self._message = ""
        self._exit_codes: dict[str, int] = {}

    @property
    def summary(self) -> dict[str, object]:
        """The exit codes of the agent and its workers, after :meth:`run`."""
        return {"joined": self._address, "workers": self._exit_codes, "exit_code": self._code}

    def run(self) -> int:
        """Run until all local workers have exited and return the exit code."""
        try:
            for name, group in self._joined:
                self._start(name, group)
            while self._processes:
                self._handle_signals()
                self._poll_supervisor(time.monotonic())
                self._watch_script()
                self._reap()
                self._signals.wait(TICK_SECONDS)
        finally:
            self._process_manager.close()
            self._client.close()
            self._signals.close()
        if self._message:
            self._print(self._message)
        return self._code

    def _await_supervisor(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        announced = False
        while True:
            try:
                self._client.call("status")
                return
            except RequestRejected as error:
                raise UsageError(
                    f"The supervisor refused --join {self._address}: {error}"
                ) from None
            except OSError as error:
                if time.monotonic() + RETRY_SECONDS > deadline:
                    raise self._unreachable_error(error) from None
                if not announced:
                    self._print(f"Waiting up to {seconds:g} s for {self._address} ({error}).")
                    announced = True
                time.sleep(RETRY_SECONDS)

    def _unreachable_error(self, error: OSError) -> UsageError:
        return UsageError(
            f"Cannot reach a supervisor at --join {self._address} ({error}). Use the address "
            "in the run's control.json, and check the run's --bind and --advertise."
        )

    def _register(self, workers: int) -> tuple[list[tuple[str, int | None]], dict[str, object]]:
        """Return the ``(name, group)`` of each new worker and the supervisor's full reply."""
        body = {"workers": workers, "host": platform.node(), "versions": versions()}
        try:
            reply = self._client.call("join", body)
        except RequestRejected as error:
            raise UsageError(f"The supervisor refused --join {self._address}: {error}") from None
        except OSError as error:
            raise self._unreachable_error(error) from None
        names, groups = reply.get("names"), reply.get("groups")
        if not isinstance(names, list) or not isinstance(groups, list):
            return [], reply
        pairs = zip(names, groups, strict=True)
        return [
            (str(name), group if isinstance(group, int) else None) for name, group in pairs
        ], reply

    def _start(self, name: str, group: int | None) -> None:
        try:
            pid = self._workers.start(name, group)
        except OSError as error:
            self._code = self._exit_codes[name] = FAILURE
            self._message = f"{name} could not be started: {error.strerror or error}"
            self._report_exit(name, FAILURE)
        else:
            at = "" if group is None else f" · group {group}"
            self._print(f"[worker_started] worker {name} · pid {pid}{at}")

    def _handle_signals(self) -> None:
        now = time.monotonic()
        names = self._notice.poll()
        stops = self._signals.drain()
        if (stops or names == []) and not self._stopping:
            self._stopping = True
            self._kill_at = now + self._config.drain_seconds
            self._request_leave(list(self._processes))
        elif signal.SIGINT in stops:
            self._kill_at, self._code = now, INTERRUPTED
        elif names:
            self._request_leave([name for name in names if name in self._processes])
        if self._kill_at is not None and now >= self._kill_at:
            for process in self._processes.values():
                process.kill()

    def _request_leave(self, names: list[str]) -> None:
        for name in names:
            try:
                self._client.call("leave", {"name": name})
            except (OSError, RequestRejected):
                # The worker also treats SIGTERM as a leave request.
                self._workers.terminate(name)

    def _poll_supervisor(self, now: float) -> None:
        """Carry out the supervisor's kill orders and detect its loss."""
        if now - self._polled_at < POLL_SECONDS:
            return
        self._polled_at = now
        try:
            reply = self._client.call("orders", {"names": list(self._processes)})
        except (OSError, RequestRejected):
            if now - self._answered_at > SUPERVISOR_TIMEOUT_SECONDS:
                self._message = (
                    f"Lost the supervisor at {self._address} and stopped the local workers."
                )
                self._code, self._stopping, self._kill_at = RESUMABLE, True, now
            return
        self._answered_at = now
        self._stopping = self._stopping or reply.get("stopping") is True
        for name in self._local_names(reply, "kill"):
            self._workers.kill(name)
        for name in self._local_names(reply, "end"):
            self._cancelled.add(name)
            self._workers.terminate(name)
        for name in self._processes:
            self._forward(name)

    def _watch_script(self) -> None:
        change = self._script.poll(time.monotonic())
        if change is not None:
            self._print(event_line({"kind": "script_changed", **change}))

    def _local_names(self, reply: Mapping[str, object], key: str) -> list[str]:
        names = reply.get(key)
        return (
            [name for name in names if name in self._processes] if isinstance(names, list) else []
        )

    def _reap(self) -> None:
        for name, code in self._workers.reap():
            self._exit_codes[name] = code
            self._print(f"[worker_exited] worker {name} · code {code}")
            self._forward(name)
            rejoin = self._report_exit(name, code)
            if name not in self._cancelled:
                self._handle_exit(name, code, rejoin=rejoin)
            if rejoin and code != DIVERGED and not self._stopping:
                self._rejoin()

    def _report_exit(self, name: str, code: int) -> bool:
        """Report an exit and return whether the supervisor wants a replacement."""
        try:
            return self._client.call("exited", {"name": name, "code": code}).get("rejoin") is True
        except (OSError, RequestRejected):
            self._print(f"Could not report the exit of {name} to the supervisor.")
            return False

    def _forward(self, name: str) -> None:
        if self._forwarder is not None:
            with contextlib.suppress(OSError, RequestRejected):
                self._forwarder.forward(name)

    def _handle_exit(self, name: str, code: int, *, rejoin: bool) -> None:
        log = rundir.log_file(self._config.run_dir, name)
        if code in (SUCCESS, RESUMABLE) or self._stopping:
            self._code = max(self._code, RESUMABLE if code == RESUMABLE else SUCCESS)
        elif code == USER_ERROR or (code == DIVERGED and not rejoin):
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
            self._print(f"The worker is not replaced: {error}")
            return
        for name, group in joined:
            self._start(name, group)
