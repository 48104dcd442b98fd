"""The reproduction of measuring, advising and training, at a toy size."""

import math
import tomllib
from dataclasses import replace

import pytest

from shoal.papers.reproduce.paper import load_paper
from tests.reproduce.support import run, shown
from tests.study.advise.test_advise import STUDY, WORKLOAD


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ((1.1, 2, 2, 1), [True, True]),
        ((1.2, 2, 1, 2), [False, True]),
        ((0.8, 1, 2, 2), [True, False]),
        ((1, math.inf, math.inf, math.inf), [False, False]),
    ],
)
def test_trace_criteria(values, expected):
    methods = ("advised", "dynamic", "linear", "constant")
    medians = {m: {"seconds": v, "worker_seconds": v} for m, v in zip(methods, values, strict=True)}
    assert [shown(load_paper("loop"), id, medians) for id in ("A1", "A2")] == expected


def test_prediction_criterion():
    passed = [p for p in (74, 75, 125, 126) if shown(load_paper("loop"), "A3", (p, 100))]
    assert passed == [75, 125]


@pytest.mark.parametrize(
    "experiments",
    [pytest.param(2, marks=pytest.mark.slow), pytest.param(3, marks=pytest.mark.release_check)],
)
@pytest.mark.timeout(600)
def test_small_reproduction(tmp_path, experiments):
    (tmp_path / "line.py").write_text(WORKLOAD)
    design = {
        "study": tomllib.loads(STUDY) | {"workload": f"{tmp_path}/line.py:make"},
        "seed_base": 0,
        "seeds": 2,
        "real_seeds": 2,
        "tuning_seeds": 1,
        "local_batch": 8,
        "most_workers": 32,
        "compute_seconds": 1e-3,
        "change_seconds": 0.01,
        "limit_seconds": 0.2,
        "tuning_batches": (256,),
    }
    paper = load_paper("loop")
    kept = [replace(e, settings=e.settings | design) for e in paper.experiments[:experiments]]
    result = run(replace(paper, experiments=kept), tmp_path)
    assert all(claim.value > 0 for claim in result.claims[:experiments])
    most = result.raw["advice"]["max_workers"]
    for one in result.raw["trace"]["advised"]:
        held = [workers for _, workers in one["history"]]
        assert held[1] == min(held[0], most)
        cost = sum(w * (1e-3 + 1e-4 * (w - 1)) for w in held)
        assert one["worker_seconds"] == pytest.approx(cost, rel=1e-3)
