"""``--auto-resume`` continues the same command, and refuses another with the difference."""

import shlex
from pathlib import Path

import pytest

from shoal._support.journal import Journal
from shoal.cli import main
from shoal.errors import UsageError
from shoal.launcher.node import NodeResult
from tests.launcher.supervised import TRAIN
from tests.launcher.test_restart_mode import make_script
from tests.launcher.test_scheduler_stops import CREATES_GROUP

FIRST = "--seed 1 train.py --lr 0.1 --hub_token old --config a.json --out b.json c.yaml"


@pytest.fixture(autouse=True)
def launch(tmp_path, monkeypatch):
    """Start a run that stores its command as a supervisor does, and nothing else."""

    def supervise(config, *_, **__):
        config = config.with_stored_fields()
        append("start", command=config.describe_command(), **config.shared_fields)
        return NodeResult(0)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("shoal.launcher.node.run_node", supervise)
    for name in ("train.py", "other.py", "a.json", "b.json", "c.yaml"):
        Path(name).write_text(f"# {name}")
    Path("moved.py").write_text("# train.py")


def append(kind, **fields):
    with Journal("run/events.jsonl") as journal:
        journal.append({"kind": kind, "time": 0.0, **fields})


def start(command, how="--auto-resume"):
    return main(["run", how, "--run-dir=run", *shlex.split(command)])


def train(command):
    assert start(command) == 0
    append("describe")


@pytest.mark.parametrize(
    ("old", "new", "difference"),
    [
        ("--lr 0.1", "--lr 0.2", "It has `--lr 0.1` where this one has `--lr 0.2`."),
        ("--lr 0.1", "", "It also has `--lr 0.1`."),
        ("--lr 0.1", "--lr 0.1 depth=2", "It lacks `depth=2`."),
        ("--seed 1", "--seed 2", "It has `--seed 1` where this one has `--seed 2`."),
        ("--seed 1", "", "It also has `--seed 1`."),
        ("--seed 1", "--seed 1 --lr-factor 2", "It lacks `--lr-factor 2`."),
        ("train.py", "other.py", "Its script is train.py, not other.py."),
    ],
)
def test_another_command_is_refused_with_the_difference(old, new, difference, capsys):
    train(FIRST)
    journal = Path("run/events.jsonl").read_text()
    assert start(FIRST.replace(old, new)) == 2
    assert f"run has another. {difference} For a new experiment" in capsys.readouterr().err
    assert Path("run/events.jsonl").read_text() == journal


@pytest.mark.parametrize("form", ["--dataset_key {}", "data.key={}", "abfs://{}@account/a"])
def test_a_setting_that_looks_like_a_secret_is_compared(form):
    train(f"train.py {form.format('sst2')} --db_pass old")
    assert start(f"train.py {form.format('mnli')} --db_pass old") == 2
    assert start(f"train.py {form.format('sst2')} --db_pass renewed") == 0


@pytest.mark.parametrize("name", ["a.json", "c.yaml"])
def test_an_edited_configuration_is_refused(name, capsys):
    train(FIRST)
    Path(name).write_text("lr: 0.2")
    assert start(FIRST) == 2
    assert f"{name} has changed" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("", ""),
        ("old", "renewed"),
        ("--seed 1", "--workers 3 --seed=1 --patience 9"),
        ("train.py", "moved.py"),
    ],
)
def test_the_same_experiment_continues(old, new):
    train(FIRST)
    Path("train.py").write_text("# corrected")
    Path("b.json").write_text("The run's result.")
    assert start(FIRST.replace(old, new)) == 0


def test_the_results_have_their_real_paths(monkeypatch, capsys):
    summary = Path("runs/summarization/summary.json")
    summary.parent.mkdir(parents=True)
    summary.touch()
    result = NodeResult(0, {"model": str(summary.parent)}, summary)
    monkeypatch.setattr("shoal.launcher.node.run_node", lambda *_, **__: result)
    for options in ("", "--json"):
        assert start(f"{options} train.py --task_key summarization") == 0
        assert "runs/summarization" in capsys.readouterr().out


def test_a_command_can_be_corrected_until_it_has_trained():
    assert start("train.py --mistyped") == start("train.py --right") == 0


def test_resume_changes_the_command_on_purpose_and_keeps_omitted_options():
    train("--seed 1 train.py --epochs 1")
    assert start("train.py --epochs 2", "--resume") == 0
    assert start("--seed 1 train.py --epochs 2") == 0
    assert start("--seed 1 train.py --epochs 1") == 2


def test_the_advice_for_an_omitted_option_works(capsys):
    train("--max-steps 100 train.py")
    assert start("train.py") == 2
    assert "To continue that run, add `--max-steps 100`, since" in capsys.readouterr().err
    assert start("--max-steps 100 train.py") == 0
    assert start("--max-steps 200 train.py", "--resume") == start("--max-steps 200 train.py") == 0


def test_an_option_that_a_resume_has_replaced_is_not_asked_for(capsys):
    train("--global-batch 8 train.py")
    command = "--batch-policy proportional train.py"
    assert start(command) == 2
    assert "with this command, start it once with --resume" in capsys.readouterr().err
    assert start(command, "--resume") == start(command) == 0


def test_a_joined_machine_that_takes_over_does_not_change_the_command():
    train("train.py --data /mnt/a")
    assert start("train.py --data /mnt/b", "--resume") == 0
    append("takeover")
    assert start("train.py --data /mnt/a") == 0


def test_a_run_of_an_earlier_release_is_compared_by_its_arguments():
    stored = {"start_seed": 1, "hash_seed": 1, "overrides": {"seed": 1}}
    append("start", train_script="train.py", arguments=["--token", "old", "--lr=1"], **stored)
    append("describe")
    assert start("--seed 1 train.py --token new --lr=2") == 2
    for _ in range(2):
        assert start("--seed 1 train.py --token new --lr=1") == 0


@pytest.mark.processes
def test_another_command_neither_joins_nor_resumes(run):
    script = TRAIN.replace(
        "def train(", 'link.event({"kind": "describe", "config": {}})\ndef train('
    )
    first = run(script, "--auto-resume", arguments=["--lr=1"])
    first.until_at_work("w0")

    def assert_refused():
        other = run(script, "--auto-resume", arguments=["--lr=2"])
        assert other.wait() == UsageError.exit_code
        assert "It has `--lr=1` where this one has `--lr=2`." in other.err

    assert_refused()
    same = run(script, "--auto-resume", arguments=["--lr=1"])
    first.until_events("worker_joined", 1)
    (first.run_dir / "model.safetensors").write_text("weights")
    first.finish()
    assert first.wait() == same.wait() == 0
    events = first.events()
    assert_refused()
    assert first.events() == events


@pytest.mark.processes
def test_a_finished_run_is_not_run_again(run, tmp_path):
    script = f"open({str(tmp_path / 'starts')!r}, 'a').write('.')"
    first = run(script, "--auto-resume")
    assert first.wait() == 0
    events = first.events()

    again = run(script, "--auto-resume")
    assert again.wait() == 0
    assert "has already finished" in again.out and "summary: " in again.out
    edited = run(f"{script}  # with another rate", "--auto-resume")
    assert edited.wait() == UsageError.exit_code
    assert "has changed since the run finished" in edited.err
    assert (tmp_path / "starts").read_text() == "." and first.events() == events

    assert run(script, "--resume").wait() == 0
    assert (tmp_path / "starts").read_text() == ".."


@pytest.mark.processes
@pytest.mark.release_check
def test_a_script_that_has_trained_is_not_started_from_zero(run):
    script = make_script(before=CREATES_GROUP)
    first = run(script, "--auto-resume")
    first.until_events("trained_size", 1)
    first.process.terminate()
    assert first.wait() == 75
    events = first.events()

    again = run(script, "--auto-resume")
    assert again.wait() == UsageError.exit_code
    assert "may start at step 0" in again.err and first.events() == events

    declared = run(script, "--auto-resume", "--resume-args=")
    declared.finish()
    assert declared.wait() == 0
