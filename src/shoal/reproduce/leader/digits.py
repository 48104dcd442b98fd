"""E7-E9: accuracy, traffic, time to target and leader changes on digits."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import log
from typing import Any

import numpy as np

from shoal.reproduce.claims import Measurement
from shoal.reproduce.context import ExperimentContext
from shoal.reproduce.leader import comparison
from shoal.reproduce.leader.cluster import train_scenarios
from shoal.reproduce.leader.comparison import Cell, ComparisonSettings, MethodComparison, RunMetrics
from shoal.reproduce.leader.methods import CONTROL, LSGD, MODELS, PERIODIC, SYNC, make_case
from shoal.reproduce.leader.training import collect_errors, round_bytes
from shoal.reproduce.statistics import estimate
from shoal.sync.traffic import SCORE_BYTES

QUORUM_REQUEST_BYTES = 640
"""Approximate size of one worker's quorum request."""
INDISTINGUISHABLE = 2.0
"""Standard errors within which two methods are called indistinguishable."""


def run_digits(context: ExperimentContext) -> None:
    """Run the digits comparison, and the lock-in experiment on fixed shards."""
    settings = ComparisonSettings(**context.settings.get("comparison", {}))
    # Count the jobs, assuming that the learning-rate grid is not extended.
    trials = len(settings.list_cases(comparison.DIGITS_METHODS)) * len(settings.rates)
    finals = len(settings.cells) * (len(PERIODIC) + 1) + len(settings.workers)
    context.progress.total += trials + finals * len(settings.seeds)
    # Cache under --long, so that resuming the long runs does not repeat these.
    cache = comparison.open_cache(context.options.directory / "digits", settings)
    with context.jobs(cache if context.options.is_long else None) as pool:
        results = comparison.run_comparison(settings, pool)
    context.judge(results, "E7", "E7m", "E8", seeds=settings.seeds)
    report_comparison(context, results)
    shares, alarms = run_lock_in(context)
    context.judge((results, shares, alarms), "E9", seeds=(*settings.seeds, *shares))


def run_lock_in(context: ExperimentContext) -> tuple[dict[int, float], int]:
    """Compare scoring by training loss and by a probe, on fixed shards and reshuffled data.

    Returns:
        For scoring by training loss on fixed shards, which lets one worker remain the leader: the
        top leader's share of rounds by seed, and the number of seeds that raised the alarm.
    """
    rows = {}
    for (shards, method), runs in train_scenarios(context).items():
        top = [max(run.shares.values()) for run in runs if run.leaders]
        alarms = sum(bool(run.events("lock_in")) for run in runs)
        rows[shards, method] = (method, shards, *collect_errors(runs), top, alarms)
    context.table("lock-in", rows.values())
    *_, top, alarms = rows["fixed", "LSGD, own loss"]
    shares = dict(zip(context.settings["seeds"], top, strict=True))
    context.raw["E9"] = {"fixed_shards_shares": shares, "alarms": alarms}
    return shares, alarms


def measure_each_cell(results: MethodComparison) -> Measurement:
    """E7: the leader's test error minus synchronous SGD's, in each (p, tau)."""
    cells = [estimate(own) for own in results.differences(LSGD, SYNC, results.settings.cells)]
    worst = max(cells, key=lambda cell: cell.mean)
    return {
        "cells_within": sum(cell.mean <= cell.error for cell in cells),
        "of": len(cells),
        "largest_difference_points": worst.mean,
        "its_standard_error": worst.error,
        "bytes_exact": float(results.has_exact_bytes(LSGD)),
        "_cells": cells,
    }


def measure_all_cells(results: MethodComparison, flag: str) -> Measurement:
    """E7m and L1: the same difference, averaged over the cells. ``flag`` names a further condition."""
    found = estimate(results.differences(LSGD, SYNC, results.settings.cells).mean(axis=0))
    flags = {
        "bytes_exact": results.has_exact_bytes(LSGD),
        "optima_inside": not results.tuned.at_edge,
    }
    value = {"difference_points": found.mean, "standard_error": found.error}
    return value | {flag: float(flags[flag]), "_estimate": found}


def time_to_target(run: RunMetrics) -> Sequence[float]:
    """Return the mean's (steps, virtual seconds) to the target, or the totals if it was not reached."""
    return run.reached.get("mean") or (run.steps, run.seconds)


def measure_speed(results: MethodComparison, rivals: list[str], others: list[str]) -> Measurement:
    """E8: ln(LSGD's time / a rival's time), averaged over the cells. ``others`` are only context."""
    times = {
        method: np.array([[time_to_target(run) for run in runs] for runs in by_cell.values()])
        for method, by_cell in results.runs.items()
    }
    # By method, unit and seed.
    ratios = {method: np.log(times[LSGD] / own).mean(axis=0).T for method, own in times.items()}
    value: dict[str, Any] = {}
    for rival in rivals:
        for unit, by_seed in zip(("steps", "seconds"), ratios[rival], strict=True):
            mean, error = value[f"_{rival}, {unit}"] = estimate(by_seed)
            value[f"time ratio to {rival}, {unit}"] = float(np.exp(mean))
            value[f"{rival}, {unit}: ln ratio in standard errors"] = mean / error if error else 0.0
    for other in others:
        ratio = float(np.exp(ratios[other][0].mean()))
        value[f"for comparison, time ratio to {other}, steps"] = ratio
    return value


def measure_leaders(found: tuple[MethodComparison, Mapping[int, float], int]) -> Measurement:
    """E9: the top leader's share on re-drawn data, and the result of :func:`run_lock_in`."""
    results, locked, alarms = found
    own = [run for (p, _), runs in results.runs[LSGD].items() if p == 4 for run in runs]
    shares = [max(run.shares.values()) for run in own]
    return {
        "largest_share_p_4": max(shares),
        "mean_share_p_4": float(np.mean(shares)),
        "alarms": alarms,
        "of": len(locked),
        "least_share_fixed_shards": min(locked.values()),
        "_missed_alarms": len(locked) - alarms,
    }


def coordinator_bytes(workers: int) -> int:
    """Return the traffic of one quorum: each worker sends its request and receives all requests."""
    return QUORUM_REQUEST_BYTES * (workers + workers * workers)


def report_comparison(context: ExperimentContext, results: MethodComparison) -> None:
    """Report the tables, figures, caveats and measurements of E7-E9."""
    settings = results.settings
    tuned = results.tuned
    tables: dict[str, list[tuple[Any, ...]]] = {"accuracy": [], "bytes": [], "time": []}
    raw = {}
    for p, tau, method, runs in results.rows():
        row = (p, tau, method)
        tables["accuracy"].append(
            (*row, tuned.best[make_case(method, p, tau)], *collect_errors(runs))
        )
        predicted = _predict_bytes(method, p, tau, results.model_bytes)
        counted = runs[0].bytes / runs[0].steps
        tables["bytes"].append((*row, counted, *predicted, results.errors(method, (p, tau))))
        steps = [_describe_time(runs, model, 0) for model in MODELS]
        tables["time"].append((*row, *steps, _describe_time(runs, "mean", 1)))
        kept = ("errors", "bytes", "steps", "reached", "shares")
        raw[f"{method} p {p} tau {tau}"] = [{key: getattr(r, key) for key in kept} for r in runs]
    tables["leaders"] = _list_leaders(results)
    fields = {"trials": tuned.trials, "tunings": len(settings.tuning_seeds), **vars(settings)}
    for name, rows in tables.items():
        context.table(name, rows, size=results.model_bytes, request=QUORUM_REQUEST_BYTES, **fields)
    trials = {case: {f"{lr:g}": s for lr, s in own.items()} for case, own in tuned.scores.items()}
    context.raw["digits"] = {"tuned": tuned.best, "trials": trials, "runs": raw}

    (panel,) = context.figure("errors")
    places = np.arange(len(settings.cells))
    panel.add("set_xticks", places, [f"p {p}\ntau {tau}" for p, tau in settings.cells])
    for index, method in enumerate(results.runs):
        means, errors = np.transpose([estimate(results.errors(method, c)) for c in settings.cells])
        shift = (index - (len(results.runs) - 1) / 2) * 0.16
        panel.add("errorbar", places + shift, means, yerr=errors, fmt="o", ms=5, label=method)
    results.draw_curves(context.figure("curves"), settings.cells[-1], "mean")

    ties = [f"p {p} tau {tau}" for p, tau in settings.cells if _is_tie(results, (p, tau))]
    listed = f" ({', '.join(ties)})" if ties else ""
    context.caveat(
        "ties", ties=len(ties), cells=len(places), listed=listed, limit=INDISTINGUISHABLE
    )
    if tuned.at_edge:
        context.caveat("edges", where="E7", cases=", ".join(map(str, tuned.at_edge)))


def _predict_bytes(method: str, p: int, tau: int, model_bytes: int) -> Sequence[float | None]:
    """Return the bytes per step, and those of LSGD's scores by all-gather and by the coordinator."""
    if method == LSGD:
        sizes = (round_bytes(p, model_bytes), SCORE_BYTES * p * (p - 1), coordinator_bytes(p))
        return [size / tau for size in sizes]
    averaging = 2 * (p - 1) * model_bytes / (tau if method in PERIODIC else 1)
    return 0.0 if method == CONTROL else averaging, None, None


def _describe_time(runs: Sequence[RunMetrics], model: str, unit: int) -> str | None:
    """Give the mean steps (``unit`` 0) or seconds (1) to the target, and how many runs reached it."""
    known = [run.reached[model] for run in runs if model in run.reached]
    times = [at[unit] for at in known if at is not None]
    mean = f"{np.mean(times):.4g}" if times else "never"
    return f"{mean} ({len(times)})" if known else None


def _list_leaders(results: MethodComparison) -> list[tuple[Any, ...]]:
    rows: list[tuple[Any, ...]] = []
    for (p, tau), runs in results.runs[LSGD].items():
        shares = [max(run.shares.values()) for run in runs]
        switches = [run.switches / max(run.rounds - 1, 1) for run in runs]
        entropies = [sum(-s * log(s) for s in run.shares.values()) / log(p) for run in runs]
        rows.append((p, tau, *collect_errors(runs), shares, max(shares), switches, entropies))
    for p in results.settings.workers:
        runs = results.runs[CONTROL][p, results.settings.periods[-1]]
        rows.append((p, CONTROL, *collect_errors(runs), None, None, None, None))
    return rows


def _is_tie(results: MethodComparison, cell: Cell) -> bool:
    """Return whether no method is distinguishable from the best of the independent workers."""
    control = results.errors(CONTROL, cell, "best worker")
    found = [estimate(results.errors(m, cell) - control) for m in results.runs if m != CONTROL]
    return not any(abs(mean) > INDISTINGUISHABLE * error for mean, error in found)
