"""Tell the worker's entry point that the script's set-up is over. The fleet cannot import the launcher."""

from __future__ import annotations

from collections.abc import Callable

on_setup_end: list[Callable[[], object]] = []


def end_setup() -> None:
    """Call each function of ``on_setup_end`` once."""
    while on_setup_end:
        on_setup_end.pop()()
