"""Predict the steps to the goal and the best settings at any global batch size."""

from __future__ import annotations

import math
from dataclasses import replace
from statistics import geometric_mean

import numpy as np
from scipy.stats import t as student

from shoal.errors import ShoalError, UsageError
from shoal.scaling.measured import interpolate_lr
from shoal.study.analysis.boundaries import RangeLocation
from shoal.study.analysis.fit import CensoredLikelihood, FitPoint, fit_points, least_sigma
from shoal.study.analysis.optima import effective_lr, fit_effective_lr, learning_rate
from shoal.study.analysis.results import StudyAnalysis
from shoal.study.analysis.search_summary import cells


class InconclusiveStudyError(ShoalError):
    """The measurements support no advice. The message says what to run next."""

    exit_code = 3


def explain_unusable_curve(study: StudyAnalysis, curve: str) -> str:
    """Explain why a curve supports no advice, or return an empty string."""
    goal = study.main
    winners = goal.winners_of(curve)
    if all(search.steps is None for search in goal.of(curve)):
        return "no search reached the goal. Run the study with more max_steps or an easier goal."
    if any(key.curve == curve for key in goal.void) or any(
        name == curve and edge.place is RangeLocation.BOUNDARY
        for (name, _), edges in goal.edges.items()
        for edge in edges
    ):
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
    if (fit := goal.fits[curve]) is None:
        return (
            "fewer than three batch sizes have a usable result. Add smaller and larger "
            "global_batches and run again."
        )
    if not fit.is_usable:
        side = "larger" if fit.batches[-1] <= fit.b_crit.value else "smaller"
        return f"the critical batch size is not resolved. Add {side} global_batches and run again."
    return ""


class StepsPredictor:
    """S(B) = S_min (1 + B_crit (1/B - 1/n)) for one curve, fitted to S_conf where it exists.

    An unconfirmed batch size uses S times the mean ratio S_conf / S of the others. Intervals are
    95 % t-intervals of the fit, linearized in ln S_min and ln B_crit.
    """

    def __init__(self, study: StudyAnalysis, curve: str) -> None:
        goal = study.main
        self.curve = curve
        self.train_samples = study.settings.train_samples
        self.notes: list[str] = []
        self._winners = goal.winners_of(curve)
        self._optima = [o for o in goal.optima if o.curve == curve]
        self._is_imported = study.settings.grid is None
        if self._is_imported:
            # The five best trials of a coarse grid may span the whole grid.
            self._optima = [
                replace(o, effective_lr=geometric_mean(map(effective_lr, o.winners)))
                for o in self._optima
            ]
        self.effective_lr = fit_effective_lr(self._optima) if self._optima else None
        points = self._select_points(study)
        reached = [p.global_batch for p in points if not p.is_censored]
        self.smallest, self.largest = min(reached), max(reached)
        best = CensoredLikelihood(
            points, train_samples=self.train_samples, least_sigma=least_sigma(points)
        ).maximise()
        self.s_min, self.b_crit, sigma = map(math.exp, best[:3])
        gradients = np.array([self._gradient(batch) for batch in reached])
        freedom = len(reached) - 2
        variance = sigma**2 * len(reached) / freedom
        self._covariance = variance * np.linalg.pinv(gradients.T @ gradients)
        self._quantile = float(student.ppf(0.975, freedom))

    def _select_points(self, study: StudyAnalysis) -> list[FitPoint]:
        goal = study.main
        points = [point for _, point in fit_points(goal.of(self.curve), goal.edge_limited)[0]]
        reruns = {c.global_batch: c.steps for c in goal.confirmed if c.curve == self.curve}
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

    def _slowdown(self, batch: int) -> float:
        return 1 + self.b_crit * (1 / batch - 1 / (self.train_samples or math.inf))

    def _gradient(self, batch: int) -> np.ndarray:
        return np.array([1, 1 - 1 / self._slowdown(batch)])

    def predict_steps(self, global_batch: int) -> float:
        """Return the fitted steps to the goal."""
        return self.s_min * self._slowdown(global_batch)

    def predict_margin(self, global_batch: int) -> float:
        """Return the factor by which the interval extends to either side."""
        gradient = self._gradient(global_batch)
        return math.exp(min(self._quantile * math.sqrt(gradient @ self._covariance @ gradient), 20))

    def predict_settings(
        self, global_batch: int, momentum: float | None = None
    ) -> dict[str, float]:
        """Interpolate the effective learning rate, and take the rest from the nearest batch size."""
        if (fitted := self.effective_lr) is None:
            return {}
        nearest = min(self._optima, key=lambda o: abs(math.log(o.global_batch / global_batch)))
        searches = [s for s in self._winners if s.key.global_batch == nearest.global_batch]
        winner = min(searches, key=lambda s: s.steps or 0).winner
        assert winner is not None
        settings = {k: v for k, v in winner.trial.parameters.items() if k != "learning_rate"}
        if "momentum" in settings and not self._is_imported:
            settings["momentum"] = nearest.momentum
        if momentum is not None:
            settings["momentum"] = momentum
        effective = interpolate_lr(fitted.global_batches, fitted.values, global_batch)
        return settings | {"lr": effective * (1 - settings.get("momentum", 0.0))}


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
