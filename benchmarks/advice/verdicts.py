"""Apply :mod:`.criteria` to the judge's stored results, and format them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.advice import criteria
from benchmarks.advice.truth import choose_best_batch, compute_cost


class StepCounts(NamedTuple):
    predicted: float | None
    guessed: float
    true: float | None


def read_by_batch(stored: Mapping[Any, Any]) -> dict[int, Any]:
    return {int(batch): value for batch, value in stored.items()}


def guess_steps(own_steps: int, factor: int) -> float:
    return own_steps * (criteria.GUESS / factor + 1) / (criteria.GUESS + 1)


def is_right(predicted: float | None, true: float | None) -> bool:
    if predicted is None or true is None:
        return False
    return max(predicted / true, true / predicted) <= criteria.TOLERANCE


class Judged:
    """One script's results. Costs are steps times samples, over those of the best constant batch."""

    def __init__(self, result: Mapping[str, Any]) -> None:
        truth, advice = result["truth"], result["advice"] or {}
        offers = result.get("offers", truth)
        batch = truth["global_batch"]
        true = read_by_batch(offers["steps"])
        best = choose_best_batch(true)
        predicted = {row["global_batch"]: row["steps"][0] for row in advice.get("options", [])}
        self.best_factor = best / batch
        self.counts = {
            factor: StepCounts(
                predicted.get(factor * batch),
                guess_steps(truth["own_steps"], factor),
                true[factor * batch],
            )
            for factor in criteria.BATCH_FACTORS
            if factor * batch in predicted
            or factor <= max(criteria.REQUIRED_FACTOR, self.best_factor)
        }

        self.workers = advice.get("workers")
        self.trainings = advice.get("total_trainings", math.nan)
        self.announced = advice.get("announced_trainings", math.nan)
        self.target = truth["target"]
        self.loss = fmean(result.get("command", [math.inf]))
        self.guess_loss = truth["guess_loss"]

        least = compute_cost(best, true[best])
        guessed = criteria.GUESS * batch
        self.guess_cost = compute_cost(guessed, true[guessed]) / least
        self.growing_cost = math.inf
        if "growing_steps" in offers:
            self.growing_cost = compute_cost(offers["mean_batch"], offers["growing_steps"]) / least


def _format_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    first, *others = (f"| {' | '.join(row)} |" for row in (head, *rows))
    return [first, "|---" * len(head) + "|", *others, ""]


def _format_counts(counts: StepCounts | None) -> str:
    if counts is None:
        return ""
    text = " / ".join("none" if n is None else f"{n:.0f}" for n in (counts.predicted, counts.true))
    return text if is_right(counts.predicted, counts.true) else f"**{text}**"


def _format_outcome(judged: Judged) -> list[str]:
    return [
        f"{judged.workers} / {judged.best_factor:g}",
        f"{judged.trainings:.1f} / {judged.announced:.1f}",
        *(f"{loss:.4g}" for loss in (judged.target, judged.loss, judged.guess_loss)),
        *(f"{cost:.2f}" for cost in (judged.growing_cost, judged.guess_cost)),
    ]


def _format_verdicts(scripts: Sequence[Judged]) -> list[str]:
    counts = [row for judged in scripts for row in judged.counts.values()]
    right = sum(is_right(row.predicted, row.true) for row in counts)
    guessed = sum(is_right(row.guessed, row.true) for row in counts)
    within = sum(judged.trainings <= judged.announced for judged in scripts)
    reached = sum(judged.loss <= judged.target for judged in scripts)
    guess_reached = sum(judged.guess_loss <= judged.target for judged in scripts)
    cheaper = sum(judged.growing_cost <= criteria.GROWING_COST for judged in scripts)
    total = len(scripts)
    verdicts = {
        f"{right} of {len(counts)} step counts are right, and {guessed} of the guess's": (
            right >= criteria.RIGHT_SHARE * len(counts)
        ),
        f"{within} of {total} cost no more than announced": within == total,
        f"{reached} of {total} commands reach the loss, and {guess_reached} of the guess's": (
            reached >= criteria.MIN_REACHED
        ),
        f"{cheaper} of {total} growing batches cost at most {criteria.GROWING_COST}": (
            cheaper >= criteria.MIN_CHEAPER
        ),
    }
    return [f"{text}: {'met' if is_met else 'NOT met'}." for text, is_met in verdicts.items()]


def format_results(results: Mapping[str, Any]) -> list[str]:
    """Return a table of predicted and true steps, a table of outcomes, and the verdicts."""
    scripts = {f"`{name}`": Judged(result) for name, result in results.items()}
    steps = _format_table(
        ["Script", *(f"{factor}x" for factor in criteria.BATCH_FACTORS)],
        (
            [name, *(_format_counts(judged.counts.get(k)) for k in criteria.BATCH_FACTORS)]
            for name, judged in scripts.items()
        ),
    )
    outcomes = _format_table(
        [
            "Script",
            "Workers, advised / best",
            "Trainings, spent / announced",
            "Script's loss",
            "Command's loss",
            "Guess's loss",
            "Growing batch's cost",
            "Guessed batch's cost",
        ],
        ([name, *_format_outcome(judged)] for name, judged in scripts.items()),
    )
    return [*steps, *outcomes, *_format_verdicts(list(scripts.values()))]
