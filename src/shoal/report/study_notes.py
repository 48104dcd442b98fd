from __future__ import annotations

from collections.abc import Iterable, Sequence

from shoal.report.wording import count
from shoal.study.analysis.boundaries import Place
from shoal.study.analysis.results import StudyAnalysis


def notes_of(study: StudyAnalysis) -> list[str]:
    """List the warnings that affect the study's results."""
    goal = study.main
    notes: list[str] = []
    at = by_curve(
        place
        for place, edges in goal.edges.items()
        if any(e.place is Place.BOUNDARY for e in edges)
    )
    if at:
        notes.append(
            f"The best settings lie at the boundary of their range: {at}. S may be overestimated "
            "there. Use shoal study recenter and run again."
        )
    if goal.void:
        notes.append(
            "Invalid because the decay length is at the lower end of its range: "
            f"{_some(goal.void)}."
        )
    short = [s.key for s in goal.summaries if s.is_short]
    if short:
        notes.append(f"Too few feasible trials within the draw limit: {_some(short)}.")
    unfinished = [s.key for s in goal.summaries if str(s.result.reach) == "unfinished"]
    if unfinished:
        notes.append(f"Not finished yet: {_some(unfinished)}.")
    missed = [s.key for s in goal.summaries if str(s.result.reach) == "not reached"]
    if missed:
        notes.append(f"The goal was not reached, so S is larger than shown: {_some(missed)}.")
    coarse = [s.key for s in goal.summaries if s.result.is_too_coarse]
    if coarse:
        notes.append(f"S is below 20 steps, which is too few to resolve: {_some(coarse)}.")
    few = [a for a in study.audits if a.lasting < study.settings.budget.feasible]
    if few:
        notes.append(
            f"Fewer than {study.settings.budget.feasible} trials completed the budget, so these "
            f"best errors rest on fewer trials: {_some([f'{a.key} ({a.lasting})' for a in few])}."
        )
    if study.still_falls:
        some = by_curve(study.still_falls)
        notes.append(f"S still fell by more than 10 % over the last half of the trials: {some}.")
    return notes


def by_curve(places: Iterable[tuple[str, int]]) -> str:
    """Format (curve, batch) pairs as ``nesterov at 2; sgd at 4, 8``."""
    found: dict[str, list[int]] = {}
    for curve, batch in places:
        found.setdefault(curve, []).append(batch)
    return "; ".join(
        f"{curve} at {', '.join(f'{batch:,}' for batch in sorted(batches))}"
        for curve, batches in sorted(found.items())
    )


def _some(keys: Sequence[object]) -> str:
    shown = ", ".join(str(key) for key in keys[:6])
    return shown + (f" and {len(keys) - 6} more" if len(keys) > 6 else "")


def plan_rows(study: StudyAnalysis) -> list[tuple[str, str]]:
    budget = study.settings.budget
    grid = study.settings.grid
    goals = ", ".join(f"{g.value:g}" for g in study.settings.goals)
    searches = {s.key for s in study.main.summaries}
    rows = [
        ("metric", study.main.goal.metric),
        ("goals", goals),
        ("feasible trials per search", count(budget.feasible)),
        ("draw limit", count(budget.draws)),
        ("max steps", count(budget.steps)),
        ("training length", "the full budget" if budget.full else f"{budget.kappa:g} × S"),
        ("searches", count(len(searches))),
        ("trials drawn", count(sum(len(s.trials) for s in study.main.summaries))),
    ]
    if grid is not None and len(grid) > 2:
        rows.append(("largest ratio of grid points", f"{grid[-1] / grid[-2]:.3g}"))
    if study.settings.train_samples is not None:
        rows.append(("training samples", count(study.settings.train_samples)))
    return rows


def expectation_notes(study: StudyAnalysis) -> list[str]:
    lines = [
        "S counts steps. To estimate time, multiply S_conf by the measured step time at each "
        "batch.",
        "The scaling regimes apply only to this workload, goal and search space.",
        "A trial counts as feasible if it has not diverged by step S, even if it diverges later.",
    ]
    if not study.settings.budget.full and study.settings.grid is not None:
        lines.append(
            "Trials stopped soon after the goal, so this study does not measure the best error "
            "within a budget or how well larger batches generalize."
        )
    return lines
