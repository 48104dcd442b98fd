"""What the experiments on a paper found, and its ``result.json``, figures and ``report.html``."""

from __future__ import annotations

import importlib.metadata
import math
import os
import platform
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from importlib import resources
from pathlib import Path
from typing import Any

import numpy as np
import torch

from shoal import __version__
from shoal._support.fs import atomic_write, write_json
from shoal.papers.reproduce.paper import BETTER_THAN_CLAIMED, ClaimResult, ClaimVerdict, Paper
from shoal.report.html import render_page
from shoal.report.panels import Chart
from shoal.report.tables import Table
from shoal.study.engines.autotuning import read_processor_name

# Okabe and Ito's colorblind-safe colors, and a neutral gray. Series take them in turn, or by the
# names "C0" to "C5".
_PALETTE = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#8A8F98", "#E69F00")
_FIGURE_INCHES = 9.0


@dataclass
class ReproductionResult:
    """The results of all experiments on one paper, which add to it as they run.

    Attributes:
        judged: Verdicts by id. A later experiment may replace one.
        reasons: Why a claim was not run, by id. Those of judged claims are ignored.
        figures: The caption and the chart, by path relative to the output directory.
        caveats: Those that depend on results. The paper's own follow them.
        raw: The measurements behind the tables.
    """

    paper: Paper
    judged: dict[str, ClaimResult] = field(default_factory=dict)
    reasons: dict[str, str] = field(default_factory=dict)
    tables: list[Table[Sequence[Any]]] = field(default_factory=list)
    figures: dict[str, tuple[str, Chart]] = field(default_factory=dict)
    caveats: list[str] = field(default_factory=list)
    raw: dict[str, Any] = field(default_factory=dict)
    environment: dict[str, object] = field(default_factory=dict)

    @property
    def claims(self) -> list[ClaimResult]:
        """The claims that an experiment lists, and any others that were judged, like smoke tests."""
        listed = {id for experiment in self.paper.experiments for id in experiment.claims}
        return [
            self.judged.get(id) or claim.not_run()
            for id, claim in self.paper.claims.items()
            if id in listed or id in self.judged
        ]

    @property
    def not_run(self) -> dict[str, str]:
        """The reason for each untested claim, by id."""
        ids = [claim.id for claim in self.claims if claim.verdict is ClaimVerdict.NOT_RUN]
        return {id: self.reasons.get(id, "not measured") for id in ids}

    @property
    def all_caveats(self) -> list[str]:
        return [*self.caveats, *self.paper.caveats]

    @property
    def all_tested_shown(self) -> bool:
        """Whether every tested claim was shown, or its result was better than claimed."""
        return all(claim.outcome != ClaimVerdict.NOT_SHOWN for claim in self.claims)

    def describe_counts(self) -> str:
        """Count the claims by their outcome."""
        counts = Counter(claim.outcome for claim in self.claims)
        outcomes: list[str] = list(ClaimVerdict)
        if counts[BETTER_THAN_CLAIMED]:
            outcomes.insert(1, BETTER_THAN_CLAIMED)
        return ", ".join(f"{counts[outcome]} {outcome}" for outcome in outcomes)

    def describe_value(self, claim: ClaimResult) -> str:
        """Format what was measured for a claim, or why it was not run."""
        return format_value(claim.value) or self.not_run.get(claim.id, "")

    def to_dict(self) -> dict[str, Any]:
        """Return the contents of ``result.json``."""
        claims = [asdict(claim) for claim in self.claims]
        reasons = {claim["id"]: claim.pop("reason") for claim in claims}
        document = {
            "name": self.paper.name,
            "claims": claims,
            "environment": self.environment,
            "not_run": self.not_run,
            "not_shown": {id: reason for id, reason in reasons.items() if reason},
            "caveats": self.all_caveats,
            "choices": self.paper.choices,
            "tables": [
                {"title": t.title, "columns": t.head, "rows": t.values, "note": t.note}
                for t in self.tables
            ],
            "figures": list(self.figures),
            "raw": self.raw,
        }
        return to_json_value(document)

    def write(self, directory: Path) -> None:
        """Write the figures, ``result.json``, and ``report.html`` with the figures embedded."""
        figures = [
            (_save_figure(chart, directory / path), caption)
            for path, (caption, chart) in self.figures.items()
        ]
        write_json(directory / "result.json", self.to_dict())
        page = render_page(
            resources.files("shoal.papers.reproduce") / "page.html.j2",
            name=self.paper.title,
            lead=self.paper.title,
            rest=f"Claims: {self.describe_counts()}.",
            result=self,
            figures=figures,
            environment=[(key, format_value(value)) for key, value in self.environment.items()],
        )
        atomic_write(directory / "report.html", page)


def _save_figure(chart: Chart, path: Path) -> str:
    """Save and return an SVG file whose bytes do not depend on the date or on random ids."""
    import matplotlib
    from matplotlib.rcsetup import cycler

    path.parent.mkdir(parents=True, exist_ok=True)
    with matplotlib.rc_context({"svg.hashsalt": "shoal", "axes.prop_cycle": cycler(c=_PALETTE)}):
        chart.draw(_FIGURE_INCHES).savefig(path, facecolor="white", metadata={"Date": None})
    return path.read_text("utf-8")


def to_json_value(value: object) -> Any:
    """Convert a value to strict JSON types, replacing non-finite numbers with None."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {str(key): to_json_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple | np.ndarray):
        return [to_json_value(item) for item in value]
    return value


def format_value(value: object) -> str:
    """Format numbers to four significant digits and mappings as ``name value`` pairs."""
    if isinstance(value, float):
        return f"{value:.4g}"
    if isinstance(value, Mapping):
        value = [f"{str(k).replace('_', ' ')} {format_value(item)}" for k, item in value.items()]
    if isinstance(value, list | tuple):
        if value and all(isinstance(item, float) and math.isnan(item) for item in value):
            return "unknown"  # such as the interval of one seed
        return ", ".join(format_value(item) for item in value)
    return "" if value is None else str(value)


def describe_environment(packages: Sequence[str] = ("torch", "numpy")) -> dict[str, object]:
    """Describe the platform, processor, thread count and package versions."""
    return {
        "shoal": __version__,
        "python": platform.python_version(),
        "platform": platform.platform(),
        "machine": platform.machine(),
        "processor": f"{read_processor_name()} ({torch.backends.cpu.get_cpu_capability()})",
        "processors": os.cpu_count(),
        "threads": torch.get_num_threads(),
        "packages": {name: importlib.metadata.version(name) for name in packages},
    }
