"""The released location of :mod:`shoal.scaling.rate_search`."""

from shoal.scaling.rate_search import Score, TuningResult, tune

__all__ = ["Score", "TuningResult", "tune"]
