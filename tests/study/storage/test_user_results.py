"""Importing tables of steps and sweep logs."""

import json

import pytest

from shoal.errors import UsageError
from shoal.study.storage.user_results import BATCH_DOUBT, STEP_DOUBT, import_results
from shoal.study.summary import parse_goal, summarize_archive

TABLE = "curve,global_batch,steps\nsgd,8,900\nsgd,64,200\n"
HEADER = "global_batch,trial,step,"


@pytest.fixture
def load(tmp_path):
    def run(files, goal=None, **options):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(exist_ok=True, parents=True)
            (tmp_path / name).write_text(text)
        source = tmp_path / next(iter(files)) if len(files) == 1 else tmp_path
        report = import_results(source, tmp_path / "out", **options)
        summary = summarize_archive(tmp_path / "out", goals=[parse_goal(goal)] if goal else [])
        return summary.analysis.main.rows, "\n".join(p.reason for p in report.problems)

    return run


def test_spreadsheet_table(load):
    text = "My sweep\n\n" + TABLE.replace("global_batch", "Global Batch") + ",,\nTotal,72,1100\n"
    rows, notes = load({"t.csv": text.replace(",", ";")})
    assert [(r.curve, r.global_batch, r.steps) for r in rows] == [("sgd", 8, 900), ("sgd", 64, 200)]
    assert "2 lines above" in notes and "line 7" in notes


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ("sgd.,16,50,0.1", r"line 3: the curve 'sgd\.' is almost 'sgd'"),
        ("\uff53\uff47\uff44,16,50,0.1", "line 3: the curve .* is almost 'sgd'"),
        ("\x1b[32msgd\x1b[0m,16,50,0.1", "line 3: the curve .* is almost 'sgd'"),
        ("sgd,8,50,about 0.2", r"line 3: lr is 'about 0\.2'"),
    ],
)
def test_a_tables_typing_error_is_refused(load, row, message):
    with pytest.raises(UsageError, match=message):
        load({"t.csv": f"curve,global_batch,steps,lr\nsgd,8,90,0.1\n{row}\n"})


def test_both_encodings_of_an_accent_name_one_curve(load):
    rows, _ = load({"t.csv": "curve,global_batch,steps\n\u00e9,8,90\ne\u0301,16,50\n"})
    assert [row.curve for row in rows] == ["\u00e9"] * 2


@pytest.mark.parametrize("name", ["t.csv", "trials.csv"])
def test_a_huge_table_is_refused_unread(tmp_path, name):
    (tmp_path / "evaluations.csv").write_text("global_batch,trial,step,val/loss\n8,0,1,1\n")
    (path := tmp_path / name).write_text("global_batch,steps\n" + "8,90\n" * 50)
    with path.open("r+") as file:
        file.truncate(8 << 30)
    with pytest.raises(UsageError, match=f"{name}: has 8,192 MiB, and may have 256 MiB"):
        import_results(path if name == "t.csv" else tmp_path, tmp_path / "out")


def test_fastest_setting_counts(load):
    rows, notes = load({"t.csv": "global_batch,steps,lr,who\n8,90,.1,a\n8,50,.2,b\n16,30,.4,c\n"})
    assert [(r.steps, r.lr) for r in rows] == [(50, 0.2), (30, 0.4)]
    assert "fastest" in notes and "who" in notes


@pytest.mark.parametrize("cell", ["", "1.000", "0", "many"])
def test_invalid_steps(load, cell):
    with pytest.raises(UsageError, match="line 2: steps"):
        load({"t.csv": TABLE.replace("900", cell)})


def test_wandb_chart(load):
    text = "Step,bs8 - err,bs8 - err__MIN,bs16 - err\n10,2,2,.5\n20,.5,.5,\n30,,,\n"
    options = {"columns": ["val/err=err"], "run_pattern": r"bs(?P<global_batch>\d+)"}
    rows, _ = load({"w.csv": text}, "val/err < 1", **options)
    assert [(r.global_batch, r.steps) for r in rows] == [(8, 20), (16, 10)]


def test_lightning_training_rows_do_not_narrow_the_crossing(load):
    files = {
        "version_0/metrics.csv": "step,train_loss,val_loss\n9,,2\n14,1,\n19,1,\n19,,.5\n",
        "version_0/hparams.yaml": "batch_size: 8\nlearning_rate: 1.0e-02\n",
    }
    (row,), notes = load(files, "val/loss<1")
    assert (row.global_batch, row.previous, row.steps, row.lr) == (8, 9, 19, 0.01)
    assert "read batch_size as global_batch" in notes


def test_tensorboard(load, tmp_path):
    tensorboard = pytest.importorskip("torch.utils.tensorboard")
    with tensorboard.SummaryWriter(tmp_path / "bs8") as writer:
        for step in (10, 20, 30):
            writer.add_scalar("Loss/val", 15 / step, step)
    (row,), _ = load({}, "val/loss<1", run_pattern=r"bs(?P<global_batch>\d+)")
    assert (row.global_batch, row.steps) == (8, 20)


@pytest.mark.parametrize(
    ("text", "note"),
    [
        ("Val_Loss\n8,0,10,.5\nTotal,0,10,.5\n", "summary row"),
        ("eval/loss,val/loss,val_set\n8,0,10,3,.5,a\n", "left out the columns eval/loss, val_set"),
        ("metric,value\n8,0,10,val_loss,.5\n8,0,10,val_loss,.6\n", "1 rows repeat"),
    ],
)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_evaluations_file_reports_changes(load, text, note):
    (row,), notes = load({"evaluations.csv": HEADER + text}, "val/loss<1")
    assert row.steps == 10 and note in notes


@pytest.mark.parametrize(("batch", "message"), [("", "global_batch"), ("8", "are val/loss")])
def test_empty_batch_and_unknown_metric(load, batch, message):
    with pytest.raises(UsageError, match=message):
        load({"evaluations.csv": f"{HEADER}val/loss\n{batch},0,1,2\n"}, "val/los<1")


def trainer_state(batch, losses, summary=None, **values):
    history = [{"step": 5, "loss": 0.1, "learning_rate": 0.01}]
    history += [{"step": 10 * i, "eval_loss": loss} for i, loss in enumerate(losses, start=1)]
    history += [summary] if summary else []
    return json.dumps({"log_history": history, "train_batch_size": batch, **values})


def summarize_training(samples, steps, epochs, seconds):
    """The last entry of a Trainer's log, rounded as it is there."""
    speeds = {"train_samples_per_second": samples, "train_steps_per_second": steps}
    rounded = {name: round(count / seconds, 3) for name, count in speeds.items()}
    return {"step": steps, "epoch": epochs, "train_runtime": seconds, **rounded}


@pytest.mark.parametrize(
    ("device_batch", "summary", "batch", "is_certain"),
    [
        (8, summarize_training(6400, 100, 1, 100), 64, True),
        (8, summarize_training(3 * 1000, 3 * 16, 3, 77.7), 64, True),
        (8, summarize_training(3 * 1000, 3 * 15, 3, 77.7), 64, True),
        (1, summarize_training(1000 * 96, 1000, 0.4, 290_000), 96, True),
        (1, summarize_training(6300, 50, 1, 1000), 126, False),
        (1, summarize_training(6310, 50, 1, 1000), 128, False),
        (None, summarize_training(4800, 100, 1, 100), 48, True),
    ],
    ids=["exact", "partial step", "uncounted step", "slow", "odd", "range", "old version"],
)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_trainer_state_named_directly_has_its_global_batch(
    load, device_batch, summary, batch, is_certain
):
    text = trainer_state(device_batch, [2, 0.5], summary, max_steps=summary["step"])
    (row,), notes = load({"a/trainer_state.json": text}, "val/loss<1")
    assert (row.global_batch, row.steps) == (batch, 20)
    assert ("--runs" not in notes) == is_certain


@pytest.mark.parametrize("is_given", [False, True])
def test_unfinished_trainer_run_warns_until_its_batch_is_given(load, tmp_path, is_given):
    files = {
        "a/trainer_state.json": trainer_state(8, [2, 0.5], summarize_training(320, 20, 1, 9)),
        "b/checkpoint-20/trainer_state.json": trainer_state(8, [2, 0.5]),
        "runs.csv": f"run,global_batch,lr\na,n/a,N/A\nb,{32 if is_given else 'NA'},0.5\n",
    }
    rows, notes = load(files, "val/loss<1", runs=tmp_path / "runs.csv")
    assert {r.global_batch: r.lr for r in rows} == {16: 0.01, 32 if is_given else 8: 0.5}
    warnings = summarize_archive(tmp_path / "out", goals=[parse_goal("val/loss<1")]).warnings
    assert ("in the runs b\n" in notes) == (BATCH_DOUBT[1:] in str(warnings)) == (not is_given)


def test_not_available_is_an_empty_cell_of_exported_files(load):
    files = {
        "evaluations.csv": f"curve,repeat,{HEADER}val/loss\nnone,n/a,8,0,5,N/A\nnone,,8,0,10,.5\n",
        "trials.csv": "curve,global_batch,trial,end_step,p_lr,p_momentum\nnone,8,0,n/a,0.1,#N/A\n",
    }
    (row,), _ = load(files, "val/loss<1")
    assert (row.curve, row.steps, row.lr) == ("none", 10, 0.1)


def test_huge_json_is_refused_unread(tmp_path):
    with (tmp_path / "trainer_state.json").open("wb") as file:
        file.truncate(3 << 30)
    with pytest.raises(UsageError, match=r"trainer_state\.json: has 3,072 MiB"):
        import_results(tmp_path, tmp_path / "out")


def test_trainer_states_use_each_runs_newest_checkpoint(load):
    files = {
        "a/checkpoint-9/trainer_state.json": trainer_state(8, [2]),
        "a/checkpoint-30/trainer_state.json": trainer_state(8, [2, 2, 0.5]),
        "b/trainer_state.json": trainer_state(16, [2, 0.5]),
    }
    rows, notes = load(files, "val/loss<1")
    assert [(r.global_batch, r.steps, r.lr) for r in rows] == [(8, 30, 0.01), (16, 20, 0.01)]
    assert "accumulation" in notes and STEP_DOUBT not in notes


@pytest.mark.parametrize(
    ("text", "message"),
    [("{", "not JSON"), ("[" * 10**5, "not JSON"), ('{"log_history": [1]}', r"log_history\[0\]")],
    ids=["cut", "deep", "entry"],
)
def test_invalid_trainer_state(load, text, message):
    with pytest.raises(UsageError, match=f"trainer_state.json.*{message}"):
        load({"a/trainer_state.json": text, "a/other": ""})


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("store", ["file:{}/mlruns", "sqlite:///{}/mlflow.db"])
@pytest.mark.release_check
def test_mlflow(load, tmp_path, monkeypatch, store):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.chdir(tmp_path)
    client = pytest.importorskip("mlflow").MlflowClient(store.format(tmp_path))
    experiment = client.create_experiment("sweep")
    for accumulation in (1, 2, 4):
        run = client.create_run(experiment, run_name="same").info.run_id
        settings = {"per_device_train_batch_size": 8, "gradient_accumulation_steps": accumulation}
        for key, value in (settings | {"lr": 0.1, "eval_strategy": "steps"}).items():
            client.log_param(run, key, value)
        for step in (10, 20, 30):
            client.log_metric(run, "val/loss", 25 / step / accumulation, step=step)
    client.delete_run(run)
    rows, _ = load({}, "val/loss<1")
    assert [(r.global_batch, r.steps, r.lr) for r in rows] == [(8, 30, 0.1), (16, 20, 0.1)]


@pytest.mark.parametrize("accumulation", [1, 4])
def test_accumulation_beside_a_batch_size_is_pointed_out(load, accumulation):
    settings = f"batch_size: 8\naccumulate_grad_batches: {accumulation}\n"
    files = {"a/metrics.csv": "step,val_loss\n10,2\n20,.5\n", "a/hparams.yaml": settings}
    _, notes = load(files, "val/loss<1")
    assert ("not multiplied by accumulate_grad_batches" in notes) == (accumulation > 1)


def test_table_of_runs_and_text_settings(load, tmp_path):
    files = {f"{run}/metrics.csv": "step,val_loss\n10,2\n20,.5\n" for run in "abc"}
    files["a/hparams.yaml"] = (
        "train_dir: /x\nval_split: .1\nmomentum: null\nlr: auto\nbatch_size: 1\n"
    )
    files["runs.csv"] = "Run;Batch Size;step_scale\na;8;\nb;16;0.5\nd;32;\n"
    rows, notes = load(files, "val/loss<1", runs=tmp_path / "runs.csv")
    assert [(r.global_batch, r.steps) for r in rows] == [(8, 20), (16, 10)]
    assert all(text in notes for text in ("skipped run c", "run d, which is not", "lr 'auto'"))


@pytest.mark.parametrize(
    ("table", "message"),
    [("a,8\na,16", "line 3.*twice"), ("a,8.5", "line 2: global_batch"), ("z,8", "which are a")],
)
def test_invalid_table_of_runs(load, tmp_path, table, message):
    files = {"a/metrics.csv": "step,val_loss\n10,2\n", "runs.csv": f"run,global_batch\n{table}\n"}
    with pytest.raises(UsageError, match=message):
        load(files, runs=tmp_path / "runs.csv")


def test_dropped_columns_and_unmatched_runs(load):
    text = "run,step,val_loss,val_note,eval_mode\nbs8,10,.5,1,a\nbs8,20,.4,x,a\ntest,10,.5,,\n"
    options = {"run_pattern": r"bs(?P<global_batch>\d+)"}
    with pytest.raises(UsageError, match=r"line 3.*--drop-column"):
        load({"t.csv": text}, **options)
    (row,), notes = load({"t.csv": text}, "val/loss<1", drop=["*_note"], **options)
    assert row.steps == 10 and "skipped run test" in notes and "columns eval_mode" in notes


@pytest.mark.parametrize(
    ("column", "options", "steps"),
    [("step", {}, 2), ("step", {"step_scale": 50}, 100), ("epoch", {"epoch_samples": 100}, 39)],
)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_steps_that_count_log_calls_or_epochs(load, tmp_path, column, options, steps):
    text = f"batch_size,{column},val_loss\n8,0,3\n8,1,2\n8,2,.5\n"
    (row,), notes = load({"t.csv": text}, "val/loss<1", **options)
    warnings = summarize_archive(tmp_path / "out", goals=[parse_goal("val/loss<1")]).warnings
    assert row.steps == steps
    assert (STEP_DOUBT in notes) == ("log calls" in str(warnings)) == (not options)


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ("8,9," + "x" * 140_000, "line 2: a cell has more"),
        ('8,9,\n8,9,"a\n16,5,\n', "line 3: a quotation mark"),
        ('8,9,"a\n' + "16,5,\n" * 30_000, "line 2: a quotation mark"),
        ("8," + "9" * 5000 + ",", "line 2: steps"),
        ("," * 2**24 + "1", "line 2: has more"),
    ],
    ids=["cell", "quote", "long quote", "number", "line"],
)
def test_malformed_csv_names_the_line(load, rows, message):
    with pytest.raises(UsageError, match=message) as error:
        load({"t.csv": f"global_batch,steps,note\n{rows}"})
    assert len(str(error.value)) < 400
