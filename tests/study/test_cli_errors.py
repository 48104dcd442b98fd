"""Error handling of the study commands."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import typer

from shoal.cli import main
from shoal.cli.study import one_line
from shoal.errors import UsageError
from shoal.study import Budget, CurveSpec, Goal, Log, Space, StudySpec, load_workload, run_study
from shoal.study.run import open_study
from tests.study.runner_processes import no_file_beyond


def spec(**changes: object) -> StudySpec:
    given = StudySpec(
        name="small",
        workload="digits_tiny",
        curves={"sgd": CurveSpec(optimizer="sgd", space=Space({"lr": Log(min=0.1, max=1.0)}))},
        global_batches=(64,),
        goals=(Goal(metric="val/cross_entropy_error", value=1.5),),
        budget=Budget(feasible=2, draws=4, steps=20, kappa=1.0),
        repeats=1,
    )
    return replace(given, **changes)  # pyright: ignore[reportArgumentType]


@pytest.mark.parametrize("name", ["../elsewhere", "a/b", "..", "."])
def test_study_name_cannot_be_a_path(name: str) -> None:
    with pytest.raises(UsageError, match=r"study name .*--out"):
        spec(name=name)


@pytest.mark.slow
@pytest.mark.release_check
def test_table_io_failures_give_a_one_line_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    study = tmp_path / "study"

    def curve() -> tuple[int, str]:
        return main(["study", "curve", str(study)]), capsys.readouterr().err

    run_study(spec(workload=load_workload("digits_tiny")), study, confirm_seeds=0)
    rows = {path: path.read_bytes() for path in (study / "rows").iterdir()}
    with no_file_beyond(100):
        status, output = curve()
    assert status == 1 and len(output.splitlines()) == 1, output
    assert {path: path.read_bytes() for path in (study / "rows").iterdir()} == rows
    assert curve()[0] in (0, 3)
    for part in (study / "tables").glob("*.parquet"):
        part.write_bytes(part.read_bytes()[:100])
    status, output = curve()
    assert (
        status == 1 and len(output.splitlines()) == 1 and "remove the folder tables/" in output
    ), output
    shutil.rmtree(study / "tables")
    assert curve()[0] in (0, 3)


@pytest.mark.parametrize("content", ["{", "[]", '{"format": 1}', '{"format": 1, "spec": []}'])
def test_invalid_study_json(tmp_path: Path, content: str) -> None:
    (tmp_path / "study.json").write_text(content)
    with pytest.raises(UsageError, match=r"study\.json"):
        open_study(tmp_path)


def test_a_file_in_the_place_of_a_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError, match=r"file has no study\.json"):
        open_study(tmp_path / "file")


@pytest.mark.parametrize("value", [1.5, 9.0])
@pytest.mark.slow
@pytest.mark.release_check
def test_the_page_of_one_point_is_drawn_without_a_warning(tmp_path: Path, value: float) -> None:
    """One batch, one search; with the easy goal it takes no step at all. Warnings are errors here."""
    pytest.importorskip("matplotlib")
    goals = (Goal(metric="val/cross_entropy_error", value=value),)
    small = spec(workload=load_workload("digits_tiny"), goals=goals)
    directory = run_study(small, tmp_path / "study", confirm_seeds=0)
    assert main(["study", "curve", str(directory.path)]) in (0, 3)
    assert (directory.path / "report.html").is_file()


def test_result_without_goals_is_ignored(tmp_path: Path) -> None:
    small = spec(workload=load_workload("digits_tiny"))
    directory = run_study(small, tmp_path / "study", confirm_seeds=0)
    key = small.searches()[0]
    end = directory.end_of(key)
    assert end is not None
    (directory.search(key) / "done.0.json").write_text("{}")
    assert directory.end_of(key) is None
    run_study(small, tmp_path / "study", confirm_seeds=0)
    again = directory.end_of(key)
    assert again is not None and again["goals"] == end["goals"]


def test_ctrl_c_while_no_runner_works(capsys: pytest.CaptureFixture[str]) -> None:
    """An interrupt during planning or report writing exits cleanly."""
    with pytest.raises(typer.Exit) as stopped, one_line("run"):
        raise KeyboardInterrupt
    assert stopped.value.exit_code == 75
    assert capsys.readouterr().err.count("\n") == 1


@pytest.mark.slow
@pytest.mark.release_check
def test_duplicate_study_names_get_their_paths(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    one, two = tmp_path / "one", tmp_path / "two"
    run_study(spec(workload=load_workload("digits_tiny")), one, confirm_seeds=0)
    shutil.copytree(one, two)
    compare = ["study", "compare", "--out", str(tmp_path / "page")]
    assert main([*compare, str(one), str(two)]) == 0
    output = capsys.readouterr().out
    assert f"small in {one}: sgd against small in {two}: sgd" in output
    assert main([*compare, str(one), str(one / ".." / "one")]) == 2
    assert "twice" in capsys.readouterr().err
