"""The reproduction of measuring, advising and training, at a toy size."""

import io
import math
import tomllib
from dataclasses import replace

import pytest

from shoal.reproduce.harness import ReproductionOptions, run_paper
from shoal.reproduce.loop.criteria import METHODS, LoopDesign, judge_prediction, judge_trace
from shoal.reproduce.loop.run import build_paper
from tests.study.advise.test_advise import STUDY, WORKLOAD


@pytest.mark.parametrize(
    ("values", "shown"),
    [
        ((1.1, 2, 2, 1), [True, True]),
        ((1.2, 2, 1, 2), [False, True]),
        ((0.8, 1, 2, 2), [True, False]),
        ((1, math.inf, math.inf, math.inf), [False, False]),
    ],
)
def test_trace_criteria(values, shown):
    medians = dict(zip(METHODS, values, strict=True))
    assert [claim.verdict == "shown" for claim in judge_trace(medians, medians, ())] == shown


def test_prediction_criterion():
    shown = [p for p in (74, 75, 125, 126) if judge_prediction(1, p, 100, ()).verdict == "shown"]
    assert shown == [75, 125]


@pytest.mark.parametrize(
    "experiments",
    [pytest.param(2, marks=pytest.mark.slow), pytest.param(3, marks=pytest.mark.nightly)],
)
@pytest.mark.timeout(600)
def test_small_reproduction(tmp_path, experiments):
    (tmp_path / "line.py").write_text(WORKLOAD)
    design = LoopDesign(
        study=tomllib.loads(STUDY) | {"workload": f"{tmp_path}/line.py:make"},
        seed_base=0,
        seeds=2,
        real_seeds=2,
        tuning_seeds=1,
        local_batch=8,
        most_workers=32,
        compute_seconds=1e-3,
        change_seconds=0.01,
        limit_seconds=0.2,
        tuning_batches=(256,),
    )
    paper = build_paper(design)
    paper = replace(paper, experiments=paper.experiments[:experiments])
    result = run_paper(paper, ReproductionOptions(directory=tmp_path, processes=1), io.StringIO())
    assert all(claim.value > 0 for claim in result.claims[:experiments])
    most = result.raw["advice"]["max_workers"]
    for run in result.raw["trace"]["advised"]:
        held = [workers for _, workers in run["history"]]
        assert held[1] == min(held[0], most)
        cost = sum(w * (1e-3 + 1e-4 * (w - 1)) for w in held)
        assert run["worker_seconds"] == pytest.approx(cost, rel=1e-3)
