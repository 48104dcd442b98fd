"""The comparison of workloads: its design, its criteria, and a small run."""

import dataclasses
import json
from types import SimpleNamespace

import pytest

from shoal.errors import ResumableStop
from shoal.papers.reproduce.batch_size import comparison
from shoal.papers.reproduce.paper import load_paper
from shoal.study.analysis.intervals import ConfidenceInterval
from tests.reproduce.support import run, select, shown

PAPER = load_paper("batch-size")
SETTINGS = PAPER.experiments[-1].settings
WORKLOADS = {
    f"{name} {curve}": {"model": own["model"], "optimizer": curve, "data": own["dataset"]}
    for name, own in SETTINGS["studies"].items()
    for curve in own["curves"]
}


def fit(b_crit, within=1.1, is_usable=True):
    profile = ConfidenceInterval(b_crit / within, b_crit * within)
    return SimpleNamespace(
        b_crit=SimpleNamespace(value=b_crit, profile=profile), is_usable=is_usable
    )


@pytest.mark.parametrize("factor", ["model", "optimizer", "data"])
def test_a_claim_compares_workloads_that_differ_only_in_its_factor(factor):
    names = PAPER.claims[f"C2-{factor}"].arguments["among"]
    for key in ("model", "optimizer", "data"):
        values = {str(WORKLOADS[name][key]) for name in names}
        assert len(values) == (len(names) if key == factor else 1)

    equal = dict.fromkeys(WORKLOADS, fit(100))
    others = {name: fit(1000) for name in WORKLOADS if name not in names}
    assert shown(PAPER, f"C2-{factor}", equal | {names[0]: fit(150)})
    assert not shown(PAPER, f"C2-{factor}", equal | others | {names[0]: fit(140)})


def test_a_great_difference_needs_a_factor_of_ten_disjoint_intervals_and_six_fits():
    fits = dict(zip("abcdef", map(fit, (10, 20, 30, 40, 50, 100)), strict=True))
    assert shown(PAPER, "C2", fits | {"g": None})
    assert not shown(PAPER, "C2", fits | {"f": fit(99)})
    assert not shown(PAPER, "C2", fits | {"f": fit(100, within=10)})
    assert not shown(PAPER, "C2", fits | {"c": fit(30, is_usable=False)})


def test_data_size_must_not_matter_and_the_narrow_network_must_scale_as_far():
    equal = dict.fromkeys(WORKLOADS, fit(100))
    assert shown(PAPER, "C8", equal)
    assert not shown(PAPER, "C8", equal | {"fashion-quarter-mlp sgd": fit(45)})
    assert not shown(PAPER, "C8", equal | {"fashion-wide-mlp sgd": fit(110)})


@pytest.mark.parametrize("positions", [[0.02, 0.05, 0.5], [0.5, 0.95, 0.99], []])
def test_winning_rates_at_a_boundary_or_missing_are_found(positions):
    inside = {"a at 4": [0.05, 0.4, 0.5]}
    assert shown(PAPER, "C2-ranges", inside)
    assert not shown(PAPER, "C2-ranges", inside | {"b at 4": positions})


@pytest.mark.slow
@pytest.mark.release_check
def test_a_stopped_comparison_resumes_and_judges_only_when_finished(tmp_path, monkeypatch):
    # Every study trains on the digits in this process, to a goal that takes a few steps.
    def run_here(spec, path, **_):
        return run_study(
            dataclasses.replace(spec, workload=spec.resolved, workload_parameters={}),
            path,
            confirm_seeds=0,
        )

    easy = {
        "global_batches": [4, 16, 64],
        "goals": [{"metric": "val/cross_entropy_error", "value": 1.5}],
    }
    changes = {
        "studies": {name: {"dataset": "digits"} for name in SETTINGS["studies"]},
        "datasets": {"digits": easy},
        "study": {"budget": {"trials": 4, "max_steps": 100}, "repeats": 1},
    }
    paper = select("batch-size", {"long": changes})
    monkeypatch.setattr(comparison, "check_data", lambda context: None)
    run_study = comparison.studies.run_study
    monkeypatch.setattr(comparison.studies, "run_study", run_here)

    with pytest.raises(ResumableStop, match="9 of 27 long searches"):
        run(paper, tmp_path, is_long=True, long_limit=9)
    stopped = json.loads((tmp_path / "result.json").read_text())
    assert {claim["verdict"] for claim in stopped["claims"]} == {"not run"}

    finished = run(paper, tmp_path, is_long=True).to_dict()
    assert list(finished["raw"]["long"]) == list(WORKLOADS)
    assert finished["raw"]["long"]["fashion-mlp sgd"] == stopped["raw"]["long"]["fashion-mlp sgd"]
    assert set(finished["not_run"]) <= {"C8"}  # It needs usable fits.
    assert "fashion-cnn nesterov" in (tmp_path / "figures" / "workloads.svg").read_text()
