"""Export a study in the directory layout released with Shallue et al. 2019.

Each search becomes a BATCH directory. Several repeats become ``repeat_0/``, ``repeat_1/``, and so
on. Confirmations are omitted. ``train_steps`` is the search's horizon, and trials that stopped
earlier are INCOMPLETE. Lower bounds go to ``bounds.csv`` and leave their measurement cell empty.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from shoal._support.names import format_csv, safe_filename
from shoal.errors import UsageError
from shoal.study.analysis.tables import SearchData, StudyTables
from shoal.study.storage import archive
from shoal.study.trials.records import CONFIRM, Curve


def export(study: StudyTables, directory: Path) -> int:
    """Export a study and return the number of trials written.

    The archive's dataset is named after the workload, and its model after the study.

    Raises:
        UsageError: The directory is not empty, or the study has no trials.
    """
    if directory.exists() and any(directory.iterdir()):
        raise UsageError(f"{directory} is not empty. Export to another directory.")
    searches = [key for key in study.searches if key.repeat != CONFIRM]
    if not searches:
        raise UsageError("The study has no trials, so there is nothing to export. Run it first.")
    dataset = _as_name(study.spec.get("workload", "dataset"))
    model = _as_name(study.spec.get("name", "model"))
    several = len({key.repeat for key in searches}) > 1
    optimizers = _optimizers(study)
    for data in map(study.__getitem__, searches):
        group = f"repeat_{data.key.repeat}" if several else ""
        batch = data.key.global_batch
        optimizer = optimizers[data.key.curve]
        place = Path(directory, group, dataset, model, safe_filename(optimizer), str(batch))
        place.mkdir(parents=True)
        facts = {"batch_size": batch, "dataset": dataset, "model": model, "optimizer": optimizer}
        facts |= _describe_search(study.spec, data)
        (place / "study.json").write_text(json.dumps(facts, indent=2))
        for i, trial in enumerate(data.trials):
            _write_trial(place / str(trial.id), data, i, facts)
    return sum(len(study[key].trials) for key in searches)


def _as_name(value: object) -> str:
    """Derive a directory name from a study name or a workload reference."""
    name = str(value).rsplit("/", 1)[-1].rsplit(":", 1)[-1]
    return re.sub(r"[^A-Za-z0-9_.-]+", "_", name).strip("._") or "unnamed"


def _optimizers(study: StudyTables) -> dict[str, str]:
    """Name each curve's directory after its optimizer, or after the curve if that is ambiguous."""
    curves: Any = study.spec.get("curves", {})
    ours = {curve: str(curves.get(curve, {}).get("optimizer", curve)) for curve in study.curves()}
    names = {curve: archive.RELEASED_OPTIMIZERS.get(name, name) for curve, name in ours.items()}
    taken = list(names.values())
    return {c: name if taken.count(name) == 1 else c for c, name in names.items()}


def _describe_search(spec: Mapping[str, Any], data: SearchData) -> dict[str, Any]:
    """Return the keys of a search's ``study.json`` that follow its names. ``spec`` may be empty."""
    budget = spec.get("budget", {})
    curve = spec.get("curves", {}).get(data.key.curve, {})
    space = curve.get("space_at", {}).get(str(data.key.global_batch), curve.get("space", {}))
    last = max((trained.step for trained in data.curves), default=0)
    return {
        "early_stopping": not budget.get("full"),
        "train_steps": budget.get("max_steps", last) if data.end is None else data.end,
        "parameter_configs": archive.parameter_configs(space),
        archive.EXTENSION_KEY: {
            "group": "",
            "curve": data.key.curve,
            "repeat": data.key.repeat,
            "end": data.end,
            "state": data.state,
            "draws": data.draws,
        },
    }


def _status(curve: Curve, outcome: str | None, steps: int) -> str:
    if outcome == "diverged" or curve.diverged_at is not None:
        return archive.INFEASIBLE
    if outcome in ("crashed", "preempted") or curve.step < steps:
        return archive.INCOMPLETE
    return archive.COMPLETE


def _write_trial(place: Path, data: SearchData, i: int, facts: Mapping[str, Any]) -> None:
    place.mkdir()
    trial, curve, outcome = data.trials[i], data.curves[i], data.outcomes[i]
    ours = {
        "outcome": None if outcome is None else str(outcome),
        "attempt": data.attempts[i] if data.attempts else "",
        "engine": data.engines[i] if data.engines else "",
        "seed": trial.seed,
        "address": trial.address,
        "unit": list(trial.unit),
        "diverged_at": [e.step for e in curve.evaluations if e.diverged],
    }
    metadata = {
        "trial_id": trial.id,
        "status": _status(curve, outcome, facts["train_steps"]),
        "steps": max(curve.step, 0),
        "parameters": {
            archive.RELEASED_PARAMETERS.get(n, n): v for n, v in trial.parameters.items()
        },
        "_internal_study_name": "/".join(str(facts[k]) for k in ("dataset", "model", "optimizer")),
        "_internal_trial_id": trial.id,
        archive.EXTENSION_KEY: ours,
    }
    (place / "metadata.json").write_text(json.dumps(metadata))
    measurements, bounds = _tables(curve)
    (place / "measurements.csv").write_text(measurements)
    if bounds:
        (place / "bounds.csv").write_text(bounds)


def _tables(curve: Curve) -> tuple[str, str]:
    """Return the text of ``measurements.csv`` and of ``bounds.csv``, which may be empty."""
    names = sorted({name for evaluation in curve.evaluations for name in evaluation.metrics})
    rows: list[list[object]] = [["step", *names]]
    bounds: list[list[object]] = [["step", "metric", "value", "bound"]]
    for evaluation in curve.evaluations:
        cells = dict.fromkeys(names, "")
        for name, (value, bound) in sorted(evaluation.metrics.items()):
            if bound == "=" or not math.isfinite(value):
                cells[name] = repr(float(value))
            else:
                bounds.append([evaluation.step, name, repr(float(value)), bound])
        rows.append([evaluation.step, *cells.values()])
    return format_csv(rows), format_csv(bounds) if len(bounds) > 1 else ""
