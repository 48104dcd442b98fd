"""Give the parameters of a command their flags and help, which are in ``options.toml``."""

from __future__ import annotations

import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, TypeVar, get_type_hints

import typer

CommandT = TypeVar("CommandT", bound=Callable[..., Any])

COMMANDS = tomllib.loads(Path(__file__).with_name("options.toml").read_text(encoding="utf-8"))


def with_options(
    command: str, check: Callable[[Any], Any] | None = None
) -> Callable[[CommandT], CommandT]:
    """Annotate a plain function for Typer from the table ``command``.

    A parameter with a ``flag`` is an option, and one without is an argument. Those that the table
    does not list keep their annotations. ``check`` validates each option that has a ``metavar``.
    """

    def annotate(function: CommandT) -> CommandT:
        hints = get_type_hints(function, include_extras=True)
        for name, entry in COMMANDS[command].items():
            settings = dict(entry)
            if flags := settings.pop("flag", "").split():
                info = typer.Option(
                    *flags, callback=check if "metavar" in entry else None, **settings
                )
            else:
                info = typer.Argument(**settings)
            hints[name] = Annotated[hints[name], info]
        function.__annotations__ = hints
        return function

    return annotate
