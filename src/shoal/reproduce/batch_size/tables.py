"""Tables and caveats of the batch-size reproduction."""

from __future__ import annotations

from collections.abc import Mapping

from shoal.reproduce.batch_size.budgets import RepeatSummary
from shoal.reproduce.batch_size.criteria import C9_ARGUED
from shoal.reproduce.result import ResultTable, TableCell
from shoal.study.analysis.budgets import Unit
from shoal.study.analysis.results import StudyAnalysis

CHOICES = (
    "All batch sizes share one evaluation grid: every step up to 40, then steps 5 % apart. S "
    "therefore has a resolution of 5 %, and is coarser below 20 steps.",
    "A trial is feasible if it has not diverged by step S, because searches stop early. The "
    "paper requires this for the whole budget. A trial has diverged when its loss is not "
    "finite or ten times its initial loss.",
    "Each point has five searches of 40 feasible trials, each with its own scrambled Halton "
    "sequence. The paper uses one search of 100 trials.",
    "We split the digits 1,024 / 386 / 387. The validation set is small: swapping it with the "
    "test set changed S by 25 to 40 % in a pilot.",
    C9_ARGUED,
)

CAVEATS = (
    "P9 and C6 are borderline: their verdicts differ between machines.",
    "The model is a small MLP on 1,797 images, so effect sizes do not transfer to large "
    "networks. Label smoothing, datasets larger than Fashion-MNIST and Transformers are not "
    "tested.",
    "S is the minimum over many trials and is therefore optimistic. A rerun takes 1.3 to 1.5 "
    "times as many steps. `shoal study run` measures this with fresh seeds; this command does "
    "not.",
    "The results count steps, not time. A plateau shows only that more workers cannot help.",
)


def steps_table(analysis: StudyAnalysis, title: str) -> ResultTable:
    """Tabulate S for the hardest goal."""
    goal = analysis.main
    rates = {(o.curve, o.global_batch): o.effective_lr for o in goal.optima}
    batches = sorted({cell.global_batch for cell in goal.cells})
    columns = ["B"]
    for curve in goal.curves:
        name = curve.replace("_", " ")
        columns += [name, "range", "effective lr"]
    rows: list[tuple[TableCell, ...]] = []
    for batch in batches:
        row: list[TableCell] = [str(batch)]
        for curve in goal.curves:
            cell = next((c for c in goal.cells_of(curve) if c.global_batch == batch), None)
            if cell is None:
                row += [None, None, None]
                continue
            spread = f"{min(cell.steps)}-{max(cell.steps)}" if cell.steps else ""
            spread += f" >{max(cell.censored_at)}" if cell.censored_at else ""
            centre = None if cell.centre is None else round(cell.centre, 1)
            row += [centre, spread.strip(), rates.get((curve, batch))]
        rows.append(tuple(row))
    fits = "; ".join(_fit_words(analysis, curve) for curve in goal.curves)
    return ResultTable(
        title=title,
        columns=tuple(columns),
        rows=tuple(rows),
        note=(
            f"Steps to {goal.goal.metric} < {goal.goal.value:g}: geometric mean and range over "
            f"searches. '>' marks a search that had not reached the goal by that step. {fits}."
        ),
    )


def _fit_words(analysis: StudyAnalysis, curve: str) -> str:
    fit = analysis.main.fits.get(curve)
    name = curve.replace("_", " ")
    if fit is None:
        return f"{name}: no fit"
    if not fit.is_usable:
        return f"{name}: {fit.refusal}"
    low, high = fit.b_crit.profile
    return (
        f"{name}: S_min {fit.s_min.value:.0f}, E_min {fit.e_min.value:.3g}, B_crit "
        f"{fit.b_crit.value:.1f} ({low:.1f}-{high:.1f})"
    )


def budgets_table(table: Mapping[tuple[Unit, int], RepeatSummary]) -> ResultTable:
    """Tabulate the best error by budget and batch size."""
    batches = sorted({batch for spread in table.values() for batch in spread.means})
    rows = tuple(
        (
            f"{budget:,} {unit}",
            *(round(spread.means[b], 4) if b in spread.means else None for b in batches),
            round(spread.sd, 4),
        )
        for (unit, budget), spread in table.items()
    )
    return ResultTable(
        title="Digits, heavy ball: best validation cross entropy within a budget",
        columns=("budget", *(str(b) for b in batches), "sd"),
        rows=rows,
        note="Mean over the searches of the best of 40 trials; sd of one search, pooled over B.",
    )
