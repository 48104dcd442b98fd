"""Serve a run's status in Prometheus' format.

The exporter is a process of its own, so its address outlasts a takeover, and it can report a run's failure.
It has no authentication. So it exports only numbers, the run's name, and labels from fixed lists.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from shoal._support.console import echo
from shoal.distributed.control.client import MAX_PORT
from shoal.distributed.control.http import join_address, split_address
from shoal.errors import UsageError

if TYPE_CHECKING:
    from prometheus_client.core import Metric

Status = dict[str, Any]

REFRESH_SECONDS = 1.0  # A status reads all of the run's journals.
STATES = ("running", "stopping", "unreachable", "stopped", "finished", "failed")
# The metric, its key in the status, and its help.
_VALUES = (
    ("step", "step", "Optimizer steps. In restart mode, those since the last start."),
    ("samples", "samples", "Samples that were trained."),
    ("planned_samples", "total_samples", "Samples of the whole run."),
    ("samples_per_second", "samples_per_second", "Recent throughput."),
    ("remaining_seconds", "remaining_seconds", "Estimated time to the end."),
    ("goodput_ratio", "goodput", "Share of the time that no failure, resize or takeover took."),
    ("workers", "worker_count", "Worker processes, including those that are starting."),
    ("wanted_workers", "wanted_workers", "Size that a growing batch or a waiting resize asks for."),
    ("stragglers", "stragglers", "Workers that compute much longer than the others."),
    ("devices_set_aside", "devices_set_aside", "Devices that are not used until shoal release."),
    ("restarts_total", "restarts", "Restarts of all ranks in restart mode, including resumes."),
    ("worker_failures_total", "worker_failures", "Workers that crashed, hung or were lost."),
    ("takeovers_total", "takeovers", "Changes of the supervisor's machine."),
    ("lost_steps", "lost_steps", "Steps that restart mode has discarded."),
    ("checkpoint_step", "checkpoint_step", "Step of the last durable checkpoint."),
    ("checkpoint_age_seconds", "checkpoint_age_seconds", "Age of the checkpoint to resume from."),
    (
        "checkpoint_write_seconds",
        "checkpoint_write_seconds",
        "Duration of the last periodic write.",
    ),
    ("uploads_failing", "uploads_failing", "1 while uploads to the run's bucket fail."),
)


class StatusCollector:
    """Turns the result of ``read`` into metrics. An unknown value has none. Thread-safe."""

    def __init__(self, run_name: str, read: Callable[[], Status]) -> None:
        self._run_name = run_name
        self._read = read
        self._lock = threading.Lock()
        self._values: Status = {}
        self._read_at = -math.inf
        self._error = ""

    def collect(self) -> Iterator[Metric]:
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

        with self._lock:
            if time.monotonic() - self._read_at > REFRESH_SECONDS:
                self._values = self._read_values()
                self._read_at = time.monotonic()
            values = self._values
        states = GaugeMetricFamily("shoal_state", "1 for the run's state.", labels=["run", "state"])
        for state in STATES:
            states.add_metric([self._run_name, state], state == values["state"])
        yield states
        for name, key, text in _VALUES:
            if values.get(key) is not None:
                family = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
                metric = family(f"shoal_{name}", text, labels=["run"])
                metric.add_metric([self._run_name], values[key])
                yield metric

    def _read_values(self) -> Status:
        try:
            status = self._read()
        except (UsageError, OSError) as error:  # The run may not exist yet, or its bucket is down.
            if str(error) != self._error:
                self._error = str(error)
                echo(f"shoal: {error}", err=True)
            return {"state": "unreachable"}
        self._error = ""
        values = status | {"uploads_failing": bool(status["upload_error"])}
        if status["has_supervisor"] or status["state"] in ("stopped", "finished", "failed"):
            values["worker_count"] = len(status["workers"])
            values["stragglers"] = sum(worker["is_straggler"] for worker in status["workers"])
            values["devices_set_aside"] = len(status["set_aside"])
        is_restart_mode = status["mode"] == "restart"
        values.pop("stragglers" if is_restart_mode else "restarts", None)
        return values


@contextlib.contextmanager
def serve_metrics(address: str, collector: StatusCollector) -> Iterator[str]:
    """Serve at ``[HOST:]PORT`` from threads, by default on loopback, and yield the URL."""
    try:
        from prometheus_client import CollectorRegistry, start_http_server
    except ImportError:
        raise UsageError(
            "--prometheus needs an extra. Run `pip install 'shoal[prometheus]'`."
        ) from None
    registry = CollectorRegistry()
    registry.register(collector)
    try:
        host, port = split_address(address)
        if not 0 <= port <= MAX_PORT:
            raise ValueError("the port is out of range")
        host = host or "127.0.0.1"
        server, _ = start_http_server(port, host, registry)
    except (ValueError, OSError) as error:
        raise UsageError(
            f"Cannot listen on --prometheus {address} ({error}). Use a free PORT, or HOST:PORT with an "
            "address of this machine."
        ) from None
    with server:
        try:
            yield f"http://{join_address(host, server.server_port)}/metrics"
        finally:
            server.shutdown()
