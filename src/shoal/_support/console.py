"""Progress output that is redrawn in place on a terminal and printed as lines elsewhere."""

from __future__ import annotations

import contextlib
import math
import re
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, TextIO

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.live import Live

_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


def escape_controls(text: str) -> str:
    """Make control characters visible, except tabs and line breaks. Valid JSON stays valid.

    Names from files and directories could otherwise send commands to the terminal.
    """
    return _CONTROLS.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def strip_styles(text: str) -> str:
    """Remove the sequences that set colors and move the cursor."""
    return _ESCAPE_SEQUENCE.sub("", text)


def echo(text: object = "", *, err: bool = False) -> None:
    """Print a command's output. All of it goes through this function or :class:`LiveDisplay`."""
    stream = sys.stderr if err else sys.stdout
    print(escape_controls(str(text)), file=stream, flush=True)


class LiveDisplay:
    """A rate-limited status display with log lines above it.

    Write errors are ignored, so that a closed terminal or pipe does not stop the work.

    Args:
        stream: Defaults to standard error.
        refresh_seconds: Minimum time between redraws on a terminal.
        line_seconds: Minimum time between status lines on other streams. None prints only
            forced updates there.
    """

    def __init__(
        self,
        stream: TextIO | None = None,
        *,
        refresh_seconds: float = 0.25,
        line_seconds: float | None = 5.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._stream = stream or sys.stderr
        self.is_terminal = self._stream.isatty()
        self._interval = refresh_seconds if self.is_terminal else line_seconds
        self._clock = clock
        self._updated_at = -math.inf
        self._last_status = ""
        self._live: Live | None = None

    @property
    def due(self) -> bool:
        """Whether an update would be shown now. Check it before computing a costly status."""
        return self._interval is not None and self._clock() - self._updated_at >= self._interval

    def update(
        self,
        status: str,
        render: Callable[[], RenderableType] | None = None,
        *,
        force: bool = False,
    ) -> None:
        """Show ``status``, or ``render()`` on a terminal, if an update is due or forced."""
        if not (force or self.due):
            return
        self._updated_at = self._clock()
        if self.is_terminal:
            self._draw(escape_controls(status) if render is None else render())
        elif status and status != self._last_status:
            self.print(status)
        self._last_status = status

    def print(self, text: str) -> None:
        """Print a permanent line above the status."""
        text = escape_controls(text)
        with contextlib.suppress(OSError):
            if self._live is None:
                print(text, file=self._stream, flush=True)
            else:
                self._live.console.print(text, soft_wrap=True)

    def close(self) -> None:
        """Restore the terminal and leave the last status on it."""
        live, self._live = self._live, None
        if live is not None:
            with contextlib.suppress(OSError):
                live.stop()

    def __enter__(self) -> LiveDisplay:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def _draw(self, content: RenderableType) -> None:
        from rich.console import Console
        from rich.live import Live

        with contextlib.suppress(OSError):
            if self._live is None:
                # Users' names may contain brackets and colons, so markup is off.
                console = Console(file=self._stream, markup=False, highlight=False, emoji=False)
                self._live = Live(
                    console=console, auto_refresh=False, redirect_stdout=sys.stdout.isatty()
                )
                self._live.start()
            self._live.update(content, refresh=True)
