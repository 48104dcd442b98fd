"""``shoal run --adapt lightning`` on an unedited script, against real DDP on two processes."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integrations.support import assert_close

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]
ADAPT = "--adapt lightning --workers"
DIVIDED = "padded steps sequential limited fraction overfit weighted own_sampler stream two_loaders stateful"
UNDIVIDED = "undivided shard buckets unsized"  # with use_distributed_sampler=False


class Runs:
    """The results of ``adapted.py``. Each run is a folder, the launcher's options and the cases."""

    def __init__(self, directory, *runs, **variables):
        self.directory = directory
        script = Path(__file__).with_name("adapted.py")
        command = [sys.executable, script, directory, json.dumps(runs)]
        environment = os.environ | {"OMP_NUM_THREADS": "1", **variables}
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        self.codes = {}
        for (folder, *_), code in zip(runs, json.loads(done.stdout), strict=True):
            self.codes.setdefault(folder, []).append(code)

    def read_output(self, folder):
        return (self.directory / folder / "output").read_text()

    def list_warnings(self, folder):
        return re.findall(r"(?im)^.*(?:warning|\.py:\d+: ).*$", self.read_output(folder))

    def read(self, folder, case):
        assert self.codes[folder][-1] == 0, self.read_output(folder)
        return json.loads((self.directory / folder / f"{case}.json").read_text())

    def assert_equals_ddp(self, folder, case, workers=2):
        own, ddp = self.read(folder, case), self.read("ddp", case)
        assert own.pop("files") == ddp.pop("files")
        if case in UNDIVIDED.split():  # Each worker that is present then counts the whole test set.
            for scores in (ddp["scores"], ddp["log"][-1]):
                names = ("metric", "sum", "gathered")
                scores.update({name: scores[name] / 2 * workers for name in names})
        assert_close(own, ddp)


def interrupt(case, step, workers):
    """Stop a run with SIGTERM, and resume it at another size."""
    arguments = f"stop={step} {case}"
    return [(case, f"{ADAPT} 2", arguments), (case, f"--resume --workers {workers}", arguments)]


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    cases = f"{DIVIDED} {UNDIVIDED} manual"
    return Runs(
        tmp_path_factory.mktemp("runs"),
        ("ddp", "ddp 2", f"{cases} even even_sequential manual_split"),
        ("calm", f"{ADAPT} 2:2", cases),
        ("kills", f"{ADAPT} 2:2", "kill=2:0,6:1 padded"),
        *interrupt("limited", 2, workers=1),
        *interrupt("padded", 3, workers=3),
        *interrupt("manual_split", 3, workers=3),
        ("ported", "--workers 2:2", "ported= even even_sequential"),
        ("diloco", f"{ADAPT} 2:2 --sync diloco:sync_every=2", "even"),
        ("fsdp", f"{ADAPT} 1", "hydra= fsdp"),
    )


@pytest.mark.parametrize("case", [*DIVIDED.split(), *UNDIVIDED.split()])
def test_weights_statistics_logs_and_files_equal_those_of_ddp(runs, case):
    runs.assert_equals_ddp("calm", case)


def test_manual_optimization_equals_ddp(runs):
    # DDP's other ranks validate with their own running statistics here, so the scores differ.
    assert_close(runs.read("calm", "manual")["state"], runs.read("ddp", "manual")["state"])


def test_manual_optimization_splits_the_batch_among_more_workers(runs):
    case = "manual_split"
    assert_close(runs.read(case, case)["state"], runs.read("ddp", case)["state"])
    assert runs.list_warnings(case) == []


def test_replacements_continue_the_first_directory(runs):
    assert runs.read_output("kills").count("was killed by SIGKILL") == 2
    runs.assert_equals_ddp("kills", "padded")


@pytest.mark.parametrize("case", ["limited", "padded"])
def test_a_resume_at_another_size_equals_ddp(runs, case):
    assert runs.codes[case] == [75, 0], runs.read_output(case)
    runs.assert_equals_ddp(case, case)


@pytest.mark.parametrize("folder", ["kills", "limited", "diloco"])
def test_no_warning_is_printed(runs, folder):
    assert runs.list_warnings(folder) == []


def test_only_the_loader_that_is_not_divided_causes_a_warning(runs):
    (warning,) = runs.list_warnings("calm")
    assert "All 2 ranks draw the same batches from the sampler SequentialSampler" in warning


@pytest.mark.parametrize("case", ["even", "even_sequential"])
def test_a_ported_script_has_the_order_of_ddp(runs, case):
    own, ddp = (runs.read(folder, case)["state"] for folder in ("ported", "ddp"))
    for name in ("layers.0.weight", "layers.1.weight", "average"):
        assert_close(own[name], ddp[name])


def test_a_sync_rule_from_the_command_line_writes_the_files_of_ddp(runs):
    own, ddp = runs.read("diloco", "even"), runs.read("ddp", "even")
    lines = (runs.directory / "diloco/run/events.jsonl").read_text().splitlines()
    rules = [event["rule"] for event in map(json.loads, lines) if event["kind"] == "rounds"]
    assert rules == ["diloco", "diloco"]
    assert own["state"] != ddp["state"]

    def remove_scores(names):
        return [re.sub(r"-val=\d+\.\d+", "", name) for name in names]

    assert remove_scores(own["files"]) == remove_scores(ddp["files"])


def test_fsdp_is_refused_with_a_command_although_the_script_catches_errors(runs):
    assert runs.codes["fsdp"] == [2]
    assert "does not support strategy='fsdp'" in runs.read_output("fsdp")
    assert "/out/fsdp/*/csv/lightning_logs/*/checkpoints/*.ckpt" in runs.read_output("fsdp")


@pytest.mark.release_check
def test_fewer_workers_with_the_standalone_package(tmp_path):
    cases = ["steps", "stream", "two_loaders", "shard", "buckets", "own_sampler"]
    runs = Runs(
        tmp_path,
        ("ddp", "ddp 2", " ".join([*cases, "padded"])),
        *(run for case in cases for run in interrupt(case, 3, workers=1)),
        ("survivor", f"{ADAPT} 1:2", "kill=3:0 padded"),
        LIGHTNING_PACKAGE="pytorch_lightning",
    )
    for case in cases:
        runs.assert_equals_ddp(case, case, workers=1)
    runs.assert_equals_ddp("survivor", "padded")


@pytest.mark.release_check
def test_synchronized_batch_norm_has_the_same_weights_at_another_size(tmp_path):
    """torch's own runs only on GPUs, so the reference is the undisturbed run."""
    case = "sync_batchnorm"
    runs = Runs(tmp_path, ("calm", f"{ADAPT} 2:2", case), *interrupt(case, 3, workers=1))
    assert_close(runs.read(case, case)["state"], runs.read("calm", case)["state"])
    assert runs.list_warnings(case) == []


@pytest.mark.release_check
def test_the_commands_that_refusals_suggest_survive_a_kill(tmp_path):
    cases = {"hook": "kill=6:1 hook", "manual": "kill=6:0 manual"}
    refused = Runs(tmp_path, *[(name, f"{ADAPT} 2", text) for name, text in cases.items()])
    assert refused.codes == {"hook": [2], "manual": [2]}
    suggested = []
    for name, arguments in cases.items():
        command = re.findall(r"\n  shoal run (.*)", refused.read_output(name))[-1]
        options = shlex.split(command)[: -1 - len(arguments.split())]
        suggested.append((name, shlex.join(options), arguments))
    runs = Runs(tmp_path, ("ddp", "ddp 2", "hook manual"), *suggested)
    for name in cases:
        assert (tmp_path / name / "killed6").exists()
        assert_close(runs.read(name, name)["state"], runs.read("ddp", name)["state"])
    assert "Restoring states from the checkpoint" in runs.read_output("hook")
