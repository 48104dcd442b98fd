"""An independent implementation of the analysis, from raw journals or Parquet.

It imports nothing from the package and prefers direct definitions and enumeration to formulas.
"""

from __future__ import annotations

import base64
import copy
import itertools
import json
import math
from collections.abc import Callable
from pathlib import Path

import numpy as np
from scipy import stats

Place = tuple[str, int, int]


def journal_rows(directory: Path) -> list[dict]:
    """Read the complete journal lines and restore non-finite numbers."""
    rows = []
    for path in sorted((directory / "rows").glob("*.jsonl")):
        for line in path.read_text().split("\n")[:-1]:
            row = json.loads(line)
            for where, word in row.pop("_nonfinite", {}).items():
                at = row
                *way, last = where.replace("~1", "\0").split("/")
                for step in way:
                    at = at[step.replace("\0", "/").replace("~0", "~")]
                at[last.replace("\0", "/").replace("~0", "~")] = float(word)
            rows.append(row)
    return rows


def parquet_rows(directory: Path) -> list[dict]:
    """Read the compacted tables directly with DuckDB."""
    import duckdb

    found: list[dict] = []
    numbers = [int(p.name.split(".")[1]) for p in (directory / "tables").glob("manifest.*.json")]
    manifest = json.loads((directory / "tables" / f"manifest.{max(numbers)}.json").read_text())
    for kind, names in manifest["parts"].items():
        files = [str(directory / "tables" / name) for name in names]
        if not files:
            continue
        cursor = duckdb.connect().execute(
            "SELECT * FROM read_parquet(?, union_by_name = true)", [files]
        )
        columns = [column[0] for column in cursor.description]
        for values in cursor.fetchall():
            row = {"kind": kind, **dict(zip(columns, values, strict=True))}
            if kind == "eval":
                kinds = row.pop("kinds") or {}
                row["bounds"] = {m: k for m, k in kinds.items() if k == ">="}
                for metric, word in kinds.items():
                    if word in ("nan", "inf", "-inf"):
                        row["metrics"][metric] = float(word)
            found.append(row)
    return found


class Raw:
    """Read the rows that count: one attempt per trial, and the largest segment per step."""

    def __init__(self, rows: list[dict]) -> None:
        self.trials: dict[Place, dict[int, dict]] = {}
        self.ends: dict[Place, dict] = {}
        newest: dict[tuple[Place, int], tuple] = {}
        name_of: dict[str, Place] = {}
        for row in rows:
            if row["kind"] == "trial":
                place = (row["curve"], row["global_batch"], row["repeat"])
                name_of[row["search"]] = place
                order = (row["segment"], row["time"])
                key = (place, row["trial"])
                if key not in newest or order > newest[key]:
                    newest[key] = order
                    self.trials.setdefault(place, {})[row["trial"]] = dict(row, points={})
        for row in rows:
            place = name_of.get(row["search"]) if "search" in row else None
            if place is None:
                continue
            if row["kind"] == "search":
                old = self.ends.get(place)
                if old is None or (row["segment"], row["time"]) > (old["segment"], old["time"]):
                    self.ends[place] = row
            if row["kind"] not in ("eval", "outcome"):
                continue
            trial = self.trials[place][row["trial"]]
            if row["attempt"] != trial["attempt"]:
                continue
            if row["kind"] == "outcome":
                trial["outcome"] = row["outcome"]
                continue
            old = trial["points"].get(row["step"])
            if old is None or row["segment"] > old["segment"]:
                trial["points"][row["step"]] = row

    def searches(self) -> list[Place]:
        return sorted(place for place in self.trials if place[2] >= 0)


def value_at(row: dict, metric: str) -> float:
    """A bound counts as infinitely bad."""
    if row.get("bounds", {}).get(metric) == ">=":
        return math.inf
    value = row["metrics"].get(metric, math.inf)
    return math.inf if math.isnan(value) else value


class Trial:
    def __init__(self, row: dict, metric: str, goal: float, end: float) -> None:
        self.unit, self.parameters = row["unit"], row["parameters"]
        self.steps = sorted(s for s in row["points"] if s <= end)
        self.values = {s: value_at(row["points"][s], metric) for s in self.steps}
        self.diverged = min(
            (s for s in self.steps if row["points"][s]["diverged"]), default=math.inf
        )
        self.crossing = min((s for s in self.steps if self.values[s] < goal), default=math.inf)
        self.points = row["points"]

    def infeasible(self, h: float) -> bool:
        return self.diverged <= h and self.diverged <= self.crossing


class Search:
    """One search by the definition."""

    def __init__(
        self, raw: Raw, place: Place, metric: str, goal: float, n: int, grid: list[int]
    ) -> None:
        self.place, self.n, self.goal, self.metric = place, n, goal, metric
        row = raw.ends.get(place)
        self.state = row["state"] if row else None
        self.end = row["end"] if row and row["state"] == "done" else grid[-1]
        self.grid = [g for g in grid if g <= self.end]
        rows = raw.trials[place]
        self.trials = [Trial(rows[i], metric, goal, self.grid[-1]) for i in range(max(rows) + 1)]
        self.solve()

    def solve(self) -> None:
        """S by trying every grid point in order."""
        self.steps = self.winner = None
        self.short = False
        for h in self.grid:
            inside = self.members(h)
            if inside is None:
                self.short = True
                break
            won = [i for i in inside if self._won(i, h)]
            if won:
                self.steps, self.winner = h, won[0]
                break

    def with_validation_set(self, times: np.ndarray, samples: list[dict]) -> int | None:
        """Return S if validation sample j were repeated ``times[j]`` times."""
        values = [dict(trial.values) for trial in self.trials]
        for row in samples:
            packed = base64.b64decode(row["bits"])
            if len(packed) == 2 * row["count"]:
                each = np.frombuffer(packed, dtype="<f2").astype(float)
            else:
                each = np.unpackbits(np.frombuffer(packed, dtype=np.uint8))[: row["count"]]
            if row["step"] in values[row["trial"]]:
                values[row["trial"]][row["step"]] = float(times @ each) / times.sum()
        other = copy.copy(self)
        other.trials = []
        for trial, changed in zip(self.trials, values, strict=True):
            again = copy.copy(trial)
            again.values = changed
            again.crossing = min((s for s in changed if changed[s] < self.goal), default=math.inf)
            other.trials.append(again)
        other.solve()
        return other.steps

    def members(self, h: float) -> list[int] | None:
        feasible = 0
        for i, trial in enumerate(self.trials):
            feasible += not trial.infeasible(h)
            if feasible == self.n:
                return list(range(i + 1))
        return None

    def _won(self, i: int, h: float) -> bool:
        return self.trials[i].crossing <= h and self.trials[i].crossing < self.trials[i].diverged

    @property
    def previous(self) -> int:
        return max((g for g in self.grid if g < self.steps), default=0)

    def feasible_trials(self) -> list[int]:
        at = self.steps if self.steps is not None else self.grid[-1]
        return [i for i in self.members(at) or [] if not self.trials[i].infeasible(at)]

    def best(self, count: int) -> list[int]:
        crossed = [i for i in self.feasible_trials() if self._won(i, self.grid[-1])]
        return sorted(crossed, key=lambda i: (self.trials[i].crossing, i))[:count]

    def on_every_second(self) -> int | None:
        """S by the definition on the coarser grid, by the trials that are in P(S)."""
        return self._seen_at(self.grid[::2], lambda trial, h: trial.values.get(h, math.inf))

    def twice(self) -> int | None:
        """Return the first grid point at which a trial of P(S) beats the goal twice in a row."""
        after = dict(itertools.pairwise(self.grid))

        def worse_of_two(trial: Trial, h: int) -> float:
            if h not in after or after[h] >= trial.diverged:
                return math.inf
            return max(trial.values.get(h, math.inf), trial.values.get(after[h], math.inf))

        return self._seen_at(self.grid, worse_of_two)

    def _seen_at(self, points: list[int], value: Callable[[Trial, int], float]) -> int | None:
        for h in points:
            for i in self.members(self.steps):
                trial = self.trials[i]
                met = any(
                    value(trial, g) < self.goal for g in points if g <= h and g < trial.diverged
                )
                if met and self._entry(i) <= h:
                    return h
        return None

    def _entry(self, i: int) -> int:
        return next(h for h in self.grid if i in (self.members(h) or []))


def by_cell(searches: list[Search]) -> dict[tuple[str, int], list[Search]]:
    found: dict[tuple[str, int], list[Search]] = {}
    for s in searches:
        found.setdefault(s.place[:2], []).append(s)
    return found


def interval(searches: list[Search], all_of_curve: list[list[Search]]) -> tuple | None:
    """The t-interval of the geometric mean; two repeats borrow the curve's spread."""
    counted = [s for s in searches if not s.short]
    if any(s.steps is None for s in counted) or len(counted) < 2:
        return None
    logs = np.log([s.steps for s in counted])
    # The grid alone: a uniform error over a step's width.
    least = np.mean([math.log(s.steps / max(s.previous, s.steps / 2)) for s in counted]) / 12**0.5
    if len(logs) > 2:
        scale = max(float(logs.std(ddof=1)), least) / math.sqrt(len(logs))
        low, high = stats.t.interval(0.95, len(logs) - 1, loc=logs.mean(), scale=scale)
        return math.exp(low), math.exp(high)
    squares, freedom = 0.0, 0
    for cell in all_of_curve:
        values = [math.log(s.steps) for s in cell if s.steps is not None and not s.short]
        if len(values) > 1:
            squares += sum((v - sum(values) / len(values)) ** 2 for v in values)
            freedom += len(values) - 1
    if freedom < 2:
        return None
    half = stats.t.ppf(0.975, freedom) * max(math.sqrt(squares / freedom), least) / len(logs) ** 0.5
    return math.exp(logs.mean() - half), math.exp(logs.mean() + half)


def edge(searches: list[Search], axis: int) -> tuple[str, str | None, float]:
    """(place, side, median) over the repeats."""
    medians, counted = [], []
    for s in searches:
        best = s.best(5)
        if len(best) == 5:
            medians.append(sorted(s.trials[i].unit[axis] for i in best)[2])
            counted.append(s)
    if not medians:
        return "unknown", None, math.nan
    median = float(np.median(medians))
    if 0.1 <= median <= 0.9:
        return "inside", None, median
    side = "upper" if median > 0.9 else "lower"
    beyond = [
        t.diverged < math.inf
        for s in counted
        for t in s.trials
        if (t.unit[axis] > median if side == "upper" else t.unit[axis] < median)
    ]
    if len(beyond) >= 3 and sum(beyond) / len(beyond) > 0.5:
        return "stability limit", side, median
    return "boundary", side, median


def edge_alone(search: Search, axis: int) -> tuple[str, str | None, float]:
    return edge([search], axis)


def rate(parameters: dict) -> float:
    return parameters["lr"] / (1 - parameters.get("momentum", 0.0))


def best_five(searches: list[Search]) -> list[dict]:
    rows = [(s.trials[i].crossing, s.place[2], i, s) for s in searches for i in s.best(5)]
    ranked = sorted(rows, key=lambda row: row[:3])
    return [row[3].trials[row[2]].parameters for row in ranked[:5]]


def exponent(pairs: list[tuple[int, float]]) -> tuple[float, float, float]:
    """Slope of ln y over ln B with its 95 % interval, by solving the normal equations."""
    x = np.array([[1.0, math.log(b)] for b, _ in pairs])
    y = np.array([math.log(v) for _, v in pairs])
    solution, *_ = np.linalg.lstsq(x, y, rcond=None)
    residual = y - x @ solution
    freedom = len(y) - 2
    covariance = np.linalg.inv(x.T @ x) * (residual @ residual) / freedom
    half = stats.t.ppf(0.975, freedom) * math.sqrt(covariance[1, 1])
    return float(solution[1]), float(solution[1] - half), float(solution[1] + half)


def expected_best(search: Search, n: int) -> float:
    """The mean over all subsets of n feasible trials of the log of the best."""
    logs = []
    for i in search.feasible_trials():
        t = search.trials[i]
        crossed = t.crossing < t.diverged and t.crossing <= search.grid[-1]
        logs.append(math.log(max(t.crossing, 1) if crossed else search.grid[-1] + 1))
    bests = [min(subset) for subset in itertools.combinations(logs, n)]
    return math.fsum(bests) / len(bests)


def confirmed(raw: Raw, curve: str, batch: int, metric: str, goal: float) -> list[float]:
    steps = []
    for row in raw.trials[(curve, batch, -1)].values():
        trial = Trial(row, metric, goal, math.inf)
        steps.append(trial.crossing if trial.crossing < trial.diverged else math.inf)
    return steps


def best_error(search: Search, n: int, budget: float, per_step: int) -> float | None:
    """The least metric of the first n trials that never diverged, with step times per_step in budget."""
    whole = [t for t in search.trials if t.diverged == math.inf][:n]
    values = [
        t.values[s]
        for t in whole
        for s in t.steps
        if s > 0 and s * per_step <= budget and math.isfinite(t.values[s])
    ]
    return min(values, default=None)


def is_insensitive(searches: list[Search], axis: int) -> bool | None:
    """Test whether the best trials are spread uniformly; None for fewer than ten."""
    five = [s for s in searches if len(s.best(5)) == 5]
    places = sorted(s.trials[i].unit[axis] for s in five for i in s.best(5))
    count = len(places)
    if count < 10:
        return None
    farthest = max(
        max((i + 1) / count - place, place - i / count) for i, place in enumerate(places)
    )
    low, high = np.percentile(places, [25, 75])
    return bool(high - low > 0.3 and stats.kstwo.sf(farthest, count) > 0.05)


def still_falls(all_trials: list[Search], half_of_them: list[Search]) -> bool:
    """Return whether doubling the trials cut the geometric mean of the steps by over 10 %."""
    pairs = [
        (half.steps, whole.steps)
        for half, whole in zip(half_of_them, all_trials, strict=True)
        if whole.steps is not None
    ]
    if any(half is None for half, _ in pairs):
        return True
    product = math.prod(half / whole for half, whole in pairs)
    return bool(pairs) and product ** (1 / len(pairs)) > 1.1


def noise_scale(
    rows: list[tuple], small: int, large: int, n: float, bins: int, drawn: list[int] | None = None
) -> float:
    """B_simple of each bin of the log loss, averaged; rows are (loss, mean |g_small|^2, |g_large|^2).

    |G|^2 and tr(Sigma) solve E|g_B|^2 = |G|^2 + tr(Sigma) (1/B - 1/n) for the two batches. With ``drawn``
    only those rows are averaged, in the bins of all.
    """
    system = [[1, 1 / small - 1 / n], [1, 1 / large - 1 / n]]
    first, last = max(math.log(r[0]) for r in rows), min(math.log(r[0]) for r in rows)
    found = []
    for k in range(bins):
        upper, lower = (first + (last - first) * (k + i) / bins for i in (0, 1))
        inside = [
            r[1:]
            for r in (rows if drawn is None else [rows[i] for i in drawn])
            if lower < math.log(r[0]) <= upper or (k == bins - 1 and math.log(r[0]) == last)
        ]
        if inside:
            norm, trace = np.linalg.solve(system, np.mean(inside, axis=0))
            if norm > 0:
                found.append(trace / norm)
    return float(np.mean(found))


def never_falling(values: list[float], weights: list[int]) -> list[float]:
    """Compute an isotonic regression with the max-min formula."""

    def mean(start: int, end: int) -> float:
        return float(np.average(values[start : end + 1], weights=weights[start : end + 1]))

    places = range(len(values))
    return [
        max(min(mean(start, end) for end in places[i:]) for start in places[: i + 1])
        for i in places
    ]
