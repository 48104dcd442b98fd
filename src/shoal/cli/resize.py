"""``shoal resize RUN N``: change the number of workers of a running fleet."""

from __future__ import annotations

import json
from typing import Annotated, Any

import typer

from shoal._support.console import echo


def resize(
    run: Annotated[
        str, typer.Argument(metavar="RUN", help="A run directory or URL, or its name in runs/.")
    ],
    workers: Annotated[int, typer.Argument(metavar="N", help="The new number of workers.")],
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON document.")] = False,
    now: Annotated[
        bool,
        typer.Option(
            "--now", help="In restart mode: do not wait for the script's next checkpoint."
        ),
    ] = False,
) -> None:
    """Resize a running fleet. When it shrinks, the newest workers or the highest ranks leave gracefully.

    Under a growing batch, the size then stays until the run stops. In restart mode, a resize that would discard
    more than a minute of training waits for the script's next checkpoint. Under --adapt, the
    trainer saves its last step at once, and N must divide the batches of a step.
    """
    reply = call_run(run, "resize", {"workers": workers, "now": now})
    if as_json:
        echo(json.dumps(reply))
    else:
        echo(f"{run}: workers {reply['workers_before']} → {reply['workers_after']}")
        for note in reply.get("notes", ()):
            echo(note)


def call_run(run: str, route: str, body: dict[str, object]) -> dict[str, Any]:
    """Call the supervisor of a run, or raise ``UsageError``."""
    from shoal._support.urls import parse_url
    from shoal.distributed.control.client import ControlClient, RequestRejected
    from shoal.errors import UsageError
    from shoal.launcher.rundir import find_control
    from shoal.launcher.storage.bucket.copy import find_supervisor

    if url := parse_url(run):
        supervisor = find_supervisor(url)
        address, token = supervisor.address, supervisor.token
    else:
        address, token = find_control(run)
    client = ControlClient(address, token)
    try:
        return client.call(route, body)
    except RequestRejected as error:
        raise UsageError(f"{run}: {error}") from None
    except OSError as error:
        raise UsageError(
            f"{run} is not running any more ({error}). See its summary.json."
        ) from None
    finally:
        client.close()
