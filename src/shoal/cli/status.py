"""``shoal status RUN``: show a run's workers, progress and last checkpoint."""

from __future__ import annotations

import json
import tempfile
import time
from pathlib import Path
from typing import Annotated

import typer

from shoal._support.console import echo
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
) -> None:
    """Show a run's workers by machine, its progress, its goodput and its last durable checkpoint."""
    with tempfile.TemporaryDirectory() as cache:
        _show(run, Path(cache), watch=watch, as_json=as_json)


def _show(run: Path, cache: Path, *, watch: bool, as_json: bool) -> None:
    from rich.console import Console

    from shoal.launcher.outputs.status import format_status, read_status
    from shoal.launcher.storage.bucket.copy import open_run

    found = None
    while True:
        try:
            with open_run(run, cache=cache) as directory:
                found = read_status(directory)
        except UsageError as error:
            if found is None:
                raise
            # A bucket's outage does not end the run.
            found |= {"state": "unreachable", "read_error": str(error)}
        if watch and not as_json:
            Console().clear()
        echo(json.dumps(found) if as_json else format_status(found))
        if not watch or found["state"] in ("finished", "stopped", "failed"):
            return
        time.sleep(WATCH_SECONDS)
