"""Turn the text of ``shoal run --sync`` into a sync rule and the options of its rounds."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import fields, replace
from typing import Any

from shoal._support.config import error_context, suggest
from shoal.distributed.control.overrides import parse_sync
from shoal.errors import UsageError
from shoal.fleet.strategies.factory import RoundOptions
from shoal.sync import AllReduce, SyncRule
from shoal.sync.conflicts import Feature, check_features, list_features
from shoal.sync.registry import RULES

_ROUND_KEYS = tuple(field.name for field in fields(RoundOptions))
_CONSTANTS = {"true": True, "false": False, "none": None}


def impose_sync(text: str, own: RoundOptions) -> tuple[SyncRule[Any], RoundOptions]:
    """Return the rule of ``--sync``, and the options that take the place of the script's ``own``.

    A trigger belongs to its rule, so the script's does not apply. Its other options stay unless they are given.

    Raises:
        UsageError: A key or a value is invalid, or the rule does not work with the trigger.

    Example:
        >>> rule, options = impose_sync("leader:pull=0.2,trigger=background", RoundOptions())
        >>> rule.pull, options.trigger
        (0.2, 'background')
    """
    name, settings = parse_sync(text)
    kind: Any = RULES[name]
    rule_keys = [field.name for field in fields(kind)]
    with error_context(f"--sync {text}"):
        for key in settings:
            if key not in (*rule_keys, *_ROUND_KEYS):
                raise UsageError(
                    f"{name} has no setting {key}. {suggest(key, [*rule_keys, *_ROUND_KEYS])}"
                )
        rule = kind(**{key: _read_value(settings[key]) for key in settings if key in rule_keys})
        given = {key: settings[key] for key in _ROUND_KEYS if key in settings}
        options = replace(own, **{"trigger": "fixed", **given})
        if isinstance(rule, AllReduce) and "trigger" in given:
            raise UsageError("All-reduce has no rounds that a trigger could start. Omit it.")
        features = list_features(rule, options.trigger)
        # One worker's statistics are their own mean, so only the workers can check those.
        check_features(features - {Feature.MEAN_STATISTICS})
    return rule, options


def _read_value(text: str) -> object:
    for convert in (int, float):
        with suppress(ValueError):
            return convert(text)
    return _CONSTANTS.get(text.lower(), text)
