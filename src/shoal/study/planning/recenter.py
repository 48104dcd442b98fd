"""Derive a follow-up study whose ranges are moved where optima were at a boundary."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Literal

from shoal._support.masking import mask_secrets
from shoal._support.user_code import relocate_reference
from shoal.errors import UsageError
from shoal.study.analysis.boundaries import SpaceProposal, recenter
from shoal.study.analysis.results import StudyAnalysis
from shoal.study.spec import StudySpec
from shoal.study.spec_file import format_toml


def propose_spaces(
    spec: StudySpec, analysis: StudyAnalysis, *, how: Literal["move", "widen"] = "move"
) -> list[SpaceProposal]:
    """Propose a space wherever the first goal's optimum is at a boundary or stability limit."""
    found: list[SpaceProposal] = []
    for (curve, batch), edges in analysis.main.edges.items():
        proposal = recenter((curve, batch), spec.curves[curve].space_at(batch), edges, how=how)
        if proposal.changes or proposal.kept:
            found.append(proposal)
    return found


def apply_proposals(spec: StudySpec, found: list[SpaceProposal], *, name: str) -> StudySpec:
    """Return a renamed copy of the spec with the proposed spaces.

    Raises:
        UsageError: Nothing changes, or the name is the same.
    """
    changed = [proposal for proposal in found if proposal.changes]
    if not changed:
        raise UsageError(
            "There is nothing to change: no optimum is at a boundary that can be moved."
        )
    if name == spec.name:
        raise UsageError(f"The existing study is already named {name!r}. Choose another name.")
    curves = dict(spec.curves)
    for proposal in changed:
        curve = curves[proposal.curve]
        spaces = {**curve.spaces, proposal.global_batch: proposal.space}
        curves[proposal.curve] = replace(curve, spaces=spaces)
    return replace(spec, name=name, curves=curves)


def as_toml(spec: StudySpec, folder: Path = Path()) -> str:
    """Serialize a spec as TOML, with the workload's path relative to ``folder``.

    Raises:
        UsageError: The workload is an object rather than a reference.
    """
    if not isinstance(spec.workload, str):
        raise UsageError(
            "A Workload object cannot be written to TOML. Refer to it as file.py:function."
        )
    facts = {
        k: v for k, v in spec.canonical().items() if k not in ("format", "workload_fingerprint")
    }
    facts["workload"] = relocate_reference(spec.workload, spec.base, folder)
    curves = facts.pop("curves")
    assert isinstance(curves, Mapping)
    facts["workload_parameters"] = mask_secrets(facts["workload_parameters"])
    if not facts["workload_parameters"]:
        del facts["workload_parameters"]
    text = format_toml(facts)
    for curve, entry in curves.items():
        entry["optimizer"] = relocate_reference(entry["optimizer"], spec.base, folder)
        entry.pop("optimizer_fingerprint", None)
        text += f"\n[curves.{curve}]\n{format_toml({k: v for k, v in entry.items() if v})}"
    return text
