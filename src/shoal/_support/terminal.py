"""A pseudo-terminal between a worker and its log, so that the script draws as it does in a terminal."""

from __future__ import annotations

import contextlib
import os
import select
import termios
import threading
from typing import IO

_RESIZE_SECONDS = 0.5


class LoggedTerminal:
    """Copies what is written to :attr:`output` into ``log``, which it then owns.

    It keeps the size of the real terminal with the descriptor ``screen``. Raises ``OSError`` if the
    system has no pseudo-terminal left.
    """

    def __init__(self, log: IO[bytes], screen: int) -> None:
        self._master, slave = os.openpty()
        self.output = open(slave, "wb")  # noqa: SIM115
        self._log = log
        self._screen = screen
        self._is_closing = False
        modes = termios.tcgetattr(slave)
        modes[1] &= ~termios.OPOST  # The log gets "\n", not "\r\n".
        termios.tcsetattr(slave, termios.TCSANOW, modes)
        self._copy_size()
        self._thread = threading.Thread(target=self._copy, name="shoal-terminal", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Finish copying after the worker has exited."""
        self.output.close()
        # A process that has left the worker's group may keep the terminal open, and keep writing.
        self._is_closing = True
        self._thread.join(2 * _RESIZE_SECONDS)

    def _copy(self) -> None:
        with contextlib.suppress(OSError):  # Reading fails once all writers are gone.
            while True:
                if select.select([self._master], [], [], _RESIZE_SECONDS)[0]:
                    if not (data := os.read(self._master, 1 << 16)):
                        break
                    with contextlib.suppress(OSError):  # A full disk must not block the worker.
                        os.write(self._log.fileno(), data)
                elif self._is_closing:
                    break
                self._copy_size()
        os.close(self._master)
        self._log.close()

    def _copy_size(self) -> None:
        with contextlib.suppress(termios.error):
            termios.tcsetwinsize(self._master, termios.tcgetwinsize(self._screen))
