"""Claims, verdicts and the ``result.json`` and ``report.html`` of a reproduction."""

from __future__ import annotations

import importlib.metadata
import math
import os
import platform
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from shoal.report.html import render_page
from shoal.report.tables import Table

ClaimValue = float | int | str | Mapping[str, float] | None


class ClaimVerdict(StrEnum):
    """The outcome for a claim. ``not run`` never counts as success."""

    SHOWN = "shown"
    NOT_SHOWN = "not shown"
    NOT_RUN = "not run"


@dataclass(frozen=True, kw_only=True)
class ClaimResult:
    """A claim with its measured value and verdict. ``seeds`` is empty for exact calculations."""

    id: str
    claim: str
    criterion: str
    value: ClaimValue
    verdict: ClaimVerdict
    seeds: tuple[int, ...]

    def to_dict(self) -> dict[str, object]:
        return {
            "id": self.id,
            "claim": self.claim,
            "criterion": self.criterion,
            "value": to_json_value(self.value),
            "verdict": str(self.verdict),
            "seeds": list(self.seeds),
        }


@dataclass(frozen=True, kw_only=True)
class ClaimSpec:
    """A paper's claim and its pass criterion, committed before the experiment runs."""

    id: str
    claim: str
    criterion: str

    def judge(self, *, holds: bool, value: ClaimValue, seeds: Sequence[int] = ()) -> ClaimResult:
        """Record the measured value and whether the criterion holds."""
        verdict = ClaimVerdict.SHOWN if holds else ClaimVerdict.NOT_SHOWN
        return self._build_result(value, verdict, seeds)

    def not_run(self) -> ClaimResult:
        """Record that the claim was not tested."""
        return self._build_result(None, ClaimVerdict.NOT_RUN, ())

    def _build_result(
        self, value: ClaimValue, verdict: ClaimVerdict, seeds: Sequence[int]
    ) -> ClaimResult:
        return ClaimResult(
            id=self.id,
            claim=self.claim,
            criterion=self.criterion,
            value=value,
            verdict=verdict,
            seeds=tuple(seeds),
        )


def to_json_value(value: object) -> object:
    """Convert a value to strict JSON types, replacing non-finite numbers with None."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {str(key): to_json_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_json_value(item) for item in value]
    return value


TableCell = str | float | int | None


@dataclass(frozen=True, kw_only=True)
class ResultTable:
    """A table for the terminal, the report and ``result.json``."""

    title: str
    columns: tuple[str, ...]
    rows: tuple[tuple[TableCell, ...], ...]
    note: str = ""

    def __post_init__(self) -> None:
        for row in self.rows:
            assert len(row) == len(self.columns), (self.title, row)

    def to_dict(self) -> dict[str, object]:
        return {
            "title": self.title,
            "columns": list(self.columns),
            "rows": to_json_value(self.rows),
            "note": self.note,
        }


@dataclass(frozen=True, kw_only=True)
class ReproductionResult:
    """The results of all experiments on one paper.

    Attributes:
        caveats: limits on what the results show.
        choices: design choices that are not from the paper.
        not_run: the reason for each untested claim, by id.
        figures: (path relative to the output directory, caption) pairs.
        raw: the measurements behind the tables.
    """

    name: str
    title: str
    claims: tuple[ClaimResult, ...]
    environment: Mapping[str, object]
    tables: tuple[ResultTable, ...] = ()
    caveats: tuple[str, ...] = ()
    choices: tuple[str, ...] = ()
    not_run: Mapping[str, str] = field(default_factory=dict)
    figures: tuple[tuple[str, str], ...] = ()
    raw: Mapping[str, object] = field(default_factory=dict)

    def __post_init__(self) -> None:
        ids = [claim.id for claim in self.claims]
        assert len(set(ids)) == len(ids), ids

    @property
    def all_tested_shown(self) -> bool:
        """Whether every tested claim was shown."""
        return all(claim.verdict is not ClaimVerdict.NOT_SHOWN for claim in self.claims)

    def to_dict(self) -> dict[str, object]:
        """Return the contents of ``result.json``."""
        return {
            "name": self.name,
            "claims": [claim.to_dict() for claim in self.claims],
            "environment": to_json_value(self.environment),
            "not_run": dict(self.not_run),
            "caveats": list(self.caveats),
            "choices": list(self.choices),
            "tables": [table.to_dict() for table in self.tables],
            "figures": [path for path, _ in self.figures],
            "raw": to_json_value(self.raw),
        }


def describe_environment(packages: Sequence[str] = ("torch", "numpy")) -> dict[str, object]:
    """Describe the platform, thread count and package versions."""
    import torch

    from shoal import __version__

    versions = {name: importlib.metadata.version(name) for name in packages}
    return {
        "shoal": __version__,
        "python": platform.python_version(),
        "platform": platform.platform(),
        "machine": platform.machine(),
        "processors": os.cpu_count(),
        "threads": torch.get_num_threads(),
        "packages": versions,
    }


def format_value(value: object) -> str:
    """Format numbers to four significant digits and mappings as ``name value`` pairs."""
    if value is None:
        return ""
    if isinstance(value, int | str):
        return str(value)
    if isinstance(value, float):
        return f"{value:.4g}"
    if isinstance(value, Mapping):
        pairs = (
            f"{str(key).replace('_', ' ')} {format_value(item)}" for key, item in value.items()
        )
        return ", ".join(pairs)
    if isinstance(value, list | tuple):
        return ", ".join(format_value(item) for item in value)
    return str(value)


def render_report(result: ReproductionResult, directory: Path) -> str:
    """Render ``report.html``, embedding the figures saved under ``directory``."""
    verdicts = [claim.verdict for claim in result.claims]
    shown, not_shown, not_run = (verdicts.count(verdict) for verdict in ClaimVerdict)
    tables = [
        Table.of_rows(
            id=f"table-{number}",
            title=table.title,
            head=table.columns,
            rows=[[format_value(cell) for cell in row] for row in table.rows],
            note=table.note,
        )
        for number, table in enumerate(result.tables, start=1)
    ]
    return render_page(
        Path(__file__).with_name("page.html.j2"),
        name=result.title,
        lead=result.title,
        rest=f"{shown} claims shown, {not_shown} not shown, {not_run} not run.",
        result=result,
        format_value=format_value,
        tables=tables,
        figures=[((directory / path).read_text("utf-8"), text) for path, text in result.figures],
        environment=[(key, format_value(value)) for key, value in result.environment.items()],
    )
