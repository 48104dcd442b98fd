"""Describe Python signatures and command-line options as JSON data."""

import inspect

import typer

from shoal.cli import application


def describe_default(value):
    return repr(value) if isinstance(value, bool | int | float | str | None) else "..."


def describe_signature(function):
    """Return [name, kind, default] per parameter; the default is None if it is required."""
    return [
        [p.name, p.kind.name, None if p.default is p.empty else describe_default(p.default)]
        for p in inspect.signature(function).parameters.values()
    ]


def describe_commands(command=None, path="shoal"):
    """Map each option and positional argument to its default, or None if it is required."""
    command = command or typer.main.get_command(application())
    arguments = [p for p in command.params if p.param_type_name == "argument"]
    found = {}
    for p in command.params:
        names = [f"<{arguments.index(p)}>"] if p in arguments else p.opts + p.secondary_opts
        for name in names:
            found[f"{path} {name}"] = None if p.required else str(p.default)
    for name, child in getattr(command, "commands", {}).items():
        found |= describe_commands(child, f"{path} {name}")
    return found
