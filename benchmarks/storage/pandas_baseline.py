"""The storage baseline: the published archive's loader, done with pandas.

This follows their description and uses none of their code. Each study is one table indexed by trial
and step.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

Table = Any  # pandas.DataFrame; pandas need not be installed


def load(directory: Path) -> dict[str, tuple[list[int], Table]]:
    """Return the ordered COMPLETE trial ids and the measurements of each study in an archive."""
    import pandas

    found: dict[str, tuple[list[int], Table]] = {}
    for path in sorted(directory.rglob("study.json")):
        json.loads(path.read_text())
        tables, complete = [], []
        for trial in sorted(int(p.name) for p in path.parent.iterdir() if p.is_dir()):
            trial_dir = path.parent / str(trial)
            metadata = json.loads((trial_dir / "metadata.json").read_text())
            if metadata["status"] == "COMPLETE":
                complete.append(trial)
            table = pandas.read_csv(trial_dir / "measurements.csv")
            table["trial_id"] = trial
            tables.append(table)
        table = pandas.concat(tables, ignore_index=True)
        found[str(path.parent.relative_to(directory))] = (
            complete,
            table.set_index(["trial_id", "step"]),
        )
    return found
