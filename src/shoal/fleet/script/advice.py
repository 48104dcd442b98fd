"""Choose a message's advice. Under ``--adapt`` the user owns none of the code, only the command."""

from __future__ import annotations

from shoal._support.worker_env import worker_env

_RESTART_MODE = "If that affects the result, run without --adapt."


def advise(edit: str, command: str = _RESTART_MODE) -> str:
    """Return the end of a message, with a space before it.

    Args:
        edit: what to change in the script.
        command: what to do under ``--adapt`` instead, or "" if nothing is needed.
    """
    advice = command if worker_env.is_adapted else edit
    return f" {advice}" if advice else ""
