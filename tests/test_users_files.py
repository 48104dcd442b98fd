"""No command deletes or replaces a file that shoal has not written."""

import io
import os
import time
from pathlib import Path

import pytest
import torch
from matplotlib.figure import Figure

import shoal
from shoal._support.journal import Journal
from shoal.cli import main
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig
from shoal.launcher.outputs.console import RunConsole
from shoal.launcher.outputs.writer import RunOutputs
from shoal.launcher.storage.directory import DirectoryStorage
from shoal.launcher.storage.lease import HeldLease, LeaseRecord
from shoal.report.html import PageFigure, write_page
from tests.launcher.supervised import TRAIN, Run
from tests.release.scenarios import PROGRAMS

MINE = '{"mine": true}'


@pytest.fixture(autouse=True)
def work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()


def plant(*names):
    for path in map(Path, names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(MINE)


def list_files(directory):
    return sorted(str(path) for path in Path(directory).rglob("*") if path.is_file())


RUN_FILES = [
    *("events.jsonl", "run.json", "summary.json", "report.html", "model.safetensors"),
    *("advice.json", "control.json", "uploads.json", "claims.jsonl", "logs/w0.log"),
    *("metrics/eval.jsonl", "logged/w0.jsonl", "checkpoints/step-100/manifest.json"),
    "logs/x12.json",
]
STUDY = ["study", "run", str(PROGRAMS / "study_builtin.toml"), "--out=out"]
SCRIPT_STUDY = ["study", "run", "--goal=loss<1", "--device=cpu", "--out=out", "train.py"]


@pytest.mark.parametrize(
    ("command", "name"),
    [
        *((["run", "--run-dir=out", "train.py"], name) for name in RUN_FILES),
        (["run", "--auto-resume", "--run-dir=out", "train.py"], "events.jsonl"),
        *((STUDY, name) for name in ("advice.toml", "rows/a.jsonl", "tables/views.sql")),
        *((SCRIPT_STUDY, name) for name in ("pilot.jsonl", "own_run.jsonl", "advice.json")),
        *((["advise", "--out=out", "train.py"], name) for name in ("runs.jsonl", "advice.txt")),
        (["study", "import", "steps.csv", "out"], "advice.json"),
        (["simulate", str(PROGRAMS / "simulation.toml"), "--out=out"], "result.json"),
        *(
            (["reproduce", "dynamic", "--quick", "--out=out"], name)
            for name in ("result.json", "report.html", "figures/loss.svg")
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else value[0],
)
def test_a_directory_with_one_of_shoals_names_is_refused(command, name, capsys):
    plant(f"out/{name}")
    Path("steps.csv").write_text("global_batch,steps\n8,100\n16,60\n32,40\n")
    assert main(command) == 2
    assert f"but has {name.removesuffix('/manifest.json')}, which" in capsys.readouterr().err
    assert list_files("out") == [f"out/{name}"]
    assert Path("out", name).read_text() == MINE


def test_a_run_may_share_its_directory_with_other_names():
    plant("out/notes.md", "out/logs/train.log", "out/checkpoints/last.pt", "out/metrics/a.csv")
    plant("out/logs/w2v.log", "out/logs/w2v_results.json")
    storage = DirectoryStorage(Path("out"), 10)
    storage.check_start(LaunchConfig(train_script=Path("train.py"), run_dir=Path("out")))
    storage.close()


@pytest.mark.parametrize("name", ["model.safetensors", "events.jsonl"])
def test_a_joiner_and_a_script_without_a_launcher_refuse_it_too(name):
    plant(f"out/{name}")
    with pytest.raises(shoal.UsageError, match=f"holds no run, but has {name}"):
        rundir.check_joined(Path("out"))
    model = torch.nn.Linear(1, 1)
    with pytest.raises(shoal.UsageError, match=f"holds no run, but has {name}"):
        shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), run_dir="out")
    assert Path("out", name).read_text() == MINE


@pytest.fixture
def outputs():
    """The outputs of a launch that has created ``runs/out``."""
    run_dir = Path("runs/out")
    storage = DirectoryStorage(run_dir, 10)
    lease = HeldLease(storage, LeaseRecord(seconds=10, address="host:1"), storage.read())
    config = LaunchConfig(train_script=Path("train.py"), run_dir=run_dir)
    outputs = RunOutputs(config, RunConsole(io.StringIO(), run_dir), storage.created, lease.check)
    outputs.record("start")
    yield outputs
    lease.release(2, hands_over=False)
    storage.close()


@pytest.mark.parametrize(
    "names",
    [
        [],
        ["checkpoints/first.pt", "data/tokens.pt", "logs/own.log", "summary.json"],
        ["logged/x86.old.jsonl", "logs/w2v_results.json", "metrics/w2v.jsonl"],
    ],
)
def test_a_refused_start_removes_only_what_shoal_wrote(outputs, names):
    own = [f"runs/out/{name}" for name in names]
    plant(*own, "runs/out/logged/w0.jsonl", "runs/out/.created/a/w0.jsonl", "runs/out/logs/w0.log")
    plant("runs/out/logs/w10.json")
    outputs.log_path("w0")
    outputs.discard(MINE)
    assert list_files("runs") == own
    assert Path("runs").exists() == bool(own)


def test_a_refused_start_leaves_what_was_there_before():
    plant("out/.saves/slot.pt")
    config = LaunchConfig(train_script=Path("train.py"), run_dir=Path("out"))
    outputs = RunOutputs(config, RunConsole(io.StringIO(), config.run_dir), [], lambda: None)
    outputs.discard(MINE)
    assert list_files("out") == ["out/.saves/slot.pt"]


def test_the_scripts_files_make_way_for_the_runs(outputs, capsys):
    for _ in range(2):
        plant("runs/out/run.json")
        for _ in range(2):
            outputs.write_run_config({"config": {}})
    plant("runs/out/summary.json")
    for _ in range(2):
        outputs.finish(0, None, is_handing_over=False, has_progressed=False)
        outputs._journal._journal = None  # as in the next launch
    kept = list_files("runs/out/other_versions")
    assert [Path(path).name for path in kept] == ["run.json", "run.json.1", "summary.json"]
    assert {Path(path).read_text() for path in kept} == {MINE}
    assert f"Moved runs/out/summary.json to {kept[-1]}" in capsys.readouterr().err


@pytest.mark.slow
def test_a_report_replaces_only_its_own_page_and_figures():
    names = ["figures/loss.csv", "figures/loss.svg", "report.html"]
    plant(*(f"out/{name}" for name in names))
    figure = PageFigure(name="loss", title="", caption="", draw=lambda _: Figure(), rows=[{"a": 1}])
    Path("page.j2").write_text('{% extends "base.html.j2" %}')
    for _ in range(2):
        write_page(Path("out"), Path("page.j2"), [figure], name="name", lead="", rest="")
    kept = list_files("out/other_versions")
    assert kept == [f"out/other_versions/{name}" for name in names]
    assert {Path(path).read_text() for path in kept} == {MINE}


@pytest.mark.parametrize(
    ("model_age", "last_kind", "is_copied", "is_foreign"),
    [
        (2000, "end", False, True),
        (700, "end", False, False),
        (100, "end", False, True),
        (100, "checkpoint", False, False),  # The launch was killed, and had gone on until then.
        (0, "end", True, False),
    ],
)
def test_a_resume_refuses_a_model_from_outside_the_run(model_age, last_kind, is_copied, is_foreign):
    now = time.time()
    with Journal("out/events.jsonl") as journal:
        journal.append({"kind": "start", "time": now - 1000})
        journal.append({"kind": last_kind, "time": now - 500})
    plant("out/model.safetensors")
    os.utime("out/model.safetensors", (now, now - model_age))
    os.utime("out/events.jsonl", (now, now - (10 if is_copied else 500)))
    assert bool(rundir.describe_foreign_model(Path("out"))) == is_foreign
    if is_foreign:
        assert main(["run", "--resume", "--run-dir=out", "train.py"]) == 2


@pytest.mark.release_check
@pytest.mark.processes
def test_an_old_model_that_is_moved_into_a_run_is_not_its_result(tmp_path):
    plant("old.safetensors")
    os.utime("old.safetensors", (0, time.time() - 1000))
    script = TRAIN.replace("\ntrain()", '\ntrain({"kind": "loop_end", "model_error": ""})')
    run = Run(tmp_path, script)
    try:
        run.until_at_work("w0")
        model = Path("old.safetensors").rename(run.run_dir / "model.safetensors")
        run.finish()
        assert run.wait() == 1
    finally:
        run.close()
    assert f"This run has not written {model}" in run.err
    assert "summary: " in run.out and "model: " not in run.out
    assert model.read_text() == MINE
