"""``shoal release RUN``: use devices again that were set aside."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from shoal._support.console import echo
from shoal.cli.resize import call_run


def release(
    run: Annotated[
        str, typer.Argument(metavar="RUN", help="A run directory or URL, or its name in runs/.")
    ],
    target: Annotated[
        str | None,
        typer.Argument(
            metavar="[DEVICE]", help="MACHINE:NUMBER, or MACHINE. By default, all devices."
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON document.")] = False,
) -> None:
    """Start workers again on devices that were set aside after repeated failures."""
    reply = call_run(run, "release", {"target": target or ""})
    echo(json.dumps(reply) if as_json else f"{run}: released {', '.join(reply['released'])}")
