"""Judge claims on the seeds of ``plan.toml``: alone, and together with the earlier ones."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from shoal.papers.reproduce.jobs import JobResult
from shoal.papers.reproduce.paper import Claim, ClaimResult
from shoal.papers.reproduce.runs import Runs
from shoal.study.confirmation import median_with_misses


@dataclass(frozen=True, kw_only=True)
class Extension:
    """A claim's results on its earlier seeds, on the new ones, and on both. The last gives its verdict."""

    earlier: ClaimResult
    alone: ClaimResult
    together: ClaimResult


class _NoNewRuns(Exception):
    """A claim compares a method that was not trained on the new seeds."""


class _NewRuns(dict[str, Sequence[JobResult]]):
    def __missing__(self, method: str) -> Sequence[JobResult]:
        raise _NoNewRuns(method)


def extend_paired(
    claim: Claim,
    earlier: ClaimResult,
    runs: Runs,
    new: Runs,
    seeds: Sequence[int],
    *,
    is_valid: bool,
) -> Extension | None:
    """Return None unless ``new`` has all methods that the claim compares."""
    try:
        alone = claim.judge(_NewRuns(new), seeds, is_valid)
    except _NoNewRuns:
        return None
    together = claim.judge(pool_paired(runs, new), [*earlier.seeds, *seeds], is_valid)
    return Extension(earlier=earlier, alone=alone, together=together)


def pool_paired(runs: Runs, new: Runs) -> Runs:
    """Append the new runs of each method that has them."""
    return {method: [*own, *new.get(method, ())] for method, own in runs.items()}


def extend_study(
    claim: Claim, earlier: ClaimResult, runs: Runs, new: Runs, *, is_valid: bool
) -> Extension | None:
    """As :func:`extend_paired`, for a slope. ``new`` has the runs of one trial by their batch size."""
    (searches,) = runs.values()
    if any(str(searches[index]["global_batch"]) not in new for index in claim.arguments["pair"]):
        return None
    emptied = [{**search, "steps_of_seeds": []} for search in searches]
    alone = claim.judge(pool_study(dict.fromkeys(runs, emptied), new), (), is_valid)
    together = claim.judge(pool_study(runs, new), (), is_valid)
    return Extension(earlier=earlier, alone=alone, together=together)


def pool_study(runs: Runs, new: Runs) -> Runs:
    """Add the new seeds to the fresh ones of the search with their batch size."""
    return {curve: [_add_steps(search, new) for search in own] for curve, own in runs.items()}


def _add_steps(search: JobResult, new: Runs) -> JobResult:
    added = new.get(str(search["global_batch"]))
    if not added:
        return search
    steps = [steps for run in (search, *added) for steps in run["steps_of_seeds"]]
    return {**search, "steps_of_seeds": steps, "steps_confirmed": median_with_misses(steps)}
