"""The examples in ``--help``, and the formatting that Typer has no setting for."""

from __future__ import annotations

from typing import Any

import typer

HELP_OPTIONS = ["-h", "--help"]
EXAMPLES = {
    "shoal": "shoal run --workers 4 train.py",
    "shoal run": "shoal run --workers 1:4 train.py --epochs 3",
    "shoal check": "shoal check train.py --epochs 3",
    "shoal status": "shoal status runs/train-1 --watch",
    "shoal resize": "shoal resize runs/train-1 2",
    "shoal release": "shoal release runs/train-1 node7:3",
    "shoal recipes": "shoal recipes resnet8-cifar10",
    "shoal advise": "shoal advise studies/train --link 10gbe",
    "shoal simulate": "shoal simulate simulation.toml --out simulation",
    "shoal report": "shoal report runs/train-1",
    "shoal doctor": "shoal doctor runs/train-1",
    "shoal study": "shoal study run train.py --goal 'loss<0.3'",
    "shoal study plan": "shoal study plan examples/study_digits.toml",
    "shoal study run": "shoal study run train.py --goal 'loss<0.3' -- --epochs 3",
    "shoal study status": "shoal study status studies/train",
    "shoal study curve": "shoal study curve studies/train",
    "shoal study export": "shoal study export studies/train exported --csv",
    "shoal study import": "shoal study import results.csv studies/imported",
    "shoal study recenter": "shoal study recenter studies/digits",
    "shoal study compare": "shoal study compare studies/adam studies/sgd",
    "shoal reproduce": "shoal reproduce dynamic",
    "shoal reproduce dynamic": "shoal reproduce dynamic --out dynamic",
    "shoal reproduce batch-size": "shoal reproduce batch-size --out batch-size",
    "shoal reproduce leader": "shoal reproduce leader --out leader",
    "shoal reproduce models": "shoal reproduce models --out models",
    "shoal reproduce cifar10": "shoal reproduce cifar10 --out results/cifar10",
    "shoal reproduce loop": "shoal reproduce loop --out loop",
}
"""The example that ends each command's ``--help``."""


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
