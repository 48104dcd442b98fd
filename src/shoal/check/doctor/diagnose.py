"""Diagnose common problems with a machine and a run."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from shoal._support.history import read_series
from shoal.check.doctor.findings import Check, worst
from shoal.check.doctor.machine import Machine, directory_checks, inspect_machine, machine_checks
from shoal.check.doctor.run_config import Config, configuration
from shoal.check.doctor.training import Outlook, config_checks, outlook
from shoal.errors import UsageError

__all__ = ["Check", "Machine", "Outlook", "examine", "outlook", "read_run", "worst"]


def examine(run: Path | None = None, *, machine: Machine | None = None) -> list[Check]:
    """Check this machine and, optionally, a run directory. Return all checks, passed or not.

    Args:
        machine: Facts to check instead of inspecting this machine.

    Raises:
        UsageError: ``run`` is not a readable run directory.
    """
    if run is None:
        return list(machine_checks(machine or inspect_machine()))
    config, control = read_run(run)
    facts = machine or inspect_machine(run, control)
    workers = config.get("workers")
    workers = workers if isinstance(workers, int) else 1
    return [
        *machine_checks(facts, workers=workers, device=str(config.get("device", ""))),
        *directory_checks(facts, config),
        *(config_checks(config, facts) if config else []),
    ]


def read_run(run: Path) -> tuple[Config, Config]:
    """Return a run's configuration and its ``control.json``. Either is empty if missing.

    Raises:
        UsageError: ``run`` is not a run directory, or a file is not a JSON object.
    """
    names = ("run.json", "control.json", "events.jsonl", "metrics")
    if not any((run / name).exists() for name in names):
        what = f"it contains none of {', '.join(names)}" if run.is_dir() else "no such directory"
        raise UsageError(
            f"{run} is not a run directory: {what}. Pass a directory written by `shoal run`."
        )
    events = run / "events.jsonl"
    rows = read_series(events) if events.exists() else []
    config = configuration(_read_object(run / "run.json"), rows)
    return config, _read_object(run / "control.json")


def _read_object(path: Path) -> Config:
    try:
        value = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise UsageError(f"{path} cannot be read as JSON ({error}).") from None
    if not isinstance(value, Mapping):
        raise UsageError(f"{path} must contain a JSON object, got a {type(value).__name__}.")
    return value
