"""Tuning, pairing and resuming, on a function with a known optimum."""

from math import log2, nan

import pytest

from shoal.errors import ResumableStop
from shoal.papers.reproduce import runs
from shoal.papers.reproduce.paper import Claim, Experiment, Paper
from tests.reproduce.support import run


def experiment(monkeypatch, calls, optimum=4.0, gain=1.0):
    def train(settings, method, lr, seed):
        calls.append((method, lr, seed))
        error = abs(log2(lr / optimum)) + 100 * seed - (gain if method == "new" else 0)
        return {"error": error, "score": (error if lr <= optimum else nan, 0)}

    monkeypatch.setattr(runs, "train_method", train)
    bounds = {"_estimate": {"below": -2, "in_standard_errors": True}}
    arguments = {"metric": "error", "method": "new", "baseline": "old"}
    claim = Claim(
        id="A",
        claim="",
        criterion="",
        bounds=bounds,
        measure="runs:measure_difference",
        arguments=arguments,
    )
    settings = {
        "methods": {"old": {"lr": 1.0}, "new": {"lr": "old"}},
        "training": {},
        "table": "toy",
        "metrics": ["error"],
        "seeds": [1, 2],
        "tuning_seeds": [0],
    }
    toy = Experiment(name="toy", run="runs:run_comparison", claims=["A"], settings=settings)
    return Paper(
        name="toy",
        title="",
        dataset="",
        experiments=[toy],
        claims={"A": claim},
        tables={"toy": {"columns": ["method", "lr"]}},
        text={"untuned": "{method}"},
    )


def test_an_interrupted_comparison_resumes_at_the_tuned_rate(tmp_path, monkeypatch):
    calls = []
    with pytest.raises(ResumableStop, match="4 of at least 7"):
        run(experiment(monkeypatch, calls), tmp_path, is_long=True, long_limit=4)
    (claim,) = run(experiment(monkeypatch, calls), tmp_path).claims
    assert calls[:5] == [("old", lr, 0) for lr in (0.5, 1, 2, 4, 8)]
    assert calls[5:] == [(method, 4, seed) for seed in (1, 2) for method in ("old", "new")]
    assert (claim.verdict, claim.value) == ("shown", {"difference": -1, "standard_error": 0})


@pytest.mark.parametrize("change", [{"gain": 0.0}, {"gain": nan}, {"optimum": 64.0}])
def test_a_tie_a_divergence_or_an_untuned_rate_shows_nothing(tmp_path, monkeypatch, change):
    assert run(experiment(monkeypatch, [], **change), tmp_path).claims[0].verdict == "not shown"
