"""The ``shoal report`` command."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from shoal._support.console import echo


def report(
    run: Annotated[
        Path, typer.Argument(metavar="RUN", help="A run directory or URL, or a name under runs/.")
    ],
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON document.")] = False,
) -> None:
    """Write a run's self-contained HTML report to RUN/report.html and print its path."""
    from shoal.errors import UsageError
    from shoal.launcher.storage.bucket.copy import open_run
    from shoal.report.run import load_run
    from shoal.report.run_page import write_run_page
    from shoal.report.text import summarize_run

    try:
        with open_run(run) as directory:
            loaded = load_run(directory, thinned=True)
            path = write_run_page(directory, loaded)
    except UsageError as error:
        echo(f"shoal report: {error}", err=True)
        raise typer.Exit(error.exit_code) from None
    except OSError as error:
        echo(f"shoal report: Cannot write the report: {error}", err=True)
        raise typer.Exit(1) from None
    document = {"report": str(path), "headline": summarize_run(loaded), "notes": loaded.notes}
    echo(json.dumps(document) if as_json else path)
