"""Paired measurements: both sides alternate in one run, and the ratio is taken pair by pair."""

from __future__ import annotations

import statistics
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass

import numpy as np

RESAMPLES = 2000


@dataclass(frozen=True, kw_only=True)
class Row:
    """One benchmark result.

    ``ours`` and ``theirs`` are costs in ``unit``. ``ratio`` is ours / theirs, so below 1 is better,
    and ``interval`` is its 95 % bootstrap interval over ``pairs`` pairs. All three of ``theirs``,
    ``ratio`` and ``interval`` are None without a baseline (``peer``). ``same_work`` is True if the
    baseline did the same work in the same run. ``bound`` is the target for ``ours``, and
    ``of_bound`` is the median of ours / bound over the cases.
    """

    name: str
    unit: str
    ours: float
    theirs: float | None = None
    peer: str | None = None
    ratio: float | None = None
    interval: tuple[float, float] | None = None
    pairs: int = 0
    same_work: bool = False
    bound: float | None = None
    of_bound: float | None = None
    note: str = ""

    def as_dict(self) -> dict[str, object]:
        return asdict(self)


def alternate(
    names: Sequence[str], pairs: int, measure: Callable[[str, int], dict[str, float]]
) -> dict[str, list[dict[str, float]]]:
    """Collect ``measure(name, pair)`` by name, reversing the order in every other pair."""
    results: dict[str, list[dict[str, float]]] = {name: [] for name in names}
    for pair in range(pairs):
        for name in reversed(results) if pair % 2 else results:
            results[name].append(measure(name, pair))
            print(f"{name}, pair {pair}: {results[name][-1]}", file=sys.stderr, flush=True)
    return results


def bootstrap_median(values: Sequence[float]) -> tuple[float, float]:
    """Return the 95 % interval of the median."""
    drawn = np.random.default_rng(0).integers(0, len(values), size=(RESAMPLES, len(values)))
    low, high = np.percentile(np.median(np.asarray(values)[drawn], axis=1), [2.5, 97.5])
    return float(low), float(high)


def _describe_interval(values: Sequence[float]) -> str:
    return "[{:.4g}, {:.4g}]".format(*bootstrap_median(values))


def paired(
    name: str,
    unit: str,
    ours: Sequence[float],
    theirs: Sequence[float],
    *,
    peer: str,
    note: str = "",
) -> Row:
    """Summarize paired costs by their median ratio and its bootstrap interval."""
    assert len(ours) == len(theirs) and ours, "costs come in pairs"
    ratios = np.asarray(ours, dtype=float) / np.asarray(theirs, dtype=float)
    return Row(
        name=name,
        unit=unit,
        ours=statistics.median(ours),
        theirs=statistics.median(theirs),
        peer=peer,
        ratio=float(np.median(ratios)),
        interval=bootstrap_median(ratios.tolist()),
        pairs=len(ratios),
        same_work=True,
        note=note,
    )


def measured(name: str, unit: str, values: Sequence[float], note: str = "") -> Row:
    """Summarize costs without a baseline by their median. The note gives its interval and the worst case."""
    summary = f"{_describe_interval(values)}, worst {max(values):.4g} of {len(values)}"
    return Row(
        name=name,
        unit=unit,
        ours=statistics.median(values),
        note=f"{summary}; {note}" if note else summary,
    )


def bounded(
    name: str, unit: str, values: Sequence[float], bounds: Sequence[float], note: str = ""
) -> Row:
    """Summarize costs that each have a target by their median and worst ratio to it."""
    assert len(values) == len(bounds) and values, "each case has a bound"
    ratios = [value / bound for value, bound in zip(values, bounds, strict=True)]
    bound, of_bound = statistics.median(bounds), statistics.median(ratios)
    within = sum(ratio <= 1.0 for ratio in ratios)
    summary = f"{_describe_interval(values)}; "
    summary += f"bound {bound:.4g}, ours/bound {of_bound:.3f}, worst {max(ratios):.3f}; "
    summary += f"{within} of {len(values)} within; worst {max(values):.4g}"
    return Row(
        name=name,
        unit=unit,
        ours=statistics.median(values),
        bound=bound,
        of_bound=of_bound,
        note=f"{summary}; {note}" if note else summary,
    )


def format_row(row: dict[str, object]) -> str:
    text = f"{row['name']:<22} {row['ours']:>12.5g}"
    if row.get("ratio") is not None:
        interval = row.get("interval")
        text += f"  against {row['theirs']:.5g} ({row['peer']})  ratio {row['ratio']:.3f}"
        if interval and row["pairs"] != 1:
            text += f" [{interval[0]:.3f}, {interval[1]:.3f}] over {row['pairs']} pairs"  # type: ignore[index]
    text += f"  {row['unit']}"
    return text + (f"; {row['note']}" if row.get("note") else "")


def print_row(row: Row) -> None:
    """Print a row to stderr, to show progress during a long benchmark."""
    print(format_row(row.as_dict()), file=sys.stderr, flush=True)
