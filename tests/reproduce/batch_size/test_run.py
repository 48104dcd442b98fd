"""The batch-size reproduction on small studies, and its independent cross-check."""

import dataclasses
import io
import json
import math
import shutil
from pathlib import Path

import pytest

from shoal.errors import ResumableStop, UsageError
from shoal.papers.reproduce.batch_size import comparison, crosscheck, rederive, studies, verdicts
from shoal.papers.reproduce.batch_size import run as runs
from shoal.papers.reproduce.context import ReproductionOptions
from shoal.papers.reproduce.harness import run_paper
from shoal.papers.reproduce.paper import ClaimVerdict
from shoal.papers.reproduce.result import ReproductionResult
from shoal.study import Budget, Log, ReverseLog, Space, StudySpec, load_workload
from shoal.study.analysis.tables import read_study
from shoal.study.directory import StudyDirectory
from shoal.study.execution.runner import StudyRunner
from shoal.study.run import begin, run_study
from shoal.study.spec_file import spec_from
from tests.reproduce.support import select
from tests.support.synthetic_curves import SyntheticCurves, SyntheticWorkshop

# Keep the module on one worker so that its fixtures are built once.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("batch_size_run")]

PAPER = select(
    "batch-size",
    {"quadratic": {"coordinates": 30}}
    | {name: {} for name in ("digits-quick", "digits", "digits-full", "long")},
)
CURVES = SyntheticCurves(
    smallest_steps=30, fewest_samples=240, goal=0.06, luck=0.2, noise=0.05, stable_lr=2.0
)


def run(directory: Path, **options) -> ReproductionResult:
    chosen = ReproductionOptions(directory=directory, processes=1, **options)
    return run_paper(PAPER, chosen, io.StringIO())


def synthetic_spec(is_full: bool) -> StudySpec:
    spec = spec_from(PAPER.experiments[3 if is_full else 2].settings["study"] | {"repeats": 2})
    return dataclasses.replace(
        spec,
        workload=CURVES.workload(),
        workload_parameters={},
        curves={name: spec.curves[name] for name in spec.curves if name != "nesterov"},
        global_batches=(1, 4, 16, 64),
        budget=Budget(feasible=8, draws=20, steps=500, full=is_full, kappa=3.0),
    )


def synthetic(directory: Path, is_full: bool = False) -> studies.AnalyzedStudy:
    spec = synthetic_spec(is_full)
    begin(StudyDirectory(directory), spec, confirm_seeds=0)
    factory = SyntheticWorkshop(CURVES)
    StudyRunner(StudyDirectory(directory), spec, name="one", factory=factory).work()
    return studies.analyze(spec, directory)


@pytest.fixture(scope="module")
def stopped_early(tmp_path_factory: pytest.TempPathFactory) -> studies.AnalyzedStudy:
    return synthetic(tmp_path_factory.mktemp("study"))


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> studies.AnalyzedStudy:
    return synthetic(tmp_path_factory.mktemp("study"), is_full=True)


def copied(study: studies.AnalyzedStudy, directory: Path) -> studies.AnalyzedStudy:
    """Copy a study to another directory."""
    shutil.copytree(study.directory, directory)
    return dataclasses.replace(study, directory=directory, tables=read_study(directory))


def compared(study: studies.AnalyzedStudy) -> crosscheck.CrossCheck:
    differences = crosscheck.CrossCheck(1e-6)
    differences.check(study)
    return differences


@pytest.mark.parametrize("kind", ["stopped_early", "whole"])
@pytest.mark.release_check
def test_crosscheck_agrees_with_the_analysis(request: pytest.FixtureRequest, kind: str) -> None:
    study: studies.AnalyzedStudy = request.getfixturevalue(kind)
    differences = compared(study)
    assert differences.found == []
    assert differences.searches == len(study.spec.searches())
    assert differences.numbers > 15 * differences.searches
    claim = PAPER.claims["P11"].judge(differences, (1,))
    assert claim.verdict is ClaimVerdict.SHOWN
    assert any(fit is not None for fit in study.analysis.main.fits.values())


@pytest.mark.release_check
def test_unspent_sample_budgets_are_skipped(whole: studies.AnalyzedStudy) -> None:
    # 500 steps: 4,000 samples are spent from B = 8 on, 8,000 from B = 16 on.
    table = verdicts.budget_table(whole)
    assert list(table["samples", 4_000].means) == list(table["samples", 8_000].means) == [16, 64]
    assert list(table["steps", 100].means) == [1, 4, 16, 64]
    values = list(table["steps", 300].means.values())
    assert all(value is not None and 0 < value < 2.5 for value in values)


@pytest.mark.release_check
def test_crosscheck_detects_a_modified_row(
    tmp_path: Path, stopped_early: studies.AnalyzedStudy
) -> None:
    """Modify a row after the analysis has read it."""
    study = copied(stopped_early, tmp_path / "study")
    summary = next(s for s in study.analysis.main.summaries if s.steps is not None)
    path = next((study.directory / "rows").glob("*.jsonl"))
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for row in lines:
        same = row["kind"] == "eval" and row["search"] == str(summary.key)
        if same and row["trial"] == summary.result.winner and row["step"] == summary.steps:
            row["metrics"][summary.goal.metric] = 0.9
    path.write_text("".join(json.dumps(row) + "\n" for row in lines))
    differences = compared(study)
    assert any(str(summary.key) in what for what in differences.found)
    claim = PAPER.claims["P11"].judge(differences, ())
    assert claim.verdict is ClaimVerdict.NOT_SHOWN and "differ" in str(claim.value)


@pytest.mark.release_check
def test_empty_crosscheck_is_not_shown() -> None:
    assert (
        PAPER.claims["P11"].judge(crosscheck.CrossCheck(1e-6), ()).verdict is ClaimVerdict.NOT_SHOWN
    )


@pytest.mark.release_check
def test_rederived_likelihood_matches_known_values() -> None:
    """One search of sigma 1 around ln 10: between -1 and 1 sd, and beyond 1 sd."""
    e = math.e
    found = rederive.log_likelihood([(1, 10 / e, 10 * e)], 5.0, 1.0, 1.0, None)
    assert found == pytest.approx(math.log(0.6826894921), rel=1e-8)
    censored = rederive.log_likelihood([(1, 10 * e, math.inf)], 5.0, 1.0, 1.0, None)
    assert censored == pytest.approx(math.log(0.1586552539), rel=1e-8)
    # At full batch, only S_min remains.
    whole = rederive.log_likelihood([(64, 5 / e, 5 * e)], 5.0, 99.0, 1.0, 64)
    assert whole == pytest.approx(math.log(0.6826894921), rel=1e-8)


@pytest.mark.release_check
def test_recentered_searches_replace_the_originals(
    tmp_path: Path, stopped_early: studies.AnalyzedStudy
) -> None:
    first, again = stopped_early, copied(stopped_early, tmp_path / "again")
    # The second directory stands for a study with another range at B = 16.
    moved = [("sgd", 16)]
    merged = studies.merge_recentered(first, dict.fromkeys(moved, again))
    taken = [key for key in merged.tables.searches if (key.curve, key.global_batch) in moved]
    assert all(merged.tables[key] is again.tables[key] for key in taken) and len(taken) == 2
    differences = crosscheck.CrossCheck(1e-6)
    differences.check(merged)
    assert differences.found == []


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """The same studies on a quarter of the digits, at three batches, with few trials."""
    wide = {"lr": Log(min=0.02, max=2.0), "momentum": ReverseLog(min=0.0, max=0.9)}

    def shrunk(spec: StudySpec, steps: int, feasible: int) -> StudySpec:
        return dataclasses.replace(
            spec,
            workload="digits_tiny",
            curves={
                name: dataclasses.replace(curve, space=Space({n: wide[n] for n in curve.space}))
                for name, curve in spec.curves.items()
            },
            global_batches=(8, 32, 128),
            goals=tuple(dataclasses.replace(g, value=g.value + 0.4) for g in spec.goals),
            budget=dataclasses.replace(
                spec.budget, feasible=feasible, draws=4 * feasible, steps=steps
            ),
            repeats=min(spec.repeats, 2),
        )

    sizes = {"digits": (400, 5), "digits-full": (60, 3), "digits-quick": (400, 4)}
    monkeypatch.setattr(
        runs, "spec_from", lambda table: shrunk(spec_from(table), *sizes[table["name"]])
    )


def test_quick_reports_skipped_claims(tmp_path: Path, small: None) -> None:
    result = run(tmp_path / "out", is_quick=True)
    verdicts = {claim.id: claim.verdict for claim in result.claims}
    ran = {"P1", "P2", "P1r", "P2r", "P11", "Q3", "Q5"}
    assert {name for name, v in verdicts.items() if v is not ClaimVerdict.NOT_RUN} == ran
    assert verdicts["P11"] is ClaimVerdict.SHOWN
    document = json.loads((tmp_path / "out" / "result.json").read_text())
    assert set(document["not_run"]) == set(verdicts) - ran
    assert "--quick" in document["not_run"]["P3"]
    page = (tmp_path / "out" / "report.html").read_text()
    assert "data:image/svg+xml;base64," in page and "not run" in page


@pytest.mark.release_check
def test_default_run_judges_all_but_the_long_claims(
    tmp_path: Path, small: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def in_this_process(spec: StudySpec, directory: Path, **_: object) -> StudyDirectory:
        made_here = dataclasses.replace(spec, workload=load_workload("digits_tiny"))
        return run_study(made_here, directory, confirm_seeds=0)

    monkeypatch.setattr(studies, "run_study", in_this_process)
    out = tmp_path / "out"
    result = run(out)
    claims = {claim.id: claim for claim in result.claims}
    assert list(claims) == [id for id in PAPER.claims if not id.startswith("Q")]
    not_run = {name for name, claim in claims.items() if claim.verdict is ClaimVerdict.NOT_RUN}
    assert not_run == set(PAPER.experiments[-1].claims)
    assert result.not_run["C2"] == "--long was not given"
    assert claims["P11"].verdict is ClaimVerdict.SHOWN, claims["P11"].value
    # A second run reuses the studies and gives the same verdicts.
    shutil.rmtree(out / "figures")
    again = run(out)
    assert again.to_dict()["claims"] == result.to_dict()["claims"]
    assert (out / "figures" / "steps.svg").exists()
    # An interrupted long experiment keeps those verdicts and reports its own progress.
    monkeypatch.setattr(comparison, "_run_studies", lambda context, paths: None)
    experiments = tuple(dataclasses.replace(e, check="") for e in PAPER.experiments)
    options = ReproductionOptions(directory=out, is_long=True)
    with pytest.raises(ResumableStop, match="0 of 270"):
        run_paper(dataclasses.replace(PAPER, experiments=experiments), options, io.StringIO())
    document = json.loads((out / "result.json").read_text())
    assert document["claims"] == result.to_dict()["claims"]
    assert "0 of 270" in document["not_run"]["C8"]


@pytest.mark.release_check
def test_invalid_options_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="cannot be combined"):
        run(tmp_path, is_quick=True, is_long=True)
    with pytest.raises(UsageError, match="add --long"):
        run(tmp_path, long_limit=3)
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError, match="must be a directory"):
        run(tmp_path / "file", is_quick=True)
    assert not list(tmp_path.glob("*/"))


@pytest.mark.release_check
def test_only_runs_the_main_study_that_the_budgets_need(tmp_path: Path, small: None) -> None:
    result = run(tmp_path, only=["P9"])
    assert set(result.judged) == set(PAPER.experiments[3].claims)
