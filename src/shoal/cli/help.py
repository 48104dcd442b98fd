"""The examples in ``--help``, and the formatting that Typer has no setting for."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

import typer

HELP_OPTIONS = ["-h", "--help"]
EXAMPLES = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))


def prepare_help(command: Any, path: str = "shoal") -> None:
    """Give ``command`` and its subcommands their examples, and their flags no placeholder for a value."""
    command.epilog = f"Example: {EXAMPLES[path]}"
    for parameter in command.get_params(typer.Context(command, help_option_names=HELP_OPTIONS)):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
        elif parameter.param_type_name == "argument" and parameter.nargs == -1:
            # Typer adds the brackets and dots of an optional list.
            parameter.metavar = parameter.metavar and parameter.metavar.strip("[].")
    for name, subcommand in getattr(command, "commands", {}).items():
        prepare_help(subcommand, f"{path} {name}")
