"""The HTML page, figures and tables of a study."""

from __future__ import annotations

import base64
import csv
import html
import io
import re
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from shoal.errors import UsageError
from shoal.report.html import render_figures
from shoal.report.panels import format_tick
from shoal.study.analysis.boundaries import BoundaryCheck, RangeLocation
from shoal.study.analysis.intervals import ConfidenceInterval, CurveNoise
from shoal.study.analysis.noise_scale import NoiseScale
from shoal.study.analysis.results import StudyAnalysis, analyse
from shoal.study.analysis.tables import StudyTables
from shoal.study.pages.figures import format_by_curve
from shoal.study.pages.study import (
    build_study_figures,
    list_warnings,
    tabulate_fits,
    tabulate_ranges,
    tabulate_steps,
    tabulate_validation_noise,
    write_comparison,
    write_study_report,
)
from shoal.study.summary import check_reliability
from shoal.study.trials.records import Budget, Goal
from tests.study.planted import METRIC, MOMENTUM_SPACE, Planted, Truth

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("study_page")]

TRUTHS = {
    "sgd": Truth(luck=0.2),
    "heavy": Truth(s_min=30, b_crit=60, luck=0.2, space=MOMENTUM_SPACE),
}


@pytest.fixture(scope="module")
def study() -> StudyAnalysis:
    planted = Planted(
        truths=TRUTHS,
        batches=(1, 4, 16, 64, 256),
        repeats=2,
        goals=(Goal(metric=METRIC, value=0.1), Goal(metric=METRIC, value=0.14)),
        budget=Budget(feasible=12, draws=40, steps=1600),
    )
    found = list(planted.tables())
    again = planted.confirmation(
        next(
            t for d in found if (d.key.curve, d.key.global_batch) == ("heavy", 16) for t in d.trials
        )
    )
    best = [d for d in found if (d.key.curve, d.key.global_batch) == ("sgd", 64)]
    from shoal.study.analysis.search_summary import summarise

    rows = [summarise(d, planted.goals[0], planted.settings) for d in best]
    winner = min(rows, key=lambda r: r.steps or 10**9).winner
    assert winner is not None
    confirmations = [again, planted.confirmation(winner.trial)]
    return analyse(
        StudyTables.of([*found, *confirmations]),
        planted.settings,
        name="planted <study>",
        parameters=planted.parameters,
    )


@pytest.fixture(scope="module")
def full() -> StudyAnalysis:
    planted = Planted(
        truths={"sgd": TRUTHS["sgd"]},
        batches=(4, 64),
        repeats=1,
        budget=Budget(feasible=8, draws=30, steps=1000, full=True),
    )
    return analyse(planted.tables(), planted.settings, name="full", parameters=planted.parameters)


@pytest.fixture(scope="module")
def written(study: StudyAnalysis, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_study_report(study, tmp_path_factory.mktemp("report"))


@pytest.mark.release_check
def test_page_is_self_contained(written: Path, study: StudyAnalysis):
    text = written.read_text()
    assert written.name == "report.html"
    assert "<script" not in text and "@import" not in text
    addresses = re.findall(r'(?:href|src)="([^"#][^"]*)"', text)
    assert addresses and all(a.startswith("data:text/csv;base64,") for a in addresses)
    assert "planted &lt;study&gt;" in text and "planted <study>" not in text
    for goal in study.goals[:1]:
        for lead, rest in goal.findings.values():
            assert html.escape(lead) in text or html.escape(lead[0].lower() + lead[1:]) in text
            assert html.escape(rest) in text


@pytest.mark.release_check
def test_headline_says_first_that_most_searches_are_too_short(tmp_path: Path):
    planted = Planted(
        truths={"sgd": Truth(s_min=3, b_crit=4, luck=0.2)},
        batches=(4, 64),
        repeats=1,
        budget=Budget(feasible=8, draws=30, steps=100),
    )
    easy = analyse(planted.tables(), planted.settings, name="easy", parameters=planted.parameters)
    assert '"headline">The goal is too easy' in write_study_report(easy, tmp_path).read_text()


@pytest.mark.release_check
def test_headline_gives_the_main_finding(written: Path, study: StudyAnalysis):
    text = written.read_text()
    headline = re.search(r'<h1 id="headline">(.*?)</h1>', text, re.DOTALL)
    assert headline is not None
    lead = study.main.findings["heavy"][0]
    assert headline[1].startswith(html.escape("heavy: " + lead[0].lower() + lead[1:]))
    assert text.index("<h1") < text.index("<figure")
    assert text.count(html.escape(rest := study.main.findings["heavy"][1])) == 1, rest
    assert "The goal is val/classification_error below 0.1. Perfect scaling: " in text


@pytest.mark.release_check
def test_ids_are_unique(written: Path):
    ids = re.findall(r'\bid="([^"]+)"', written.read_text())
    twice = sorted({i for i in ids if ids.count(i) > 1}) if len(ids) != len(set(ids)) else []
    assert not twice


@pytest.mark.release_check
def test_figure_data_is_embedded_and_saved(written: Path, study: StudyAnalysis):
    text = written.read_text()
    figures = build_study_figures(study)
    names = [f.name for f in figures]
    assert len(names) == len(set(names))
    assert {
        "steps-heavy",
        "steps-sgd",
        "optimizers",
        "comparison",
        "goals",
        "samples",
        "optima-heavy",
        "optima-sgd",
        "trials",
        "scatter-heavy",
        "scatter-sgd",
        "space-heavy-lr",
        "space-heavy-momentum",
        "space-sgd-lr",
    } == set(names)
    for figure in figures:
        drawing = (written.parent / "figures" / f"{figure.name}.svg").read_text()
        assert drawing.startswith("<svg") and drawing.rstrip().endswith("</svg>")
        beside = (written.parent / "figures" / f"{figure.name}.csv").read_text()
        rows = list(csv.DictReader(io.StringIO(beside)))
        assert rows, figure.name
        embedded = base64.b64encode(beside.encode()).decode()
        assert f'download="{figure.name}.csv" href="data:text/csv;base64,{embedded}"' in text
    searches = (written.parent / "figures" / "searches.csv").read_text()
    assert len(list(csv.DictReader(io.StringIO(searches)))) == len(study.main.rows)
    assert not list(written.parent.glob(".*")) and not list((written.parent / "figures").glob(".*"))


def figure_named(study: StudyAnalysis, name: str):
    return next(f for f in build_study_figures(study) if f.name == name)


def lines_with(axes, prefix: str):
    return [line for line in axes.lines if str(line.get_gid() or "").startswith(prefix)]


@pytest.mark.release_check
def test_both_learning_rates_are_drawn_with_their_rules(study: StudyAnalysis):
    figure = figure_named(study, "optima-heavy")
    points = [o for o in study.main.optima if o.curve == "heavy"]
    effective, lr, rest = figure.draw(9.2).axes[:3]
    for axes, first in ((effective, points[0].effective_lr), (lr, points[0].lr)):
        lines = {line.get_label(): line for line in axes.lines}
        for label, power in (("linear rule", 1.0), ("square root rule", 0.5)):
            expected = [first * (o.global_batch / points[0].global_batch) ** power for o in points]
            assert list(lines[label].get_ydata()) == pytest.approx(expected)
    assert not any("rule" in str(line.get_label()) for line in rest.lines)
    for exponent in study.main.exponents["heavy"]:
        name = {"one_minus_momentum": "1 - momentum", "lr": "learning rate"}.get(
            exponent.parameter, "effective learning rate"
        )
        assert f"{name} {exponent.value:.2f} (" in figure.caption


@pytest.mark.release_check
def test_fit_note_gives_the_formula_used(study: StudyAnalysis):
    assert tabulate_fits(study.main).note.startswith("S = S_min (1 + B_crit/B). ")
    fits = {
        curve: fit and replace(fit, train_samples=1024) for curve, fit in study.main.fits.items()
    }
    note = tabulate_fits(replace(study.main, fits=fits)).note
    assert note.startswith("S = S_min (1 + B_crit (1/B - 1/n)), n = 1,024 training samples. ")


@pytest.mark.release_check
def test_plotted_points_match_the_table(study: StudyAnalysis):
    figure = figure_named(study, "steps-sgd").draw(9.2)
    axes = figure.axes[0]
    (points,) = lines_with(axes, "points-sgd")
    expected = [
        (c.global_batch, c.centre) for c in study.main.cells_of("sgd") if c.centre is not None
    ]
    assert list(points.get_xdata()) == [batch for batch, _ in expected]
    assert list(points.get_ydata()) == pytest.approx([steps for _, steps in expected])
    low, high = axes.get_ylim()
    assert all(low < steps < high for _, steps in expected)
    assert axes.get_xscale() == "log" and axes.get_yscale() == "log"


@pytest.mark.release_check
def test_censored_searches_are_hollow_and_at_their_end(study: StudyAnalysis):
    # 30 (1 + 60) steps are more than the budget of 1,600.
    censored = [s for s in study.main.of("heavy") if s.is_censored]
    assert censored and all(s.key.global_batch == 1 for s in censored)
    axes = figure_named(study, "steps-heavy").draw(9.2).axes[0]
    marks = lines_with(axes, "censored-heavy-1-")
    assert sorted(float(m.get_ydata()[0]) for m in marks) == sorted(
        {float(s.censored_at) for s in censored}
    )
    assert all(m.get_markerfacecolor() == "white" for m in marks)
    assert len(axes.texts) == len(marks), "one arrow each"
    rows = figure_named(study, "steps-heavy").rows
    assert [r["censored_at"] for r in rows if r["steps"] is None] == [
        s.censored_at for s in censored
    ]
    assert any("not reached, so S is larger" in note for note in list_warnings(study))


@pytest.mark.release_check
def test_the_scatter_shows_every_trial_once(study: StudyAnalysis):
    figure = figure_named(study, "scatter-heavy")
    drawn = figure.draw(9.2)
    batches = sorted({s.key.global_batch for s in study.main.of("heavy")})
    assert len(drawn.axes) == len(batches)
    for axes, batch in zip(drawn.axes, batches, strict=True):
        kinds = {
            label: len(line.get_xdata())
            for line in axes.lines
            if (label := str(line.get_label())) in ("reached", "not reached", "diverged")
        }
        here = [r for r in figure.rows if r["global_batch"] == batch]
        assert sum(kinds.values()) == len(here)
        assert kinds["reached"] == sum(r["outcome"] == "reached" for r in here)
    winners = [r for r in figure.rows if r["is_winner"]]
    assert len(winners) == sum(s.steps is not None for s in study.main.of("heavy"))


@pytest.mark.release_check
def test_the_normalised_figure_starts_on_the_line_of_perfect_scaling(study: StudyAnalysis):
    figure = figure_named(study, "comparison")
    for row in figure.rows:
        cell = next(
            c
            for c in study.main.cells
            if (c.curve, c.global_batch) == (row["curve"], row["global_batch"])
        )
        if cell.centre is not None:
            assert row["steps_normalised"] == pytest.approx(cell.centre / row["divisor"])
        fit = study.main.fits[str(row["curve"])]
        usable = fit is not None and fit.is_usable
        assert row["normalised_by"] == ("fitted E_min" if usable else "B S at the smallest batch")


@pytest.mark.release_check
def test_narrow_figures_have_fewer_columns(study: StudyAnalysis):
    figure = figure_named(study, "scatter-sgd")
    wide, narrow = figure.draw(9.2), figure.draw(4.1)
    assert narrow.get_size_inches()[1] > wide.get_size_inches()[1]
    assert len(wide.axes) == len(narrow.axes)


@pytest.mark.release_check
def test_full_study_has_budget_figures(full: StudyAnalysis, tmp_path: Path):
    names = [f.name for f in build_study_figures(full)]
    assert "budgets" in names and "scatter-sgd-steps" in names and "scatter-sgd-samples" in names
    assert "comparison" not in names and "goals" not in names
    rows = figure_named(full, "budgets").rows
    assert {r["unit"] for r in rows} == {"steps", "samples"}
    for row in rows:
        entry = next(
            e
            for e in full.best_errors
            if (e.key.global_batch, e.key.repeat, e.unit, e.budget)
            == (row["global_batch"], row["repeat"], row["unit"], row["budget"])
        )
        assert row["best"] == entry.value
    text = write_study_report(full, tmp_path).read_text()
    assert "does not measure the best error" not in text


@pytest.mark.release_check
def test_early_stopping_is_listed_as_a_limitation(written: Path):
    assert "does not measure the best error" in written.read_text()


@pytest.mark.release_check
def test_tables_hold_the_numbers(study: StudyAnalysis):
    steps = tabulate_steps(study.main)
    assert len(steps.rows) == len(study.main.cells)
    assert all(len(row) == len(steps.head) for row in steps.rows)
    by_place = {(row[0], row[1]): row for row in steps.rows}
    found = next(c for c in study.main.confirmed if c.curve == "sgd")
    assert by_place[("sgd", "64")][6] == f"{round(found.steps or 0):,}"
    assert by_place[("heavy", "16")][6] == "–", "what was run again there was no winner"
    censored = by_place[("heavy", "1")]
    assert censored[2].startswith("> ") or "of 2" in censored[5]
    trade = tabulate_fits(study.main)
    assert [row[0] for row in trade.rows] == ["heavy", "sgd"]
    assert "10 B_crit" in trade.note
    edges = tabulate_ranges(study.main)
    assert len(edges.rows) == 5 * (1 + 2)


@pytest.mark.release_check
def test_failed_confirmation_is_reported(study: StudyAnalysis):
    found = next(c for c in study.main.confirmed if c.curve == "sgd")
    unlucky = replace(found, steps=None, steps_of_seeds=(None, None, 30))
    table = tabulate_steps(replace(study.main, confirmed=(unlucky,)))
    (row,) = (r for r in table.rows if r[:2] == ["sgd", "64"])
    assert row[6:8] == ["2 of 3 missed", "–"]


@pytest.mark.release_check
def test_log_axes_have_at_least_two_ticks(study: StudyAnalysis):
    for figure in build_study_figures(study):
        for axes in figure.draw(9.2).axes:
            for axis, limits in ((axes.xaxis, axes.get_xlim()), (axes.yaxis, axes.get_ylim())):
                if axis.get_scale() == "log" and limits[1] > 3 * limits[0]:
                    seen = [t for t in axis.get_majorticklocs() if limits[0] <= t <= limits[1]]
                    assert len(seen) >= 2, (figure.name, limits)


@pytest.mark.release_check
def test_boundary_optima_produce_warnings(study: StudyAnalysis):
    flagged = {
        **study.main.edges,
        ("sgd", 4): [
            BoundaryCheck(
                parameter="lr", place=RangeLocation.BOUNDARY, side="upper", median=0.97, crossers=9
            )
        ],
        ("sgd", 1): [
            BoundaryCheck(
                parameter="lr", place=RangeLocation.BOUNDARY, side="lower", median=0.02, crossers=9
            )
        ],
    }
    changed = replace(study, goals=(replace(study.main, edges=flagged), *study.goals[1:]))
    assert any("boundary of their range: sgd at 1, 4." in note for note in list_warnings(changed))
    assert changed.main.at_boundary
    reported = "\n".join(check_reliability(changed))
    assert "sgd at batch 4: boundary: lr at its upper side" in reported
    assert "sgd at batch 1: boundary: lr at its lower side" in reported and "recenter" in reported
    assert format_by_curve([("b", 2), ("a", 4), ("a", 1)]) == "a at 1, 4; b at 2"


@pytest.mark.release_check
def test_too_few_steps_produce_a_console_warning(study: StudyAnalysis):
    assert not any("20 steps" in line for line in check_reliability(study))
    quick = [
        replace(s, result=replace(s.result, steps=12)) if s.key.global_batch in (4, 64) else s
        for s in study.main.of("sgd")
    ]
    changed = replace(study, goals=(replace(study.main, summaries=tuple(quick)),))
    (line,) = (line for line in check_reliability(changed) if "20 steps" in line)
    assert line.startswith("sgd at batch 4, 64: fewer than 20 steps") and "harder goal" in line


@pytest.mark.release_check
def test_validation_noise_and_noise_scale_get_their_tables(
    study: StudyAnalysis, written, tmp_path, monkeypatch
):
    monkeypatch.setattr("shoal.report.html.render_figures", lambda figures: [])
    noise = CurveNoise(curve="sgd", common=0.123, between=0.04, samples=386, searches=10)
    more = replace(study, curve_noise=(noise,))
    assert tabulate_validation_noise(more).rows == [["sgd", "386", "0.12", "0.04", "10"]]
    scale = NoiseScale(value=30.0, interval=ConfidenceInterval(20.0, 44.0), measurements=40)
    text = write_study_report(more, tmp_path, noise_scales={"sgd": scale}).read_text()
    assert 'id="validation"' in text and 'id="noise-scale"' in text
    assert "within a factor of 10" in text
    assert 'id="noise-scale"' not in written.read_text()


@pytest.mark.release_check
def test_comparison_page(study: StudyAnalysis, tmp_path: Path):
    other = replace(study, name="other")
    page = write_comparison({"digits": study, "fashion": other}, tmp_path / "both")
    text = page.read_text()
    assert "digits: heavy" in text and "fashion: sgd" in text
    beside = (tmp_path / "both" / "figures" / "workloads.csv").read_text()
    rows = list(csv.DictReader(io.StringIO(beside)))
    assert {r["curve"] for r in rows} == {
        f"{n}: {c}" for n in ("digits", "fashion") for c in ("heavy", "sgd")
    }
    with pytest.raises(UsageError, match="needs two"):
        write_comparison({"digits": study}, tmp_path)
    budget = replace(study.settings.budget, feasible=6)
    fewer = replace(study, settings=replace(study.settings, budget=budget))
    with pytest.raises(UsageError, match="digits: 12, fashion: 6"):
        write_comparison({"digits": study, "fashion": fewer}, tmp_path)


@pytest.mark.release_check
def test_a_study_without_any_result_still_has_its_page(tmp_path: Path):
    planted = Planted(
        truths={"sgd": Truth(s_min=10**5)},
        batches=(1, 4),
        repeats=1,
        budget=Budget(feasible=6, draws=20, steps=60),
    )
    found = analyse(planted.tables(), planted.settings, parameters=planted.parameters)
    text = write_study_report(found, tmp_path).read_text()
    assert "No search reached the goal within" in text


@pytest.mark.parametrize("package", ["jinja2", "matplotlib"])
@pytest.mark.release_check
def test_a_missing_package_is_named(
    study: StudyAnalysis, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, package: str
):
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(UsageError, match=f"{package} is not installed"):
        write_study_report(study, tmp_path / "none")
    assert not (tmp_path / "none").exists()


def test_tick_and_csv_formatting(full: StudyAnalysis):
    assert format_tick(65536.0) == "65,536" and format_tick(1e-6) == "1e-06"
    figure = replace(figure_named(full, "samples"), rows=[{"a": 1}, {"a": 2.5, "b": None}])
    assert render_figures([figure])[0].table == "a,b\n1,\n2.5,\n"
