"""Find out whether a script takes the advised ``TrainingArguments`` from its command line.

``HfArgumentParser`` is one of argparse's parsers, and so is a tool's own copy of it, such as TRL's.
"""

from __future__ import annotations

import argparse
import functools
import sys
from typing import Any

from shoal._support.patches import Patch

_PARSER = Patch(
    "`argparse.ArgumentParser.parse_known_args`",
    active="In the trials of a Hugging Face trainer",
    purpose="Notes whether the advised arguments can be added to the script's command line.",
)
_ADVISED = (
    "learning_rate",
    "warmup_steps",
    "max_steps",
    "lr_scheduler_type",
    "per_device_train_batch_size",
    "gradient_accumulation_steps",
)

_parsed: list[list[Any]] = []  # the advised values of each result


def watch_parsers() -> None:
    parse = argparse.ArgumentParser.parse_known_args

    @functools.wraps(parse)
    def parse_and_note(parser: Any, args: Any = None, namespace: Any = None) -> Any:
        result, others = parse(parser, args, namespace)
        # A tool may first take some words for itself, as TRL takes --config.
        is_command_line = args is None or set(args) <= set(sys.argv)
        if is_command_line and hasattr(result, "lr_scheduler_kwargs"):  # A cool-down needs that.
            _parsed.append(_read_advised(result))
        return result, others

    _PARSER.set(argparse.ArgumentParser, "parse_known_args", parse_and_note)


def are_flags(args: object) -> bool:
    """Whether the command line has all advised arguments, and ``args`` has their values from there."""
    return _read_advised(args) in _parsed


def _read_advised(args: object) -> list[Any]:
    return [getattr(args, name, None) for name in _ADVISED]
