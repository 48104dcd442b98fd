"""Studies and advice store no secret, and their trials get it from the user's command."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from shoal._support.masking import SECRETS_VARIABLE
from shoal.cli import main
from shoal.errors import UsageError
from shoal.study.directory import StudyDirectory
from shoal.study.run import begin, open_study
from shoal.study.spec_file import load_spec
from tests.release.scenarios import PROGRAMS

SECRET = "marked-s3cret"
# The secret is in parts, so that the files of the test do not hold it.
IS_SECRET = f"== {SECRET[:6]!r} + {SECRET[6:]!r}"


@pytest.fixture(autouse=True)
def work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(SECRETS_VARIABLE, "")


@pytest.fixture
def spec():
    text = (PROGRAMS / "workload.py").read_text()
    checking = f"def workload(hub_token):\n    assert hub_token {IS_SECRET}"
    Path("workload.py").write_text(text.replace("def workload():", checking))
    study = (PROGRAMS / "study_custom.toml").read_text()
    Path("study.toml").write_text(f'workload_parameters.hub_token = "{SECRET}"\n{study}')
    return load_spec("study.toml")


def list_leaks(directory):
    files = [path for path in Path(directory).rglob("*") if path.is_file()]
    assert files
    return [path for path in files if SECRET.encode() in path.read_bytes()]


def test_a_stored_workload_needs_its_secret_again(spec, monkeypatch):
    directory = StudyDirectory(Path("study"))
    for _ in range(2):
        begin(directory, spec, confirm_seeds=0)
        assert open_study("study")[1].resolved.name == "custom"
    assert not list_leaks("study")

    monkeypatch.delenv(SECRETS_VARIABLE)
    with pytest.raises(UsageError, match=rf"""set {SECRETS_VARIABLE}='\["VALUE"\]'"""):
        _ = open_study("study")[1].resolved
    monkeypatch.setenv(SECRETS_VARIABLE, json.dumps([SECRET]))
    assert open_study("study")[1].resolved.name == "custom"


def test_a_masked_setting_tells_studies_apart(spec):
    def choose(data):
        return replace(spec, workload_parameters={**spec.workload_parameters, "data_key": data})

    Path("workload.py").write_text(
        Path("workload.py").read_text().replace("(hub_token)", "(hub_token, data_key)")
    )
    directory = StudyDirectory(Path("study"))
    for _ in range(2):
        begin(directory, choose("sst2"), confirm_seeds=0)
    with pytest.raises(UsageError, match=r"holds another study.*data_key"):
        begin(directory, choose("mnli"), confirm_seeds=0)


def test_a_study_that_has_stored_its_secret_continues_unchanged(spec):
    directory = StudyDirectory(Path("study"))
    begin(directory, spec, confirm_seeds=0)
    path = Path("study/study.json")
    path.write_text(path.read_text().replace("***", SECRET))
    assert begin(directory, spec, confirm_seeds=0).hash == open_study("study")[1].hash == spec.hash


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_no_file_or_message_about_a_script_has_its_secret(capfd, monkeypatch):
    checking = f"import sys\nassert sys.argv[2] {IS_SECRET}\nprint(sys.argv)\n"
    Path("train.py").write_text(checking + (PROGRAMS / "studied.py").read_text())
    script = ["train.py", "--", "--hub_token", SECRET]
    timing = ["--step-seconds=0.01", "--local-batch=8", "--link=100gbe"]
    study = ["study", "run", "--goal=loss<0.3", "--processes=1", "--confirm=0", "--trials=4"]
    for command in (
        [*study, *script],
        [*study, *script],
        ["advise", *timing, "studies/train"],
        ["advise", *timing, "--max-workers=2", *script],
        ["run", "--advice=studies/train", "train.py", *script[2:]],
        ["status", "runs/train-1"],
        ["check", "--steps=4", "train.py", *script[2:]],
    ):
        monkeypatch.delenv(SECRETS_VARIABLE, raising=False)
        assert main(command) == 0, command
    shutil.rmtree("__pycache__", ignore_errors=True)
    assert not list_leaks(".")
    output = "".join(capfd.readouterr())
    assert "train.py --hub_token '***'" in output
    assert SECRET not in output and "differ from the study's" not in output
