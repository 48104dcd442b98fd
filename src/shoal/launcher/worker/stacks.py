"""Get the Python stack of a hung worker.

A signal handler in C writes it to the worker's log, so this works while native code holds the GIL.
"""

from __future__ import annotations

import faulthandler
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from shoal._support.fs import read_tail
from shoal._support.patches import Patch
from shoal._support.processes import STACK_SIGNAL

_HEADER = "Stack (most recent call first):\n"
_WAIT_SECONDS = 1.0
_POLL_SECONDS = 0.05

_HANDLER = Patch(
    "The handler of `SIGRTMAX-1`",
    active="Under `shoal run`",
    purpose="A hung worker prints its Python stack before it is killed.",
)


def print_stack_on_signal() -> None:
    """Install the handler. It prints the thread that gets the signal, so send that to the main thread."""
    faulthandler.register(STACK_SIGNAL, file=2, all_threads=False)
    _HANDLER.track(lambda: faulthandler.unregister(STACK_SIGNAL))


def fetch_stacks(logs: Mapping[str, Path], send: Callable[[str, int], None]) -> dict[str, str]:
    """Return the stacks of the workers with these logs. It is empty for one that does not react in time."""
    for name in logs:
        send(name, STACK_SIGNAL)
    deadline = time.monotonic() + _WAIT_SECONDS
    stacks: dict[str, str] = {}
    while logs and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
        before = stacks
        stacks = {name: _read_stack(log) for name, log in logs.items()}
        if stacks == before and all(stacks.values()):  # The handler writes in many pieces.
            break
    return stacks


def _read_stack(log: Path) -> str:
    _, header, rest = read_tail(log).rpartition(_HEADER)
    frames = [line for line in rest.splitlines() if line.startswith("  File ")]
    return header + "\n".join(frames) if header else ""
