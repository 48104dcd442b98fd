"""Restart mode loads only the run's own checkpoints, and reports only what it knows."""

import json
import os
import sys
from types import SimpleNamespace

import pytest

from shoal._support.file_events import Action, Change
from shoal._support.journal import Journal, read
from shoal.errors import UsageError
from shoal.launcher.checkpoint_pattern import CheckpointPattern
from shoal.launcher.outputs.status import format_status, read_status
from shoal.launcher.outputs.summary import build_summary
from shoal.launcher.resume_arguments import ResumeOptions
from shoal.launcher.script_checkpoints import ScriptCheckpoints
from shoal.launcher.worker.checkpoint_claims import list_claims
from shoal.launcher.worker.script_link import ScriptLink
from shoal.report import write_run_report
from tests.launcher.fake_restarts import FakeRun
from tests.launcher.test_restart_mode import await_ranks, join, make_script

WRITERS = """
import multiprocessing, os, pickle, subprocess, sys
from pathlib import Path

def save(folder):
    os.makedirs(folder)
    Path(folder, "last.pt").write_text("")

if __name__ == "__main__":
    os.chdir(Path(__file__).parent)
    for method in ("fork", "spawn"):
        child = multiprocessing.get_context(method).Process(target=save, args=[f"out/{method}"])
        child.start()
        child.join()
    save("draft")
    for name in ("program", "folder", "shell", "torch", "safetensors"):
        os.mkdir(f"out/{name}")
    subprocess.run(["cp", "../draft/last.pt", "program/last.pt"], cwd="out")
    os.system("cp draft/last.pt out/folder")
    os.system("cat out/other/last.pt > out/shell/last.pt")
    os.makedirs("out/other", exist_ok=True)
    os.rename("draft", "out/renamed")

    import safetensors.torch, torch
    assert pickle.loads(pickle.dumps(torch.save)) is torch.save
    torch.save(1, "out/torch/last.pt")
    safetensors.torch.save_file({"a": torch.ones(1)}, "out/safetensors/last.pt")
"""


class Project:
    """The launches of one run, and the files of any experiment."""

    def __init__(self, directory):
        self.directory = directory
        self.events = []
        self.pattern = self.checkpoints = None
        self.now = 0

    def launch(self, pattern, *, is_trusted=False):
        options = ResumeOptions("{checkpoint}", pattern, str(self.directory), is_trusted)
        self.pattern = CheckpointPattern(pattern, self.directory)
        self.checkpoints = ScriptCheckpoints(options, self.directory / "run", 0.0)
        self.checkpoints.begin(self.events)
        self.events.append({"kind": "start", "resume_options": options._asdict()})
        return self.checkpoints.choose_arguments()[1]

    def write(self, name, *, is_seen):
        path = self.directory / name
        if is_seen:
            self.checkpoints.ownership.claim(list_claims(self.pattern, Change(Action.WRITE, path)))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        self.now += 1
        os.utime(path, (self.now, self.now))


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path / "project")


@pytest.mark.parametrize(
    ("pattern", "written", "match"),
    [
        ("logs/version_*/last.ckpt", "logs/version_N/last.ckpt", "logs/version_N/last.ckpt"),
        ("./out/*.pt", "out/N.pt", "./out/N.pt"),
        ("out/step-*/", "out/step-N/shards/0", "out/step-N/"),
        ("out/*/*/.metadata", "out/day/N/.metadata", "out/day/N/.metadata"),
        ("**/*.pt", "a/N/b/last.pt", "a/N/b/last.pt"),
    ],
)
def test_another_experiments_newer_match_is_ignored_also_after_a_move(
    project, pattern, written, match
):
    project.launch(pattern)
    project.write(written.replace("N", "1"), is_seen=True)
    project.write(written.replace("N", "2"), is_seen=False)
    project.directory = project.directory.rename(project.directory.with_name("moved"))
    own, other = (match.replace("N", number) for number in "12")
    assert f"with {own}. It ignores {other}," in project.launch(pattern)


def test_the_folder_decides_if_the_writer_is_unseen(project):
    project.launch("out/*/*/*.h5")
    project.write("out/day/1/train.log", is_seen=True)
    for number in (1, 2):
        project.write(f"out/day/{number}/last.h5", is_seen=False)
    assert "with out/day/1/last.h5." in project.launch("out/*/*/*.h5")


def test_an_unknown_match_is_neither_loaded_nor_replaced_by_step_0(project):
    project.launch("out/*/last.pt")
    project.write("out/1/last.pt", is_seen=False)
    with pytest.raises(UsageError, match="--trust-resume-from"):
        project.launch("out/*/last.pt")
    assert "with out/1/last.pt." in project.launch("out/*/last.pt", is_trusted=True)
    assert "with out/1/last.pt." in project.launch("out/*/last.pt")


def test_a_neighbor_in_the_same_folder_is_not_loaded_before_the_first_save(project):
    project.launch("out/*.pt")
    project.write("out/other_900.pt", is_seen=False)
    with pytest.raises(UsageError, match="has not seen this run write"):
        project.launch("out/*.pt")


def test_a_run_with_its_own_folder_starts_again_before_its_first_save(project):
    project.launch("out/*/last.pt")
    project.write("out/own/train.log", is_seen=True)
    project.write("out/other/last.pt", is_seen=False)
    assert "at step 0" in project.launch("out/*/last.pt")


def test_another_spelling_of_the_pattern_adopts_no_ignored_match(project):
    project.launch("v*/last.pt")
    project.write("v0/last.pt", is_seen=True)
    project.write("v1/last.pt", is_seen=False)
    assert "with ./v0/last.pt." in project.launch("./v*/last.pt")


def test_the_script_may_link_its_output_folder(project):
    project.launch("out/*.pt")
    (project.directory / "out").symlink_to("scratch")
    project.write("scratch/1.pt", is_seen=True)
    assert project.launch("out/*.pt").endswith("with out/1.pt.")


def test_the_run_directory_needs_no_claims(project):
    project.launch("${SHOAL_RUN_DIR}/*/last.pt")
    project.write("run/1/last.pt", is_seen=False)
    assert project.launch("${SHOAL_RUN_DIR}/*/last.pt").endswith("run/1/last.pt.")


@pytest.mark.parametrize("earlier_pattern", [None, "misspelled/*"])
def test_checkpoints_from_before_the_claims_are_adopted_once(project, earlier_pattern):
    project.events.append({"kind": "start"})
    if earlier_pattern:
        project.launch(earlier_pattern)
    project.write("out/1/last.pt", is_seen=False)
    assert "with out/1/last.pt. shoal has not seen" in project.launch("out/*/last.pt")
    project.write("out/2/last.pt", is_seen=False)
    assert "with out/1/last.pt. It ignores" in project.launch("out/*/last.pt")


@pytest.mark.processes
def test_every_kind_of_writer_is_seen(run, tmp_path):
    Project(tmp_path).write("out/other/last.pt", is_seen=False)
    options = ("--no-fork", "--resume-args=", f"--resume-from={tmp_path}/out/*/last.pt")
    launched = run(WRITERS, *options)
    assert launched.wait() == 0, launched.out
    claims = {n for row in read(tmp_path / "run/claims.jsonl") for n in row.get("names", ())}
    folders = {"fork", "spawn", "program", "folder", "shell", "renamed", "torch", "safetensors"}
    assert claims == folders | {f"{folder}/last.pt" for folder in folders}


@pytest.mark.processes
def test_another_machines_claim_survives_a_kill_of_everything(run, tmp_path):
    script = make_script(before="if rank: os.mkdir(here / 'v1'); (here / 'v1/last').touch()")
    options = ("--resume-args={checkpoint}", f"--resume-from={tmp_path}/v*/last", "--auto-resume")
    first = run(script, "--gather-machines=2", *options)
    first.until_events("worker_started", 1)
    second = join(run, first, tmp_path, 1)
    await_ranks(first, 0, 2)
    Project(tmp_path).write("v2/last", is_seen=False)
    expected = f"A restart would use {tmp_path}/v1/last"
    assert expected in format_status(read_status(first.run_dir))
    first.close()
    second.close()
    assert expected in format_status(read_status(first.run_dir))
    first.finish()
    assert run(script, *options).wait() == 0
    assert json.loads((tmp_path / "start-w2.json").read_text())["arguments"] == [
        f"{tmp_path}/v1/last"
    ]
    summary = build_summary(first.run_dir, 0)
    assert [attempt["reason"] for attempt in summary["attempts"]] == ["lost", "finish"]
    assert summary["lost_steps"] is None


@pytest.fixture
def restarted(tmp_path):
    """The directory of a run that failed 5 steps after a checkpoint, and then finished."""
    fake = FakeRun(tmp_path, 2)
    fake.train(10)
    fake.save(10)
    fake.train(5)
    fake.end(-9)
    fake.train(10)
    fake.end(0)
    with Journal(tmp_path / "events.jsonl") as journal:
        for event in fake.events:
            journal.append({"time": 0.0, **event})
    return tmp_path


def test_the_summary_has_the_lost_steps_and_no_unknown_count(restarted):
    summary = build_summary(restarted, 0)
    assert [(each["steps"], each["lost_steps"]) for each in summary["attempts"]] == [
        (15, 5),
        (10, 0),
    ]
    assert (summary["lost_steps"], summary["steps"], summary["samples_repeated"]) == (5, None, None)


@pytest.mark.slow
def test_the_report_claims_nothing_about_samples(restarted):
    zeros = dict.fromkeys(("samples_used", "samples_repeated", "samples_missed"), 0)  # as in 0.5.0
    (restarted / "summary.json").write_text(json.dumps(zeros))
    page = write_run_report(restarted).read_text()
    assert "with 1 restart" in page and "About 5 steps were lost" in page
    assert not any(text in page for text in ("exactly once", "repeated", "committed a step"))


def test_a_checkpoint_that_was_overwritten_after_the_stop_is_pointed_out(restarted):
    assert "written again" not in FakeRun(restarted, 2, resume=True).out
    (restarted / "step_10").touch()
    assert "step_10 was written again" in FakeRun(restarted, 2, resume=True).out


@pytest.mark.parametrize(
    "calls", [[["a", "b"]], [["a"], ["b"]], [["a", ""], ["b", ""], ["", "c"]]], ids=["0", "2", "3"]
)
def test_a_step_of_each_zero_stage_counts_once(monkeypatch, calls):
    monkeypatch.setitem(sys.modules, "deepspeed", SimpleNamespace())
    link = ScriptLink()
    optimizers = [SimpleNamespace(param_groups=[{"params": g} for g in call]) for call in calls]
    assert sum(map(link._begins_step, 4 * optimizers)) == 4
