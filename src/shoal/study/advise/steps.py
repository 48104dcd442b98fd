"""Predict the steps to the goal and the best settings at any global batch size."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import geometric_mean

import numpy as np
from scipy.stats import t as student

from shoal.errors import ShoalError, UsageError
from shoal.scaling.measured import interpolate_lr
from shoal.study.analysis.fit import CensoredLikelihood, FitPoint, fit_curve, fit_points
from shoal.study.analysis.grouping import group_pairs
from shoal.study.analysis.optima import effective_lr, fit_effective_lr, learning_rate
from shoal.study.analysis.results import GoalAnalysis, StudyAnalysis
from shoal.study.analysis.search_summary import SearchSummary, cells
from shoal.study.trials.curve_spec import SCRIPT
from shoal.study.trials.records import TABLE_GOAL

_MAX_EXTRAPOLATION = 4
_RISE = 1.25
_POOR_FIT = 1.3
_DECAY_MARGIN = 1.1


class InconclusiveStudyError(ShoalError):
    """The measurements support no advice. The message says what to run next."""

    exit_code = 3


def find_rise(goal: GoalAnalysis, curve: str) -> tuple[int, str] | None:
    """If the largest batch needs clearly more steps than the best, return the best and a sentence."""
    measured = [cell for cell in goal.cells_of(curve) if cell.lowest or cell.censored_at]
    reached = [cell for cell in measured if cell.centre]
    if not reached:
        return None
    best = min(reached, key=lambda cell: cell.centre or 0)
    last = measured[-1]
    # Every search of the largest batch must be slower than every search of the best one, also at
    # the favorable end of its evaluation interval.
    points = fit_points(goal.of(curve), {})[0]
    least = min((p.above for p in points if p.global_batch == last.global_batch), default=0)
    if last is best or least <= _RISE * (best.highest or math.inf):
        return None
    steps = f"{last.centre:,.0f}" if last.centre else f"over {least:,.0f}"
    return best.global_batch, (
        f"steps rise again, from {best.centre:,.0f} at batch {best.global_batch:,} to {steps} at "
        f"{last.global_batch:,}"
    )


def _select_searches(goal: GoalAnalysis, curve: str) -> list[SearchSummary]:
    """Leave out the batch sizes at which steps rise, because the fitted curve cannot."""
    rise = find_rise(goal, curve)
    return [s for s in goal.of(curve) if rise is None or s.key.global_batch <= rise[0]]


def explain_unusable_curve(study: StudyAnalysis, curve: str) -> str:
    """Explain why a curve supports no advice, or return an empty string."""
    goal = study.main
    winners = goal.winners_of(curve)
    if all(search.steps is None for search in goal.of(curve)):
        return "no search reached the goal. Run the study with more max_steps or an easier goal."
    is_logged = study.settings.grid is None and goal.goal != TABLE_GOAL
    if is_logged and 2 * sum(not search.previous for search in winners) > len(winners):
        return (
            "most runs already meet the goal at their first logged step, so the logs do not say "
            "when they reached it. Import the runs' whole histories, or choose a harder goal."
        )
    if curve in {key.curve for key in goal.void} | {name for name, _ in goal.at_boundary}:
        return (
            "an optimum lies at the edge of its range. Run `shoal study recenter STUDY --out "
            "new.toml`, then `shoal study run new.toml`."
        )
    if not study.parameters[curve] and all(s.has_learning_rates for s in winners):
        for (_, batch), searches in cells(winners).items():
            tried = {learning_rate(t.trial.parameters) for s in searches for t in s.trials}
            best = {learning_rate(s.winner.trial.parameters) for s in searches if s.winner}
            if len(tried) > 1 and best in ({min(tried)}, {max(tried)}):
                side = "smaller" if min(tried) in best else "larger"
                return (
                    f"the best lr at batch {batch} lies at the edge of those tried. Run a {side} "
                    "one and import again."
                )
    if rise := find_rise(goal, curve):
        fit = fit_curve(
            _select_searches(goal, curve),
            edge_limited=goal.edge_limited,
            train_samples=study.settings.train_samples,
        )
        if fit is not None and fit.is_usable:
            return ""
        return (
            f"{rise[1]}, and the smaller batch sizes do not resolve the curve. Do not train above "
            f"batch {rise[0]:,}. Tune the larger batches further, or measure more sizes up to it."
        )
    if (fit := goal.fits[curve]) is None:
        return (
            "fewer than three batch sizes have a usable result. Add smaller and larger "
            "global_batches and run again."
        )
    if not fit.is_usable:
        side = "larger" if fit.batches[-1] <= fit.b_crit.value else "smaller"
        units = " If the logs count epochs, import them with --epoch-samples instead."
        return (
            f"the critical batch size is not resolved. Add {side} global_batches and run again."
            + units * (is_logged and side == "smaller")
        )
    return ""


class StepsFit:
    """S(B) = S_min (1 + B_crit (1/B - 1/n)), with 95 % t-intervals linearized in both logs."""

    def __init__(self, points: Sequence[FitPoint], train_samples: int | None) -> None:
        self._train_samples = train_samples or math.inf
        best = CensoredLikelihood(points, train_samples=train_samples).maximise()
        self.s_min, self.b_crit, sigma = map(math.exp, best[:3])
        gradients = np.array([self._gradient(p.global_batch) for p in points if not p.is_censored])
        freedom = len(gradients) - 2
        variance = sigma**2 * len(gradients) / freedom
        self._covariance = variance * np.linalg.pinv(gradients.T @ gradients)
        self._quantile = float(student.ppf(0.975, freedom))

    def predict(self, batch: int) -> float:
        return self.s_min * self._slowdown(batch)

    def predict_margin(self, batch: int) -> float:
        gradient = self._gradient(batch)
        deviation = math.sqrt(max(gradient @ self._covariance @ gradient, 0))
        return math.exp(min(self._quantile * deviation, 20))

    def _slowdown(self, batch: int) -> float:
        return 1 + self.b_crit * (1 / batch - 1 / self._train_samples)

    def _gradient(self, batch: int) -> np.ndarray:
        return np.array([1, 1 - 1 / self._slowdown(batch)])


class SettingsPredictor:
    """The best settings at any batch size, for a curve whose trials have learning rates."""

    def __init__(self, study: StudyAnalysis, curve: str, fit: StepsFit) -> None:
        self._fit = fit
        self._winners = study.main.winners_of(curve)
        self._optima = [o for o in study.main.optima if o.curve == curve]
        self._is_imported = study.settings.grid is None
        if self._is_imported:
            # The five best trials of a coarse grid may span the whole grid.
            self._optima = [
                replace(o, effective_lr=geometric_mean(map(effective_lr, o.winners)))
                for o in self._optima
            ]
        self.effective_lr = fit_effective_lr(self._optima)

    def predict(self, global_batch: int, momentum: float | None) -> dict[str, float]:
        """Interpolate the effective lr and the schedule's lengths. The nearest batch gives the rest."""
        nearest = min(self._optima, key=lambda o: abs(math.log(o.global_batch / global_batch)))
        settings = self._get_best_settings(nearest.global_batch)
        settings |= self._interpolate_lengths(settings, global_batch)
        if "momentum" in settings and not self._is_imported:
            settings["momentum"] = nearest.momentum
        if momentum is not None:
            settings["momentum"] = momentum
        fitted = self.effective_lr
        effective = interpolate_lr(fitted.global_batches, fitted.values, global_batch)
        return settings | {"lr": effective * (1 - settings.get("momentum", 0.0))}

    def _get_best_settings(self, global_batch: int) -> dict[str, float]:
        searches = [s for s in self._winners if s.key.global_batch == global_batch]
        winner = min(searches, key=lambda s: s.steps or 0).winner
        assert winner is not None
        return {k: v for k, v in winner.trial.parameters.items() if k != "learning_rate"}

    def _interpolate_lengths(self, settings: dict[str, float], batch: int) -> dict[str, float]:
        """Interpolate on log-log axes. Outside the measured batches, lengths follow the steps."""
        batches = sorted(optimum.global_batch for optimum in self._optima)
        steps = self._fit.predict(batch)
        stretch = steps / self._fit.predict(min(max(batch, batches[0]), batches[-1]))
        lengths: dict[str, float] = {}
        for name in ("warmup_steps", "decay_steps"):
            if name in settings:
                best = [self._get_best_settings(b).get(name, settings[name]) for b in batches]
                inside = math.expm1(np.interp(math.log(batch), np.log(batches), np.log1p(best)))
                lengths[name] = round(inside * stretch)
        if "decay_steps" in lengths:
            # The winners were lucky seeds, so their decay may end before a typical one arrives.
            stalls = settings.get("end_factor", 0.0) < 0.01
            least = (
                math.ceil(_DECAY_MARGIN * steps) - lengths.get("warmup_steps", 0) if stalls else 1
            )
            lengths["decay_steps"] = max(lengths["decay_steps"], least, 1)
        return lengths


class StepsPredictor:
    """The steps and settings of one curve, and their limits. Steps are S_conf where it exists.

    An unconfirmed batch size uses S times the mean ratio S_conf / S of the others. If the fit is
    poor, the intervals extend at least as far as its worst residual.

    Attributes:
        settings: None if the trials have no learning rates.
        max_batch: The largest global batch that the results say anything about.
        warnings: Reasons to doubt the predictions, each with what to run next.
    """

    def __init__(self, study: StudyAnalysis, curve: str) -> None:
        self.curve = curve
        self.goal = study.main.goal
        self.notes: list[str] = []
        self.warnings: list[str] = []
        points = self._select_points(study)
        samples = study.settings.train_samples
        self.fit = StepsFit(points, samples)
        is_tuned = any(optimum.curve == curve for optimum in study.main.optima)
        self.settings = SettingsPredictor(study, curve, self.fit) if is_tuned else None
        reached = [p.global_batch for p in points if not p.is_censored]
        self.smallest, self.largest = min(reached), max(reached)
        self.max_batch = int(min(_MAX_EXTRAPOLATION * self.largest, samples or math.inf))
        self._least_margin = 1.0
        self._check_results(study, points)

    def _check_results(self, study: StudyAnalysis, points: list[FitPoint]) -> None:
        is_imported = study.settings.grid is None
        more = "runs and import again" if is_imported else "`repeats` and run the study again"
        self.remedy = f"Add batch sizes or {more}."
        setting = "Set budget.trials to"
        if self.curve == SCRIPT and not is_imported:
            more = "fresh seeds by running the study again with a larger --confirm"
            self.remedy = f"Add {more}."
            setting = "Pass --trials"
        if rise := find_rise(study.main, self.curve):
            self.max_batch = rise[0]
            self.warnings.append(
                f"The measured {rise[1]}, so the fit and the advice end at batch {rise[0]:,}. Tune "
                "the larger batches further, for example with a warm-up, to see if they can pay."
            )
        ratios = group_pairs(
            (point.global_batch, math.exp(point.log_steps) / self.predict_steps(point.global_batch))
            for point in points
            if not point.is_censored
        )
        errors = {b: math.exp(abs(math.log(geometric_mean(r)))) for b, r in ratios.items()}
        worst = max(errors, key=errors.__getitem__)
        fit = study.main.fits[self.curve]
        is_rejected = not rise and fit and fit.lack_of_fit and fit.lack_of_fit.is_evident
        if errors[worst] > (1.05 if is_rejected else _POOR_FIT):
            self._least_margin = errors[worst]
            effect = "The intervals are widened to that"
            if is_rejected:  # Without repeats, the residual may be the noise of one search.
                self.max_batch = min(self.max_batch, self.largest)
                effect += ", and the advice ends at the largest measured batch"
            self.warnings.append(
                f"The curve fits poorly: it is off by a factor of {errors[worst]:.2f} at batch "
                f"{worst:,}. {effect}. Check the tuning at that batch, or add {more}."
            )
        falling = [f"{b:,}" for name, b in study.still_falls if name == self.curve]
        if falling and not is_imported:
            self.warnings.append(
                f"Tuning has not converged at batch {', '.join(falling)}: the second half of the "
                f"trials still saved over 10% of the steps. {setting} "
                f"{2 * study.settings.budget.feasible} and run the study again."
            )

    def _select_points(self, study: StudyAnalysis) -> list[FitPoint]:
        goal = study.main
        searches = _select_searches(goal, self.curve)
        points = fit_points(searches, goal.edge_limited)[0]
        batches = {search.key.global_batch for search in searches}
        reruns = {
            c.global_batch: c.steps
            for c in goal.confirmed
            if c.curve == self.curve and c.global_batch in batches
        }
        confirmed = {batch: steps for batch, steps in reruns.items() if steps}
        if missed := [str(batch) for batch in reruns if batch not in confirmed]:
            self.notes.append(
                f"At batch {', '.join(missed)}, half or more of the fresh seeds missed the goal."
            )
        ratios = [
            confirmed[p.global_batch] / p.upto
            for p in points
            if p.global_batch in confirmed and not p.is_censored
        ]
        if not confirmed:
            self.notes.append(
                "Steps are not confirmed with fresh seeds, so they may be optimistic."
            )
        ratio = geometric_mean(ratios or [1])
        return [FitPoint(b, steps * (1 - 1e-5), steps) for b, steps in confirmed.items()] + [
            FitPoint(b, above * ratio, upto * ratio)
            for b, above, upto in points
            if b not in confirmed
        ]

    def predict_steps(self, global_batch: int) -> float:
        """Return the fitted steps to the goal."""
        return self.fit.predict(global_batch)

    def predict_margin(self, global_batch: int) -> float:
        """Return the factor by which the interval extends to either side."""
        return max(self.fit.predict_margin(global_batch), self._least_margin)

    def predict_settings(
        self, global_batch: int, momentum: float | None = None
    ) -> dict[str, float]:
        """Return the optimizer's and the schedule's settings, or none without learning rates."""
        return self.settings.predict(global_batch, momentum) if self.settings else {}


def select_curve(study: StudyAnalysis, curve: str | None = None) -> StepsPredictor:
    """Fit ``curve``, or else the usable curve with the fewest steps at its largest batch size."""
    names = study.main.curves
    if curve is not None and curve not in names:
        raise UsageError(f"Unknown curve {curve!r}. The curves are {', '.join(names)}.")
    obstacles = {
        name: explain_unusable_curve(study, name) for name in ([curve] if curve else names)
    }
    reasons = [f"No advice for {name}: {text}" for name, text in obstacles.items() if text]
    usable = [StepsPredictor(study, name) for name, text in obstacles.items() if not text]
    if not usable:
        raise InconclusiveStudyError(" ".join(reasons))
    best = min(usable, key=lambda predictor: predictor.predict_steps(predictor.largest))
    best.notes += reasons
    return best
