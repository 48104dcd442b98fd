"""Give figures and tables their words, which are in ``text.toml``."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from shoal.report.html import PageFigure
from shoal.report.panels import Chart
from shoal.report.tables import Column, ItemT, Table
from shoal.study.analysis.grouping import group_pairs

_TEXT = tomllib.loads(Path(__file__).with_name("text.toml").read_text(encoding="utf-8"))


def describe_chart(
    name: str, chart: Chart, rows: Iterable[Mapping[str, object]], /, **fields: object
) -> PageFigure:
    """Name a chart and attach its data. The part of ``name`` before any hyphen selects the words."""
    words = _TEXT["figures"][name.partition("-")[0]]
    title = words["title"].format(**fields)
    caption = words["caption"].format(**fields)
    return PageFigure(name=name, title=title, caption=caption, draw=chart.draw, rows=list(rows))


def describe_table(
    name: str, items: Iterable[ItemT], columns: Sequence[Column[ItemT]], /, **fields: object
) -> Table[ItemT]:
    """Build the table ``name``, which is also its HTML anchor."""
    words = {key: text.format(**fields) for key, text in _TEXT["tables"][name].items()}
    return Table(list(items), columns, id=name, **words)


def format_by_curve(places: Iterable[tuple[str, int]]) -> str:
    """Format (curve, batch) pairs as ``nesterov at 2; sgd at 4, 8``."""
    groups = group_pairs((curve, f"{batch:,}") for curve, batch in sorted(places))
    return "; ".join(f"{curve} at {', '.join(batches)}" for curve, batches in groups.items())
