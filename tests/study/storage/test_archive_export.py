"""Export and import round trips, as archives and as CSV."""

import csv
import json
import math

import pytest

from shoal.errors import UsageError
from shoal.study import (
    Budget,
    CurveSpec,
    Goal,
    Grid,
    Log,
    ReverseLog,
    Space,
    StudySpec,
    load_workload,
    summary,
)
from shoal.study.analysis.tables import read_study
from shoal.study.archive.export import export
from shoal.study.archive.imported import analyse_archive, read_archive
from shoal.study.run import run_study
from shoal.study.storage.archive import import_archive
from shoal.study.storage.plain_csv import export_csv, import_csv
from shoal.study.storage.study_writer import StudyWriter
from shoal.study.summary import load_for_comparison
from shoal.study.trials.records import CONFIRM, Outcome, SearchKey
from tests.study.planted import list_crossings
from tests.study.storage.small_study import ERROR, KEY, OTHER, write_study, write_trial

pytestmark = [pytest.mark.slow, pytest.mark.release_check]

SPEC = {
    "format": 1,
    "name": "small study",
    "workload": "digits_mlp",
    "curves": {
        "sgd": {
            "optimizer": "sgd",
            "space": {
                "lr": {"scale": "log", "min": 0.01, "max": 1.0},
                "momentum": {"scale": "reverse_log", "min": 0.5, "max": 0.99},
            },
            "space_at": {"16": {"lr": {"scale": "linear", "min": 0.0, "max": 1.0}}},
        },
        "nesterov": {
            "optimizer": "nesterov",
            "space": {
                "lr": {"scale": "discrete", "values": [0.1, 0.2]},
                "decay_steps": {"scale": "integer", "min": 5, "max": 9, "log": True},
            },
        },
    },
    "budget": {"trials": 2, "max_steps": 7, "full": False},
}


@pytest.fixture
def study(tmp_path):
    write_study(tmp_path / "study")
    (tmp_path / "study" / "study.json").write_text(json.dumps({"format": 1, "spec": SPEC}))
    return read_study(tmp_path / "study")


def same(before, after):
    """All searches are equal, NaN included."""
    assert list(after.searches) == list(before.searches)
    for key in before.searches:
        assert repr(after[key]) == repr(before[key])


def rows_of(path):
    with path.open(newline="") as file:
        return list(csv.reader(file))


def test_a_round_trip_changes_nothing(study, tmp_path):
    assert export(study, tmp_path / "out") == 4
    report = import_archive(tmp_path / "out", tmp_path / "again")
    assert report.problems == []
    again = read_archive(tmp_path / "again")
    same(study, again)
    assert export(again, tmp_path / "twice") == 4
    import_archive(tmp_path / "twice", tmp_path / "thrice")
    same(study, read_archive(tmp_path / "thrice"))


def test_export_includes_study_metadata(tmp_path):
    space = {"lr": Log(min=0.1, max=1.0), "momentum": ReverseLog(min=0.5, max=0.99)}
    spec = StudySpec(
        name="small one",
        workload=load_workload("digits_mlp"),
        curves={"heavy": CurveSpec(optimizer="heavy_ball", space=Space(space))},
        global_batches=(64,),
        goals=(Goal(metric="val/cross_entropy_error", value=1.5),),
        budget=Budget(feasible=2, draws=8, steps=200, kappa=1.0),
        repeats=1,
        grid=Grid(ratio=1.3),
    )
    run_study(spec, tmp_path / "study", confirm_seeds=2)
    study = read_study(tmp_path / "study")
    confirmation = SearchKey(curve="heavy", global_batch=64, repeat=CONFIRM)
    assert confirmation in study.searches
    search = study[spec.searches()[0]]
    assert export(study, tmp_path / "out") == len(search.trials)
    place = tmp_path / "out" / "digits_mlp" / "small_one" / "momentum" / "64"
    assert [path.parent for path in (tmp_path / "out").rglob("study.json")] == [place]
    facts = json.loads((place / "study.json").read_text())
    assert facts["early_stopping"] is True and facts["train_steps"] == search.end
    momentum = facts["parameter_configs"]["momentum"]
    assert momentum == {
        "type": "DOUBLE",
        "scale": "REVERSE_LOG_SCALE",
        "min_value": 0.5,
        "max_value": 0.99,
    }
    assert import_archive(tmp_path / "out", tmp_path / "again").problems == []
    again = analyse_archive(tmp_path / "again", goals=spec.goals)
    assert again.parameters == {"heavy": ("lr", "momentum")}
    assert again.settings.budget.feasible == 2
    assert (
        again.main.rows[0].steps == summary.load_analysis(tmp_path / "study")[2].main.rows[0].steps
    )
    both = load_for_comparison([tmp_path / "study", tmp_path / "again"], goals=spec.goals)
    assert list(both) == ["small one", "digits_mlp/small_one"]


def test_the_layout_is_the_released_one(study, tmp_path):
    export(study, tmp_path / "out")
    paths = sorted(
        str(path.relative_to(tmp_path / "out")) for path in (tmp_path / "out").rglob("*.*")
    )
    first = "repeat_0/digits_mlp/small_study/sgd/8"
    second = "repeat_1/digits_mlp/small_study/nesterov_momentum/16"
    assert paths == [
        f"{first}/0/bounds.csv",
        f"{first}/0/measurements.csv",
        f"{first}/0/metadata.json",
        f"{first}/1/measurements.csv",
        f"{first}/1/metadata.json",
        f"{first}/2/measurements.csv",
        f"{first}/2/metadata.json",
        f"{first}/study.json",
        f"{second}/0/measurements.csv",
        f"{second}/0/metadata.json",
        f"{second}/study.json",
    ]
    facts = json.loads((tmp_path / "out" / first / "study.json").read_text())
    del facts["_shoal"]
    assert facts == {
        "batch_size": 8,
        "dataset": "digits_mlp",
        "model": "small_study",
        "optimizer": "sgd",
        "early_stopping": True,
        "train_steps": 3,
        "parameter_configs": {
            "learning_rate": {
                "type": "DOUBLE",
                "scale": "LOG_SCALE",
                "min_value": 0.01,
                "max_value": 1.0,
            },
            "momentum": {
                "type": "DOUBLE",
                "scale": "REVERSE_LOG_SCALE",
                "min_value": 0.5,
                "max_value": 0.99,
            },
        },
    }
    facts = json.loads((tmp_path / "out" / second / "study.json").read_text())
    assert facts["train_steps"] == 7  # the budget: this search has not ended
    assert facts["parameter_configs"] == {
        "learning_rate": {"type": "DISCRETE", "feasible_points": [0.1, 0.2]},
        "learning_rate_decay_steps": {
            "type": "INTEGER",
            "scale": "LOG_SCALE",
            "min_value": 5,
            "max_value": 9,
        },
    }
    metadata = [
        json.loads((tmp_path / "out" / first / str(i) / "metadata.json").read_text())
        for i in range(3)
    ]
    assert [m["status"] for m in metadata] == ["COMPLETE", "INCOMPLETE", "INFEASIBLE"]
    assert [m["steps"] for m in metadata] == [3, 1, 1]
    assert metadata[1]["trial_id"] == 1
    assert metadata[1]["parameters"] == {"learning_rate": 0.2, "momentum": 0.9}
    # Bounds are not exported as measurements.
    measured = rows_of(tmp_path / "out" / first / "0" / "measurements.csv")
    assert measured[0] == ["step", ERROR, "val/cross_entropy_error"]
    assert measured[1] == ["0", "0.9", "1.8"]
    assert measured[-1] == ["3", "", ""]
    assert rows_of(tmp_path / "out" / first / "0" / "bounds.csv") == [
        ["step", "metric", "value", "bound"],
        ["3", ERROR, "0.4", ">="],
    ]


def test_truncated_bounds_lose_only_the_last_row(study, tmp_path):
    export(study, tmp_path / "out")
    cut = max((tmp_path / "out").rglob("bounds.csv"), key=lambda path: path.stat().st_size)
    rows = cut.read_text().splitlines(keepends=True)
    cut.write_text("".join(rows[:-1]) + rows[-1][:-4])
    report = import_archive(tmp_path / "out", tmp_path / "again")
    (problem,) = report.problems
    assert problem.path == str(cut) and "cut off" in problem.reason
    assert report.trials == sum(len(data.trials) for data in study)


def test_released_readers_find_the_same_crossings(study, tmp_path):
    """Read with nothing but json and csv: the first strict crossing of every trial."""
    export(study, tmp_path / "out")
    for data in study:
        optimizer = {"sgd": "sgd", "nesterov": "nesterov_momentum"}[data.key.curve]
        place = (
            tmp_path
            / "out"
            / f"repeat_{data.key.repeat}"
            / "digits_mlp"
            / "small_study"
            / optimizer
            / str(data.key.global_batch)
        )
        for goal in (0.31, 0.3, 0.5, 0.55, 0.95):
            found = []
            for trial in data.trials:
                head, *lines = rows_of(place / str(trial.id) / "measurements.csv")
                at = head.index(ERROR)
                steps = [int(line[0]) for line in lines if line[at] and float(line[at]) < goal]
                found.append(min(steps, default=None))
            assert found == list_crossings(data, Goal(metric=ERROR, value=goal))


def test_a_released_archive_needs_a_goal_for_outcomes(tmp_path):
    place = tmp_path / "a" / "mnist" / "cnn" / "sgd" / "4" / "1"
    place.mkdir(parents=True)
    (place.parent / "study.json").write_text(
        json.dumps({"batch_size": 4, "train_steps": 0, "parameter_configs": {"x": {}}})
    )
    (place / "metadata.json").write_text('{"status": "COMPLETE", "parameters": {"x": 1}}')
    (place / "measurements.csv").write_text(f"step,{ERROR}\n0,0.5\n10,0.25\n")
    report = import_archive(tmp_path / "a", tmp_path / "out")
    assert report.problems == []
    key = SearchKey(curve="sgd", global_batch=4, repeat=0)
    for goal, outcome in (
        (None, None),
        (Goal(metric=ERROR, value=0.25), Outcome.NOT_REACHED),
        (Goal(metric=ERROR, value=0.26), Outcome.REACHED),
    ):
        assert read_archive(tmp_path / "out", goal=goal)[key].outcomes == [outcome]


def test_two_curves_of_one_optimizer_keep_their_names(tmp_path):
    with StudyWriter(tmp_path / "rows" / "r.jsonl") as writer:
        for curve in ("constant", "decayed"):
            key = SearchKey(curve=curve, global_batch=8, repeat=0)
            write_trial(writer, key, 0, [0.5], "aa")
    curves = {name: {"optimizer": "sgd", "space": {}} for name in ("constant", "decayed")}
    (tmp_path / "study.json").write_text(json.dumps({"spec": {"curves": curves}}))
    study = read_study(tmp_path)
    export(study, tmp_path / "out")
    assert sorted(path.name for path in (tmp_path / "out" / "dataset" / "model").iterdir()) == [
        "constant",
        "decayed",
    ]
    import_archive(tmp_path / "out", tmp_path / "again")
    same(study, read_archive(tmp_path / "again"))


def test_invalid_exports_are_rejected(study, tmp_path):
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "x").write_text("")
    with pytest.raises(UsageError, match="not empty"):
        export(study, tmp_path / "full")
    (tmp_path / "none").mkdir()
    with pytest.raises(UsageError, match="nothing to export"):
        export(read_study(tmp_path / "none"), tmp_path / "out")


def test_plain_csv_round_trip(study, tmp_path):
    export_csv(tmp_path / "study", tmp_path / "csv")
    rows = rows_of(tmp_path / "csv" / "evaluations.csv")
    assert rows[0] == [
        "study", "curve", "global_batch", "repeat", "trial", "step", "diverged", "metric", "value",
        "kind",
    ]  # fmt: skip
    assert ["study", "sgd", "8", "0", "0", "3", "false", ERROR, "0.4", ">="] in rows
    assert ["study", "sgd", "8", "0", "2", "1", "false", ERROR, "", "nan"] in rows
    report = import_csv(tmp_path / "csv", tmp_path / "again")
    assert (report.searches, report.trials) == (2, 4)
    assert report.values == len(rows) - 1
    again = read_archive(tmp_path / "again", "study")
    assert list(again.searches) == [OTHER, KEY]
    same(study, again)
    with pytest.raises(UsageError, match="has a evaluations"):
        export_csv(tmp_path / "study", tmp_path / "csv")


def test_plain_csv_with_a_column_per_metric(tmp_path):
    (tmp_path / "evaluations.csv").write_text(
        "step,global_batch,trial,val/error,note\n5,8,2,nan,x\n0,8,2,0.5,\n0,8,10,0.25,\n0,16,1,,\n"
    )
    report = import_csv(tmp_path, tmp_path / "out")
    assert (report.searches, report.trials, report.evaluations, report.values) == (2, 3, 4, 3)
    tables = read_archive(tmp_path / "out")
    assert [str(key) for key in tables.searches] == ["imported-b8-r0", "imported-b16-r0"]
    trials, steps, values, exact = tables.metric(tables.searches[0], "val/error")
    assert (trials.tolist(), steps.tolist()) == ([2, 2, 10], [0, 5, 0])
    assert values[[0, 2]].tolist() == [0.5, 0.25]
    assert math.isnan(values[1])
    assert exact.all()


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("step,trial,val/x\n0,1,1\n", "no column 'global_batch'"),
        ("step,trial,global_batch\n0,1,1\n", "no metric"),
        ("step,trial,global_batch,val/x\n0,1,8,high\n", "evaluations.csv: .*high"),
        ("step,trial,global_batch,val/x\n,1,8,1\n", "1 rows without a trial or a step"),
        ("step,trial,global_batch,val/x\n0,1,8,1,2,3\n", "evaluations.csv"),
    ],
)
def test_broken_csv_is_named(tmp_path, content, message):
    (tmp_path / "evaluations.csv").write_text(content)
    with pytest.raises(UsageError, match=message):
        import_csv(tmp_path, tmp_path / "out")
    assert not (tmp_path / "out" / "tables").exists()


EVALUATIONS = (
    "study,curve,global_batch,trial,step,val/x\nmnist,sgd,8,1,0,0.5\nmnist,sgd,8,2,0,0.25\n"
)
TRIALS = "study,curve,global_batch,trial,outcome,end_step\nmnist,sgd,8,1,reached,\nmnist,sgd,8,2,diverged,9\n"


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: text.encode("utf-8-sig"),
        lambda text: text.encode("utf-16"),
        lambda text: text.replace(",", ";").encode(),
        lambda text: text.replace(",", "\t").encode("utf-16"),
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: text.replace(",", ", ").encode(),
        lambda text: text.replace("global_batch", "Global_Batch").encode(),
        lambda text: (text + ",,,,,\n   \n").encode(),
        lambda text: text.replace(",9\n", ",9.0\n").encode(),
    ],
    ids=["mark", "utf-16", "semicolons", "excel", "crlf", "spaces", "case", "empty", "points"],
)
def test_csv_as_spreadsheets_save_it(tmp_path, saved):
    for name, encode in (("ours", str.encode), ("theirs", saved)):
        (tmp_path / name).mkdir()
        (tmp_path / name / "evaluations.csv").write_bytes(encode(EVALUATIONS))
        (tmp_path / name / "trials.csv").write_bytes(encode(TRIALS))
        report = import_csv(tmp_path / name, tmp_path / name)
        assert (report.trials, report.values, report.problems) == (2, 2, [])
    same(read_archive(tmp_path / "ours"), read_archive(tmp_path / "theirs"))


@pytest.mark.parametrize(
    ("word", "outcome"),
    [
        ("Diverged", "diverged"),
        ("not reached", "not_reached"),
        ("complete", None),
        ("INFEASIBLE", "diverged"),
        ("incomplete", "preempted"),
        ("", None),
    ],
)
def test_outcome_aliases(tmp_path, word, outcome):
    (tmp_path / "evaluations.csv").write_text(EVALUATIONS)
    (tmp_path / "trials.csv").write_text(TRIALS.replace("diverged", word))
    import_csv(tmp_path, tmp_path)
    (data,) = read_archive(tmp_path)
    assert data.outcomes == ["reached", outcome]
    (data,) = read_archive(tmp_path, goal=Goal(metric="val/x", value=0.3))
    assert data.outcomes == ["reached", outcome or "reached"]


def test_unknown_outcome_is_rejected(tmp_path):
    """Treating it as complete would count the trial as feasible."""
    (tmp_path / "evaluations.csv").write_text(EVALUATIONS)
    for column in ("outcome", "status"):
        (tmp_path / "trials.csv").write_text(
            TRIALS.replace("diverged", "failed").replace("outcome", column)
        )
        with pytest.raises(UsageError, match=rf"trials\.csv, line .*{column} 'failed'.*crashed"):
            import_csv(tmp_path, tmp_path / "out")


@pytest.mark.parametrize("wide", [False, True])
def test_truncated_csv(tmp_path, wide):
    """Spreadsheets may omit the final newline, but missing cells mean truncation."""
    content = EVALUATIONS.replace("\n", ",=\n").replace("x,=", "x,kind") if wide else EVALUATIONS
    whole = (tmp_path / "evaluations.csv", tmp_path / "whole", 2, "last value")
    for cut, (path, out, values, message) in (
        (1, whole),
        (7 if wide else 6, (whole[0], tmp_path / "cut", 1, "line skipped")),
    ):
        path.write_text(content[:-cut])
        report = import_csv(tmp_path, out)
        (problem,) = report.problems
        assert problem.path == str(path) and message in problem.reason
        assert report.values == values
    (tmp_path / "evaluations.csv").write_text(content)
    (tmp_path / "trials.csv").write_text(TRIALS[: -len(",diverged,9\n")])
    with pytest.raises(UsageError, match=r"trials\.csv, line 3: cut off after 4 of 6 cells"):
        import_csv(tmp_path, tmp_path / "none")


def test_mismatched_csv_files_are_reported(tmp_path):
    (tmp_path / "evaluations.csv").write_text(EVALUATIONS)
    (tmp_path / "trials.csv").write_text(TRIALS.replace("mnist,sgd,8,2", "mnist,sgd,8,3"))
    report = import_csv(tmp_path, tmp_path / "out")
    listed, measured = report.problems
    assert "1 trials without evaluations" in listed.reason
    assert listed.reason.endswith("trial 3, ...")
    assert "1 trials not in trials.csv" in measured.reason
    assert measured.reason.endswith("trial 2, ...")


def test_csv_in_another_code_page_is_refused(tmp_path):
    for name, text in (("evaluations.csv", EVALUATIONS), ("trials.csv", TRIALS)):
        (tmp_path / name).write_bytes(text.replace("mnist", "größe").encode("latin-1"))
        with pytest.raises(UsageError, match=f"{name}.*[Ss]ave it as UTF-8"):
            import_csv(tmp_path, tmp_path / "out")
        (tmp_path / name).write_text(text)


def test_broken_trials_csv_is_named(tmp_path):
    (tmp_path / "evaluations.csv").write_text("step,trial,global_batch,val/x\n0,1,8,1\n")
    (tmp_path / "trials.csv").write_text("trial,global_batch,p_lr\n1,8,0.1\n2,8,high\n")
    with pytest.raises(UsageError, match=r"trials\.csv, line 3: .*high"):
        import_csv(tmp_path, tmp_path / "out")
    with pytest.raises(UsageError, match=r"evaluations\.csv: no such file"):
        import_csv(tmp_path / "none", tmp_path / "out")


def test_csv_export_escapes_formulas_and_import_restores_the_names(tmp_path):
    key = SearchKey(curve="-A1", global_batch=8, repeat=0)
    with StudyWriter(tmp_path / "=1+1" / "rows" / "runner.jsonl") as writer:
        write_trial(writer, key, 0, [0.9, 0.5], "aa", outcome="reached")
        writer.search(key, "done", end=1, draws=1)
    export_csv(tmp_path / "=1+1", tmp_path / "csv")
    for name in ("evaluations", "trials", "searches"):
        assert "\n'=1+1,'-A1,8," in (tmp_path / "csv" / f"{name}.csv").read_text().replace('"', "")
    assert import_csv(tmp_path / "csv", tmp_path / "out").problems == []
    assert [(data.key, data.end) for data in read_archive(tmp_path / "out", "=1+1")] == [(key, 1)]


def test_rows_of_only_separators_are_skipped(tmp_path):
    (tmp_path / "evaluations.csv").write_text(
        "global_batch,trial,step,val/x\n,,,\n8,0,1,0.5\n,,,\n"
    )
    report = import_csv(tmp_path, tmp_path / "out")
    assert (report.evaluations, report.values, report.problems) == (1, 1, [])
