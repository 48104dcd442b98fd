"""Apply :mod:`.criteria` to the judge's stored results, and format them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.advice import criteria

_HEAD = (
    "Script",
    "Workers",
    "Trainings spent",
    "Script's loss",
    "Command's loss",
    "Guess's loss",
    "Command's steps",
    "Command's samples",
    "Command's steps \N{MULTIPLICATION SIGN} samples",
    "Guess's steps \N{MULTIPLICATION SIGN} samples",
)


class Outcome(NamedTuple):
    """The mean loss of some runs, and their steps and samples over the script's."""

    loss: float
    is_reached: bool
    steps: float
    samples: float

    @classmethod
    def compare(cls, runs: Sequence[Any], own: Sequence[Any]) -> Outcome:
        if not runs:
            return cls(math.inf, False, math.nan, math.nan)
        loss, target = (fmean(float(run["loss"]) for run in each) for each in (runs, own))
        steps, samples = (max(r[key] for r in runs) / own[0][key] for key in ("steps", "samples"))
        return cls(loss, loss <= target, steps, samples)

    @property
    def cost(self) -> float:
        return self.steps * self.samples

    @property
    def beats_script(self) -> bool:
        return self.is_reached and self.cost < 1

    def format_loss(self) -> str:
        return f"{self.loss:.4g}" if self.is_reached else f"**{self.loss:.4g}**"


def keeps_script(advice: Mapping[str, Any]) -> bool:
    """Whether the advised command trains the script's own batch and steps."""
    (option,) = (row for row in advice["options"] if row["workers"] == advice["workers"])
    own = advice["estimate"]
    return (option["global_batch"], option["max_steps"]) == (own["global_batch"], own["steps"])


class Judged:
    """One script's results."""

    def __init__(self, result: Mapping[str, Any]) -> None:
        own, advice = result["baselines"]["script"], result["advice"] or {}
        self.is_kept = bool(advice) and keeps_script(advice)
        self.workers = advice.get("workers")
        self.trainings = advice.get("total_trainings", math.nan)
        self.announced = advice.get("announced_trainings", math.nan)
        self.script = Outcome.compare(own, own)
        self.guess = Outcome.compare(result["baselines"]["guess"], own)
        self.command = Outcome.compare(own if self.is_kept else result.get("command", []), own)
        self.seed_misses = [
            not float(run["loss"]) <= self.script.loss for run in result.get("command", [])
        ]

    def list_cells(self) -> list[str]:
        command, guess = self.command, self.guess
        return [
            str(self.workers),
            f"{self.trainings:.1f}",
            self.script.format_loss(),
            "The script's" if self.is_kept else command.format_loss(),
            guess.format_loss(),
            *(f"{n:.2f}" for n in (command.steps, command.samples, command.cost, guess.cost)),
        ]


def _format_verdicts(scripts: Sequence[Judged]) -> list[str]:
    total = len(scripts)
    reached = sum(judged.command.is_reached for judged in scripts)
    within = sum(judged.trainings <= judged.announced for judged in scripts)
    misses = [is_miss for judged in scripts for is_miss in judged.seed_misses]
    words = {True: "met", False: "NOT met"}
    return [
        f"{reached} of {total} commands reach the loss: {words[reached >= criteria.MIN_REACHED]}. "
        f"{sum(judged.is_kept for judged in scripts)} of them keep the script as it is.",
        f"{sum(misses)} of {len(misses)} single runs of a command miss the script's mean loss.",
        f"{within} of {total} cost no more than announced: {words[within == total]}.",
        f"{sum(judged.command.beats_script for judged in scripts)} commands beat the script.",
        f"{sum(judged.guess.is_reached for judged in scripts)} guesses reach the loss, and "
        f"{sum(judged.guess.beats_script for judged in scripts)} beat the script.",
    ]


def format_results(results: Mapping[str, Any]) -> list[str]:
    """Return a Markdown table of the outcomes, and the verdicts."""
    scripts = {name: Judged(result) for name, result in results.items()}
    rows = ([f"`{name}`", *judged.list_cells()] for name, judged in scripts.items())
    head, *lines = (f"| {' | '.join(row)} |" for row in (_HEAD, *rows))
    return [head, "|---" * len(_HEAD) + "|", *lines, "", *_format_verdicts(list(scripts.values()))]
