"""Read the training configuration from ``run.json``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from shoal.errors import UsageError

Config = Mapping[str, object]


def configuration(document: Config, events: Iterable[Config] = ()) -> Config:
    """Flatten the workers' configuration and the launcher's options into one mapping.

    Args:
        document: ``run.json``, either the configuration itself or ``{"config": ...}`` plus launcher
            options. Conflicting options get the suffix ``_asked``.
        events: The last ``describe`` event is used if ``document`` has no configuration, as in runs
            without a supervisor.

    Example:
        >>> configuration({"config": {"workers": 3}, "workers": "1:4", "command": ["x"]})
        {'workers': 3, 'workers_asked': '1:4', 'command': ['x']}
    """
    described = document.get("config")
    if not isinstance(described, Mapping) and "model" not in document:
        rows = [row["config"] for row in events if row.get("kind") == "describe"]
        described = rows[-1] if rows else None
    if not isinstance(described, Mapping):
        return document
    asked = {
        f"{key}_asked" if key in described else key: value
        for key, value in document.items()
        if key != "config"
    }
    return {**described, **asked}


def get_section(config: Config, key: str) -> Config:
    """Return a nested object, or an empty one if it is missing."""
    value = config.get(key)
    return value if isinstance(value, Mapping) else {}


def get_integer(config: Config, key: str, *, minimum: int = 1) -> int:
    """Return an integer of at least ``minimum``, or raise ``UsageError``."""
    value = config.get(key)
    if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
        raise UsageError(
            f"run.json has {key} = {value!r}. Expected an integer of at least {minimum}. Check "
            "whether another version of shoal wrote this run."
        )
    return value
