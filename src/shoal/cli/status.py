"""``shoal status RUN``: show a run's workers, progress and last checkpoint."""

from __future__ import annotations

import contextlib
import json
import signal
import tempfile
import threading
import time
from pathlib import Path
from typing import Annotated, Any

import typer

from shoal._support.console import echo
from shoal._support.masking import showing_results
from shoal._support.processes import interrupt_on
from shoal._support.urls import parse_url
from shoal.errors import UsageError

WATCH_SECONDS = 2.0


def status(
    run: Annotated[
        Path, typer.Argument(metavar="RUN", help="A run directory or URL, or a name under runs/.")
    ],
    watch: Annotated[
        bool, typer.Option("--watch", help="Repeat every 2 s until the run ends.")
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print one JSON document per line.")
    ] = False,
    prometheus: Annotated[
        str | None,
        typer.Option(
            "--prometheus",
            metavar="[HOST:]PORT",
            help="Serve the status as Prometheus metrics until interrupted, by default on loopback.",
        ),
    ] = None,
) -> None:
    """Show a run's workers by machine, its progress, its goodput and its last durable checkpoint."""
    if prometheus is not None and (watch or as_json):
        raise UsageError("--prometheus prints no status. Omit --watch and --json.")
    with tempfile.TemporaryDirectory() as cache:
        if prometheus is None:
            _show(run, Path(cache), watch=watch, as_json=as_json)
        else:
            _export(run, Path(cache), prometheus)


def _read(run: Path, cache: Path) -> dict[str, Any]:
    from shoal.launcher.outputs.status import read_status
    from shoal.launcher.storage.bucket.copy import open_run

    with open_run(run, cache=cache) as directory:
        return read_status(directory)


def _export(run: Path, cache: Path, address: str) -> None:
    from shoal.launcher.outputs.prometheus import StatusCollector, serve_metrics

    collector = StatusCollector(run.absolute().name, lambda: _read(run, cache))
    with serve_metrics(address, collector) as url:
        echo(f"Serving the metrics of {parse_url(run) or run} at {url}.")
        with contextlib.suppress(KeyboardInterrupt), interrupt_on(signal.SIGTERM):
            threading.Event().wait()


def _show(run: Path, cache: Path, *, watch: bool, as_json: bool) -> None:
    from rich.console import Console

    from shoal.launcher.outputs.status import format_status

    found = None
    while True:
        try:
            found = _read(run, cache)
        except UsageError as error:
            if found is None:
                raise
            # A bucket's outage does not end the run.
            found |= {"state": "unreachable", "read_error": str(error)}
        if watch and not as_json:
            Console().clear()
        with showing_results():
            echo(json.dumps(found) if as_json else format_status(found))
        if not watch or found["state"] in ("finished", "stopped", "failed"):
            return
        time.sleep(WATCH_SECONDS)
