"""Importing tables of steps and sweep logs."""

import pytest

from shoal.errors import UsageError
from shoal.storage.user_results import import_results
from shoal.study.summary import parse_goal, summarize_archive

TABLE = "curve,global_batch,steps\nsgd,8,900\nsgd,64,200\n"
HEADER = "global_batch,trial,step,"


@pytest.fixture
def load(tmp_path):
    def run(files, goal=None, **options):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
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
def test_evaluations_file_reports_changes(load, text, note):
    (row,), notes = load({"evaluations.csv": HEADER + text}, "val/loss<1")
    assert row.steps == 10 and note in notes


@pytest.mark.parametrize(("batch", "message"), [("", "global_batch"), ("8", "are val/loss")])
def test_empty_batch_and_unknown_metric(load, batch, message):
    with pytest.raises(UsageError, match=message):
        load({"evaluations.csv": f"{HEADER}val/loss\n{batch},0,1,2\n"}, "val/los<1")
