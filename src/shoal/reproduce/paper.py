"""Read the definition of a reproduction from its ``paper.toml``.

The file's keys are the fields of :class:`Paper`. An entry of ``experiments``, ``claims``,
``tables`` or ``figures`` may start from an earlier one with ``extends = "NAME"``.

To add an experiment, commit its claims, write a function of an ``ExperimentContext``, and name it
under ``experiments``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from shoal._support.config import read_toml
from shoal.reproduce.claims import Claim, Settings


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """A measurement that tests some claims.

    Attributes:
        name: Unique within the paper; its key under ``environment.seconds``.
        run: A function of an ``ExperimentContext``, as ``module:function``.
        claims: Ids of the claims that are reported as not run unless the experiment judges them.
        when: ``"quick"`` runs only with ``--quick``, ``"full"`` only without it, and ``"long"``
            only with ``--long``.
        ticks: Expected number of calls to ``ExperimentContext.tick``.
        check: Like ``run``, but called before any experiment starts, to fail early on missing data.
    """

    name: str
    run: str
    claims: Sequence[str] = ()
    when: Literal["always", "quick", "full", "long"] = "always"
    ticks: int = 1
    check: str = ""
    settings: Settings = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Paper:
    """A list of experiments, run in order, with their claims and the layout of their report.

    Attributes:
        name: The subcommand of ``shoal reproduce``.
        claims: By id, in the order of the report.
        tables, figures: See ``ExperimentContext.table`` and ``ExperimentContext.figure``.
        text: Caveats that depend on results, and sentences that several tables share.
        caveats: Limits on what the results show.
        choices: Design choices that are not from the paper.
        extras: Additional required packages, with the shoal extra that installs each.
        limit_flag: The flag that limits the number of long runs.
        single_threaded: Use one torch thread, so that results do not depend on the core count.
    """

    name: str
    title: str
    dataset: str
    experiments: Sequence[Experiment]
    claims: Mapping[str, Claim]
    tables: Mapping[str, Settings] = field(default_factory=dict)
    figures: Mapping[str, Settings] = field(default_factory=dict)
    text: Mapping[str, str] = field(default_factory=dict)
    caveats: Sequence[str] = ()
    choices: Sequence[str] = ()
    extras: Mapping[str, str] = field(default_factory=dict)
    limit_flag: str = "--long-cells"
    single_threaded: bool = True


def load_paper(name: str) -> Paper:
    """Load the reproduction of a subcommand.

    A top-level ``settings`` table applies to all experiments, and fills the fields of ``choices``.
    ``settings_file`` names a file with one more table of settings for each experiment.
    """
    folder = Path(__file__).parent / name.replace("-", "_")
    paper: dict[str, Any] = read_toml(folder / "paper.toml", "the reproduction")
    shared = paper.pop("settings", {})
    file = paper.pop("settings_file", None)
    own = _inherit(read_toml(folder / file, "the experiments")) if file else {}
    for section in ("experiments", "claims", "tables", "figures"):
        paper[section] = _inherit(paper.get(section, {}))
    paper["experiments"] = [
        Experiment(name=key, **merge({"settings": shared | own.get(key, {})}, entry))
        for key, entry in paper["experiments"].items()
    ]
    paper["claims"] = {id: Claim(id=id, **entry) for id, entry in paper["claims"].items()}
    paper["choices"] = [text.format(**shared) for text in paper["choices"]]
    return Paper(name=name, **paper)


def _inherit(entries: Mapping[str, Any]) -> dict[str, Any]:
    resolved: dict[str, Any] = {}
    for name, entry in entries.items():
        base = resolved[entry.pop("extends")] if "extends" in entry else {}
        resolved[name] = merge(base, entry)
    return resolved


def merge(*tables: Settings) -> dict[str, Any]:
    """Merge nested tables. Later values win."""
    merged: dict[str, Any] = {}
    for table in tables:
        for key, value in table.items():
            merged[key] = merge(merged.get(key, {}), value) if isinstance(value, dict) else value
    return merged
