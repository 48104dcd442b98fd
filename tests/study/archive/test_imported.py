"""Analysis of imported archives with known results."""

from __future__ import annotations

import json

import numpy as np
import pytest

from shoal.cli import main
from shoal.errors import UsageError
from shoal.study.analysis.boundaries import RangeLocation
from shoal.study.analysis.compare import compare_curves
from shoal.study.archive.imported import analyse_archive
from shoal.study.storage.archive import import_archive
from shoal.study.summary import load_for_comparison, summarize_archive
from shoal.study.trials.records import Goal
from tests.support.synthetic_archive import SyntheticArchive
from tests.support.synthetic_trials import SyntheticWorkload

# Keep the module on one worker so its fixtures are built once.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("archive_analysis")]

BATCHES = [1, 4, 16, 64, 256, 1024, 4096]


def workload(path: str, s_min: float, b_crit: float, **options) -> SyntheticWorkload:
    counts = dict.fromkeys(BATCHES, (30, 4, 8))
    given = {"counts": counts, "rows": 60, **options}
    return SyntheticWorkload(path=path, steps_min=s_min, samples_min=s_min * b_crit, **given)


ARCHIVE = SyntheticArchive(
    seed=3,
    workloads=[
        workload("mnist/cnn/momentum", 400, 64),
        workload("mnist/cnn/sgd", 900, 16, never_reaches=1),
        workload("mnist/fc/momentum", 400, 8, counts=dict.fromkeys(BATCHES, (20, 4, 8))),
        workload(
            "imagenet/resnet_50/nesterov_momentum",
            300,
            64,
            metric="average_precision",
            goal=0.31,
            samples=50_000,
        ),
    ],
)
CNN = Goal(metric="val/classification_error", value=0.1)
PRECISION = Goal(metric="val/average_precision", value=0.31, larger_is_better=True)


@pytest.fixture(scope="module")
def imported(tmp_path_factory: pytest.TempPathFactory):
    source = tmp_path_factory.mktemp("archive") / "released"
    ARCHIVE.write(source)
    out = tmp_path_factory.mktemp("imported")
    assert import_archive(source, out).problems == []
    return out


@pytest.fixture(scope="module")
def cnn(imported):
    return analyse_archive(imported, "mnist/cnn", goals=[CNN], trials=20)


@pytest.mark.release_check
def test_planted_steps_and_winners(cnn):
    planted = {s.path: s.result(20) for s in ARCHIVE.searches()}
    assert len(cnn.main.rows) == 14
    for row in cnn.main.rows:
        expected = planted[f"mnist/cnn/{row.curve}/{row.global_batch}"]
        found = None if row.steps is None else (row.steps, row.winner)
        assert found == expected
        assert row.feasible == 20
    missed = [r for r in cnn.main.rows if r.reach == "not reached"]
    assert [(r.curve, r.global_batch) for r in missed] == [("sgd", 1)]
    assert all(r.censored_at for r in missed)


@pytest.mark.release_check
def test_the_trade_off_is_the_planted_one(cnn):
    fit = cnn.main.fits["momentum"]
    assert fit is not None and fit.is_usable
    # Grids are as coarse as the released ones and the best of 20 is lucky.
    assert fit.b_crit.value == pytest.approx(64, rel=0.35)
    assert set(compare_curves(cnn.main)) == {("momentum", "sgd")}
    assert cnn.best_errors, "released trials were all trained to the budget"
    assert cnn.name == "mnist/cnn"


def test_studies_of_an_archive_are_compared(imported, tmp_path, capsys):
    command = ["study", "compare", str(imported), "--out", str(tmp_path / "page"), "--json"]
    command += ["--goal", "val/classification_error<0.1"]
    two = ["--study", "mnist/cnn", "--study", "mnist/fc"]
    assert main([*command, *two]) == 0
    (pair,) = json.loads(capsys.readouterr().out)["comparisons"]
    assert (pair["one"], pair["two"]) == (["mnist/cnn", "momentum"], ["mnist/fc", "momentum"])
    found = {entry["what"]: entry for entry in pair["comparisons"]}
    assert found["B_crit"]["verdict"] == "different"
    assert found["B_crit"]["ratio"] == pytest.approx(8, rel=0.5)
    for wrong, expected_text in (
        ([], "Select one with --study"),
        ([*two, "--study", "mnist/mlp"], "No archive contains mnist/mlp"),
        ([*two, *["--train-samples", "9"] * 3], "3 numbers for 2 imported studies"),
    ):
        assert main([*command, *wrong]) == 2
        error = capsys.readouterr().err
        assert expected_text in error and error.count("\n") == 1


@pytest.mark.release_check
def test_each_study_has_training_samples_of_its_own(imported):
    both = {"goals": [CNN], "studies": ["mnist/cnn", "mnist/fc"]}
    found = load_for_comparison([imported], **both, train_samples=[55_000, 8_192])
    settings = [study.settings for study in found.values()]
    assert [s.train_samples for s in settings] == [55_000, 8_192]
    assert [s.budget.feasible for s in settings] == [20, 20], "as many as both have"


@pytest.mark.release_check
def test_curve_takes_the_training_samples_of_an_import(imported, capsys):
    command = ["study", "curve", str(imported), "--study", "mnist/fc"]
    command += ["--goal", "val/classification_error<0.1", "--train-samples", "0"]
    assert main(command) == 2
    assert "train_samples must be at least 1" in capsys.readouterr().err


@pytest.mark.release_check
def test_larger_may_be_better(imported):
    found = analyse_archive(imported, "imagenet/resnet_50", goals=[PRECISION])
    assert found.settings.budget.feasible == 30
    planted = {s.global_batch: s.result(30) for s in ARCHIVE.searches() if "resnet" in s.path}
    for row in found.main.rows:
        assert (row.steps, row.winner) == planted[row.global_batch]
    by_budget: dict[tuple, list[float]] = {}
    for entry in found.best_errors:
        by_budget.setdefault((entry.key, entry.unit), []).append(entry.value)
    assert by_budget
    for values in by_budget.values():
        known = [v for v in values if v is not None]
        assert known == sorted(known)


@pytest.mark.release_check
def test_slices_are_curves_of_their_own(imported):
    split = analyse_archive(
        imported,
        "imagenet/resnet_50",
        goals=[PRECISION],
        split_by="label_smoothing",
    )
    curves = [f"nesterov_momentum_label_smoothing={v}" for v in ("0", "0.01", "0.1")]
    assert split.main.curves == curves
    count = split.settings.budget.feasible
    for search in ARCHIVE.searches():
        if "resnet" not in search.path:
            continue
        for value in (0.0, 0.01, 0.1):
            chosen = [
                i
                for i in np.flatnonzero(search.status == "COMPLETE")
                if search.parameters["label_smoothing"][i] == value
            ][:count]
            crossed = [
                (int(search.crossing[i]), int(search.ids[i]))
                for i in chosen
                if search.crossing[i] >= 0
            ]
            row = next(
                r
                for r in split.main.rows
                if (r.curve, r.global_batch)
                == (f"nesterov_momentum_label_smoothing={value:g}", search.global_batch)
            )
            assert (row.steps, row.winner) == min(crossed, default=(None, None))
    with pytest.raises(UsageError, match="split by 'dropout'"):
        analyse_archive(imported, "mnist/cnn", goals=[CNN], split_by="dropout")


@pytest.mark.release_check
def test_units_come_from_the_archived_space(cnn):
    places = {e.place for edges in cnn.main.edges.values() for e in edges}
    assert RangeLocation.INSIDE in places
    assert set(cnn.parameters["momentum"]) >= {"lr", "momentum"}


@pytest.mark.release_check
def test_searches_use_equal_trial_counts(imported):
    with pytest.raises(UsageError, match="has 30 complete ones"):
        analyse_archive(imported, "mnist/cnn", goals=[CNN], trials=31)
    with pytest.raises(UsageError, match="Select one"):
        analyse_archive(imported, goals=[CNN])


@pytest.mark.release_check
def test_a_search_without_enough_complete_trials_is_short_and_blocks_nothing(tmp_path):
    counts = dict.fromkeys(BATCHES, (12, 0, 1)) | {256: (9, 1, 1)}
    planted = SyntheticArchive(
        seed=5, workloads=[workload("mnist/fc/sgd", 400, 64, counts=counts, rows=30)]
    )
    planted.write(tmp_path / "released")
    give_up(tmp_path / "released" / "mnist" / "fc" / "sgd" / "64")
    out = tmp_path / "imported"
    assert import_archive(tmp_path / "released", out).problems == []
    expected = {s.global_batch: s.result(9) for s in planted.searches() if s.global_batch != 64}
    concluded = summarize_archive(out, goals=[CNN])
    found = concluded.analysis.main
    assert concluded.analysis.settings.budget.feasible == 9
    assert {
        r.global_batch: (r.steps, r.winner) for r in found.rows if r.reach != "short"
    } == expected
    assert [r.global_batch for r in found.rows if r.reach == "short"] == [64]
    assert concluded.warnings == (
        "sgd-b64-r0: short: 0 complete trials of the 9 required. The search is excluded.",
        "3 faster trials are not counted: each search uses its first 9 complete trials. "
        "Change that with --trials.",
    )
    # A higher trial count is allowed if some searches have enough.
    more = analyse_archive(out, goals=[CNN], trials=12)
    assert [r.global_batch for r in more.main.rows if r.reach == "short"] == [64, 256]
    with pytest.raises(UsageError, match=r"13 trials: .* has 12 complete ones"):
        analyse_archive(out, goals=[CNN], trials=13)


@pytest.mark.release_check
def test_archive_without_complete_trials_is_refused(tmp_path):
    one = workload("mnist/fc/sgd", 400, 64, counts={4: (1, 1, 1)}, rows=30)
    SyntheticArchive(seed=5, workloads=[one]).write(tmp_path / "released")
    give_up(tmp_path / "released")
    import_archive(tmp_path / "released", tmp_path / "imported")
    with pytest.raises(UsageError, match="no search has a complete trial"):
        analyse_archive(tmp_path / "imported", goals=[CNN])


def give_up(directory):
    """No trial below it was ever complete."""
    for path in directory.rglob("metadata.json"):
        path.write_text(path.read_text().replace('"COMPLETE"', '"INCOMPLETE"'))
