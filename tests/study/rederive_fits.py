"""An independent implementation of fits, regimes and verdicts.

It uses another optimizer and parameterization, bisection for regimes and p-values for verdicts.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
from scipy import optimize, stats

from tests.study.rederive import Place, Search, by_cell, edge, edge_alone

Term = tuple[int, float, float]
"""A search's batch and the steps between which it reached the goal."""


def edge_limited(searches: list[Search], curve: str) -> set[Place]:
    """Return the searches at a boundary both individually and, on the same side, over their repeats."""
    found = set()
    for rows in by_cell([s for s in searches if s.place[0] == curve]).values():
        for axis in range(len(rows[0].trials[0].unit)):
            together = edge(rows, axis)
            for s in rows:
                alone = edge_alone(s, axis)
                if together[0] == alone[0] == "boundary" and together[1] == alone[1]:
                    found.add(s.place)
    return found


def fit_terms(searches: list[Search], left_out: set[Place]) -> list[Term]:
    terms = []
    for s in searches:
        if s.short or s.place in left_out:
            continue
        if s.steps is not None:
            terms.append((s.place[1], float(s.previous), float(s.steps)))
        else:
            terms.append((s.place[1], float(s.grid[-1]), math.inf))
    return terms


def normal(z: float) -> float:
    """The standard normal distribution function."""
    return 0.5 * math.erfc(-z / math.sqrt(2))


def minus_log_likelihood(theta, terms, n: float) -> float:
    """theta = (S_min, E_min, sigma) themselves; plain differences of normal distribution functions."""
    s_min, e_min, sigma = theta
    if min(theta) <= 0:
        return 1e9
    total = 0.0
    for batch, above, upto in terms:
        mu = math.log(s_min + e_min * (1 / batch - 1 / n))
        high = 1.0 if math.isinf(upto) else normal((math.log(upto) - mu) / sigma)
        low = normal((math.log(above) - mu) / sigma) if above > 0 else 0.0
        total += math.log(max(high - low, 1e-300))
    return -total


def fit(terms: list[Term], n: float = math.inf, least: float | None = None) -> dict[str, float]:
    """The optimum by simplex, from several places; sigma at least a quarter of the median grid step."""
    if least is None:
        widths = [math.log(u / a) for _, a, u in terms if a > 0 and not math.isinf(u)]
        least = max(0.25 * float(np.median(widths)), 1e-3)
    ends = [u for _, _, u in terms if not math.isinf(u)]
    best = None
    for b_crit in (2.0, 20.0, 200.0):
        start = np.log([min(ends), min(ends) * b_crit, 0.3])

        def cost(logs):
            s, e, sigma = np.exp(logs)
            return minus_log_likelihood((s, e, max(sigma, least)), terms, n)

        options = {"xatol": 1e-8, "fatol": 1e-10, "maxiter": 4000, "maxfev": 4000}
        found = optimize.minimize(cost, start, method="Nelder-Mead", options=options)
        if best is None or found.fun < best.fun:
            best = found
    s, e, sigma = np.exp(best.x)
    spread = {"sigma": max(sigma, least), "least": least}
    return {"s_min": s, "e_min": e, "b_crit": e / s, "cost": best.fun, **spread}


def profile_ends(
    terms: list[Term], optimum: dict, name: str = "b_crit", n: float = math.inf
) -> tuple[float, float]:
    """The profile interval of S_min, E_min or B_crit by scanning and bisecting; open ends are 0 or inf."""
    freedom = len(terms) - 2
    t = stats.t.ppf(0.975, freedom)
    limit = len(terms) * math.log(1 + t * t / freedom)
    s_min, e_min = optimum["s_min"], optimum["e_min"]

    def pair(held: float, free: float) -> tuple[float, float]:
        # (S_min, E_min) where one quantity is held and the other one of the pair is free.
        ways = {"s_min": (held, free), "e_min": (free, held), "b_crit": (free, free * held)}
        return ways[name]

    def fallen(held: float) -> float:
        def cost(logs):
            free, sigma = np.exp(logs)
            return minus_log_likelihood((*pair(held, free), max(sigma, optimum["least"])), terms, n)

        starts = {
            "s_min": (e_min,),
            "e_min": (s_min,),
            "b_crit": (s_min, s_min * (1 + optimum["b_crit"] / 10) / (1 + held / 10)),
        }
        options = {"xatol": 1e-7, "fatol": 1e-9}
        found = min(
            optimize.minimize(
                cost,
                [math.log(start), math.log(optimum["sigma"])],
                method="Nelder-Mead",
                options=options,
            ).fun
            for start in starts[name]
        )
        return 2 * (found - optimum["cost"]) - limit

    ends = []
    for side, default in ((-1, 0.0), (1, math.inf)):
        inside, outside = 0.0, side * 0.1
        while fallen(optimum[name] * math.exp(outside)) < 0 and abs(outside) < 8:
            inside, outside = outside, outside * 2
        if abs(outside) >= 8:
            ends.append(default)
            continue
        for _ in range(14):
            middle = (inside + outside) / 2
            if fallen(optimum[name] * math.exp(middle)) < 0:
                inside = middle
            else:
                outside = middle
        ends.append(optimum[name] * math.exp((inside + outside) / 2))
    return ends[0], ends[1]


def largest_batch(holds: Callable[[float], bool]) -> float:
    """Find the largest batch size that satisfies a condition, by bisection over 40 octaves."""
    low, high = -10.0, 30.0
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (middle, high) if holds(2**middle) else (low, middle)
    return 2**low


def borders(b_crit: float, smallest: int) -> dict[str, float]:
    """Find the regime limits numerically from their definitions."""

    def steps(batch: float) -> float:
        return 1 + b_crit / batch

    return {
        # A fifth more samples than the smallest measured batch needs.
        "perfect_to": largest_batch(lambda b: b * steps(b) <= 1.2 * smallest * steps(smallest)),
        # The doubling that leads there still saves a quarter of the steps.
        "worth_to": largest_batch(lambda b: steps(b) <= 0.75 * steps(b / 2)),
        # 10 % more steps than at an infinite batch size.
        "nothing_beyond": largest_batch(lambda b: steps(b) >= 1.1),
    }


def verdict(difference: float, error: float, freedom: int) -> str:
    """By p values: of the two-sided test for a ratio of 1, then of both one-sided ones for 1.25."""
    if error == 0:
        return "different" if difference else "equivalent"
    if 2 * stats.t.sf(abs(difference) / error, freedom) < 0.05:
        return "different"
    margin = math.log(1.25)
    above = stats.t.sf((margin - difference) / error, freedom)
    below = stats.t.sf((margin + difference) / error, freedom)
    return "equivalent" if max(above, below) < 0.05 else "not resolved"


def repeats_needed(difference: float, sd: float) -> int | None:
    """The first R at which two sides of R searches each would have another verdict than "not resolved"."""
    for repeats in range(2, 1001):
        if verdict(difference, sd * math.sqrt(2 / repeats), 2 * (repeats - 1)) != "not resolved":
            return repeats
    return None


def raw_rules(steps: dict[int, float]) -> tuple[int | None, int | None]:
    """Return the observed limits of perfect scaling and maximal data parallelism."""
    batches = sorted(steps)
    good = [
        b
        for b in batches
        if all(
            c * steps[c] <= 1.2 * min(d * steps[d] for d in batches if d <= c)
            for c in batches
            if c <= b
        )
    ]
    perfect = max(good, default=None)
    near = [b for b in batches if steps[b] <= 1.1 * min(steps.values())]
    if len(batches) > 1:
        b1, b2 = batches[-2:]
        slope = (math.log2(steps[b2]) - math.log2(steps[b1])) / (math.log2(b2) - math.log2(b1))
        if slope < -0.2:
            return perfect, None
    return perfect, min(near, default=None)
