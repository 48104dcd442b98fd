"""``shoal check`` on a script with known faults, with forked workers."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from shoal.cli import main
from shoal.launcher.machine import Machine
from tests.launcher.supervised import until
from tests.warm_start import run_shoal

pytestmark = pytest.mark.processes

SCRIPT = Path(__file__).with_name("script.py")
STATE_SCRIPT = Path(__file__).with_name("state_script.py")
SHARDED_SCRIPT = Path(__file__).with_name("sharded_script.py")
RESIZED_SCRIPT = Path(__file__).with_name("resized_script.py")
HELD_SCRIPT = Path(__file__).with_name("held_script.py")
EXAMPLES = Path(__file__).parents[2] / "examples"
RESULTS = ("model.pt", "model.safetensors", "log.txt", "real_run/events.jsonl")


@pytest.fixture
def project(tmp_path):
    """A directory with the results of a real run, which must be the same after the test."""
    directory = tmp_path / "project"
    (directory / "real_run").mkdir(parents=True)
    for name in RESULTS:
        (directory / name).write_text(name)
    yield directory
    files = [path for path in directory.rglob("*") if path.is_file()]
    found = {str(path.relative_to(directory)): path.read_bytes() for path in files}
    assert found == {name: name.encode() for name in RESULTS}


def start(project, *arguments):
    command = [sys.executable, "-m", "tests.support.forked", "check", "--json", *arguments]
    return subprocess.Popen(command, cwd=project, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def check(project, *arguments):
    process = run_shoal("check", "--json", *arguments, cwd=project, timeout=900)
    assert "will run several times" in process.stderr.splitlines()[0], process.stderr
    report = json.loads(process.stdout)
    if report["logs"]:
        shutil.rmtree(report["logs"])
    return process.returncode, report


@pytest.mark.release_check
def test_a_correct_script_passes_with_its_warnings(project):
    code, report = check(
        project, SCRIPT, "long_epochs", "guard", "all_save", "upload", "timer", "own_seed"
    )
    assert (code, report["verdict"]) == (0, "same"), report
    assert (report["steps"], report["epochs"], report["global_batch"]) == (20, 3, 8)
    assert report["compared"] == ["samples", "learning rate", "loss", "state"]
    certain = [each for each in report["warnings"] if each["kind"] != "caveat"]
    schedule, seed, shared, guard, upload, timer, meter = certain
    assert (
        "planned for 3,000 steps, but on two workers it will take about 1,500" in schedule["text"]
    )
    assert f"Both workers wrote {project / 'model.pt'}. " in shared["text"]
    assert f"{SCRIPT}:" in guard["text"]
    assert "start a program" in upload["text"]
    assert "shoal.init got seed=5" in seed["text"]
    assert "timer.now" in timer["text"]
    assert "After a restart, weights had other values" in meter["text"]
    (batch,) = report["resize_warnings"]
    assert "has changed from 8 to 4 with the workers" in batch


@pytest.mark.parametrize(
    ("fault", "scenario", "step", "quantity", "words"),
    [
        ("split_per_process", "two workers", 1, "error", "a Subset has other indices"),
        pytest.param(
            "average_on_primary",
            "two workers",
            2,
            "state",
            "registered object",
            marks=pytest.mark.release_check,
        ),
        ("unregistered_counter", "stop and resume", 8, "loss", "differ by then: updates"),
        pytest.param(
            "unregistered_best",
            "stop and resume",
            9,
            "state",
            "variable best",
            marks=pytest.mark.release_check,
        ),
        ("epoch_sum", "stop and resume", 20, "state", "result.json, sum"),
        ("crash", "one worker", 1, "error", "KeyError: 'label'"),
    ],
)
@pytest.mark.ci_cases(
    "split_per_process-two workers-1-error-a Subset has other indices",
    "crash-one worker-1-error-KeyError: 'label'",
)
def test_the_first_difference_is_reported(project, fault, scenario, step, quantity, words):
    code, report = check(project, SCRIPT, fault)
    found = report["difference"]
    assert (code, report["scenario"], found["quantity"]) == (1, scenario, quantity), report
    assert found["step"] == step
    assert words in found["cause"] + found["detail"]


def test_state_that_nothing_carries_is_named_wherever_it_is(project):
    code, report = check(project, STATE_SCRIPT, "ema", "closure", "other_module", "best")
    assert (code, report["difference"]) == (1, report["differences"][0]), report
    names = [found["name"].removeprefix("variable ") for found in report["differences"]]
    average = ["average.module.bias", "average.module.weight", "average.pairs"]
    assert sorted(names) == [*average, "count.calls", "counters.updates", "scores['best']"]
    assert report["scenarios"][-3:] == ["kill and join", "leave", "resize"]


@pytest.mark.release_check
def test_registered_state_passes_in_a_loop_that_needs_its_own_batch(project):
    code, report = check(project, STATE_SCRIPT, "two_passes")
    assert (code, report["verdict"]) == (0, "same"), report
    assert report["compared_at_one_size"] == ["samples", "learning rate", "loss", "state"]
    assert "kill and replace rank 0" in report["scenarios"]
    warnings = " ".join(warning["text"] for warning in report["warnings"])
    assert "variable durations differs between identical runs" in warnings
    assert "printed" not in warnings


@pytest.mark.release_check
@pytest.mark.parametrize("fault", ["best", "shared_best"])
def test_a_best_score_of_rank_0_needs_a_part_per_rank(project, fault):
    code, report = check(project, STATE_SCRIPT, fault)
    found = report["difference"]
    assert (code, "scores" in found["name"]) == (1, True), report
    assert "per_rank=True" in found["cause"]


@pytest.mark.release_check
def test_a_script_is_not_blamed_for_micro_batches_that_only_the_check_gives_it(project):
    code, report = check(project, SCRIPT, "counts_passes")
    assert (code, report["verdict"]) == (0, "same"), report
    assert any("both micro-batches" in warning["text"] for warning in report["warnings"])


@pytest.mark.release_check
@pytest.mark.parametrize("faults", [[], ["forgets"]])
def test_an_object_that_only_rank_0_updates_is_compared(project, faults):
    pytest.importorskip("accelerate")
    code, report = check(project, SCRIPT.with_name("accelerate_script.py"), *faults)
    assert code == len(faults), report
    if faults:
        assert "framework state 0.KeepBest.best" in [each["name"] for each in report["differences"]]


@pytest.mark.release_check
def test_a_plain_loop_that_clears_its_gradients_before_backward_passes(project):
    code, report = check(project, SCRIPT, "plain_loop")
    assert (code, report["verdict"]) == (0, "same"), report


@pytest.mark.release_check
def test_a_joiner_that_fails_is_reported_although_the_run_recovers(project):
    code, report = check(project, SCRIPT, "joiner_lacks_file")
    assert (code, report["scenario"]) == (1, "kill and replace rank 0"), report
    assert "no such file" in report["difference"]["detail"]


@pytest.mark.release_check
@pytest.mark.parametrize(
    ("fault", "code", "compared"),
    [("own_generator", 3, ["learning rate"]), ("spectral_norm", 0, ["samples", "learning rate"])],
)
def test_what_cannot_be_compared_is_no_difference(project, fault, code, compared):
    found, report = check(project, SCRIPT, fault)
    assert (found, report["compared"], report["difference"]) == (code, compared, None)


@pytest.mark.parametrize(
    ("faults", "compared"),
    [(["group"], 4), pytest.param(["group", "guard"], 2, marks=pytest.mark.release_check)],
)
@pytest.mark.release_check
def test_a_ddp_script_that_scales_its_lr_by_the_world_size_passes(project, faults, compared):
    code, report = check(project, SCRIPT, *faults)
    assert (code, len(report["compared"])) == (0, compared), report
    warnings = {warning["kind"]: warning["text"] for warning in report["warnings"]}
    assert "guard" not in warnings
    assert f"the world size before training, at {SCRIPT}:19. " in warnings["stored_size"]


def find_line(text):
    lines = RESIZED_SCRIPT.read_text().splitlines()
    (number,) = [number for number, line in enumerate(lines, 1) if text in line]
    return f"{RESIZED_SCRIPT}:{number}"


def check_resized(project, options, *faults):
    return check(project, "--steps", "8", *options.split(), RESIZED_SCRIPT, *faults)


@pytest.mark.release_check
def test_a_batch_index_that_passes_a_stored_length_is_found(project):
    code, report = check_resized(project, "--scaling auto", "stored_length")
    found = report["difference"]
    assert (code, report["verdict"], found["scenario"]) == (1, "different", "resize"), report
    assert found["step"] > 100_000
    assert found["detail"].endswith(f"of 100000 ({find_line('assert index')})")
    assert "Call len() inside the loop" in found["cause"]
    assert found["cause"].endswith("--batch-policy split:4 (for a start on two workers).")
    (warning,) = report["resize_warnings"]
    assert find_line("length = len(batches)") in warning


@pytest.mark.parametrize(
    ("options", "faults"),
    [
        ("--scaling auto", "stretched upload"),
        pytest.param(
            "--global-batch 4", "stored_length one_cycle", marks=pytest.mark.release_check
        ),
        pytest.param("--global-batch 64", "one_cycle", marks=pytest.mark.release_check),
        pytest.param("--scaling auto --batch-policy capped:4", "", marks=pytest.mark.release_check),
    ],
)
@pytest.mark.release_check
def test_the_remedies_pass_without_a_warning(project, options, faults):
    code, report = check_resized(project, options, *faults.split())
    assert (code, report["verdict"], report["resizes"]) == (0, "same", [2, 1, 2]), report
    assert report["resize_warnings"] == report["not_checked"] == []
    assert {each["kind"] for each in report["warnings"]} == {"caveat"}
    assert f"If all_gather(float32) at {RESIZED_SCRIPT}:" in str(report["warnings"])


@pytest.mark.release_check
@pytest.mark.parametrize(
    ("fault", "words"),
    [
        ("one_cycle", [find_line("scheduler.step()"), "Tried to step", "scheduler_steps="]),
        ("samples_above_one", ["a resume on one worker", "DistributedSampler on one worker"]),
    ],
)
def test_what_breaks_at_another_size_is_found(project, fault, words):
    code, report = check_resized(project, "--scaling auto", fault)
    found = report["differences"][-1]
    assert (code, found["scenario"]) == (1, "resize"), report
    assert [word for word in words if word not in found["detail"] + found["cause"]] == []


@pytest.mark.release_check
def test_a_mean_and_a_gather_over_a_stored_size_are_both_found(project):
    code, report = check(project, "--global-batch", "4", RESIZED_SCRIPT, "stored_size")
    mean, gather = report["differences"]
    assert (code, mean["scenario"], gather["scenario"]) == (1, "kill and join", "resize")
    assert "running statistics only after a resize" in mean["cause"]
    assert f"a growth to two: {find_line('all_gather')}: the gather has room" in gather["detail"]


@pytest.mark.release_check
def test_a_script_that_wraps_only_above_one_worker_and_needs_every_epoch_passes(project):
    code, report = check_resized(project, "--scaling auto", "wraps_above_one", "history")
    assert (code, report["resizes"]) == (0, [2, 1, 2]), report
    (gap,) = report["not_checked"]
    assert find_line("history[epoch]") in gap


@pytest.mark.parametrize(
    ("option", "feature", "code", "words"),
    [
        ("--global-batch=8", "token_mean", 1, "calls all_reduce at"),
        ("--batch-policy=split:8", "token_mean best", 0, ""),
        *(
            pytest.param(*case, marks=pytest.mark.release_check)
            for case in [
                ("--global-batch=8", "best", 1, "writes best.pt at"),
                ("--batch-policy=split:8", "stored_size", 1, "has stored"),
                ("--batch-policy=split:8", "dropout", 0, "such as dropout's"),
                ("--batch-policy=split:8", "batch_norm", 0, "BatchNorm"),
            ]
        ),
    ],
)
@pytest.mark.release_check
def test_a_held_batch_is_compared_between_sizes(project, option, feature, code, words):
    found, report = check(project, "--steps", "12", option, HELD_SCRIPT, *feature.split())
    assert found == code, report
    explained = [each["cause"] for each in report["differences"]] + report["not_checked"]
    assert [words in text for text in explained] == [True] * bool(words), report
    assert ("--batch-policy split:8" in str(explained)) == ("global" in option)
    if not words:
        assert "state" in report["compared"]


@pytest.mark.release_check
def test_an_interrupted_check_restores_the_files(project):
    process = start(project, "--steps", "100000", SCRIPT, "long_epochs")
    until(lambda: (project / "log.txt").read_text() != "log.txt", "the script's write", 300)
    process.send_signal(signal.SIGINT)
    process.communicate()
    assert process.returncode == 130


@pytest.mark.release_check
def test_a_killed_check_restores_the_files(project):
    process = start(project, "--steps", "100000", SCRIPT, "long_epochs")
    until(lambda: (project / "log.txt").read_text() != "log.txt", "the script's write", 300)
    process.kill()
    process.communicate()  # Its standard error stays open until the files are restored.


@pytest.mark.release_check
def test_a_signal_at_the_end_of_a_scenario_interrupts_the_check(project, monkeypatch):
    close = Machine.close

    def close_after_a_signal(machine):
        signal.raise_signal(signal.SIGTERM)
        close(machine)

    monkeypatch.chdir(project)
    monkeypatch.setattr(Machine, "close", close_after_a_signal)
    assert main(["check", str(SCRIPT)]) == 130


def test_a_running_script_is_refused(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "runs" / "script-1").mkdir(parents=True)
    (tmp_path / "runs" / "script-1" / "control.json").write_text(json.dumps({"pid": os.getpid()}))
    assert main(["check", str(SCRIPT)]) == 2
    assert "runs/script-1 is running" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("source", "code", "words"),
    [("pass", 2, "without training through shoal"), ("raise SystemExit('no data')", 1, "no data")],
)
@pytest.mark.release_check
def test_a_script_that_does_not_train(tmp_path, capsys, source, code, words):
    (tmp_path / "train.py").write_text(source)
    assert main(["check", str(tmp_path / "train.py")]) == code
    assert words in "".join(capsys.readouterr())


@pytest.mark.release_check
@pytest.mark.parametrize(
    "command",
    [
        "demo_leader_worker.py",
        "fashion_mnist.py",
        "gpt_stream.py",
        "lightning_digits.py",
        "timm_classifier.py --max-samples 4000",
        "transformers_lora.py --model tiny",
    ],
)
def test_the_examples_pass(project, command):
    name, *arguments = command.split()
    code, report = check(project, EXAMPLES / name, *arguments)
    assert (code, report["verdict"]) == (0, "same"), report


@pytest.mark.release_check
@pytest.mark.timeout(400)
def test_a_correct_sharded_script_passes(project):
    code, report = check(project, "--replica-size", "2", SHARDED_SCRIPT, "register")
    assert (code, report["verdict"], report["global_batch"]) == (0, "same", 16), report
    assert report["compared_at_one_size"] == ["loss", "state"]
    assert report["resizes"] == [2, 1, 2]
    assert not [one for one in report["warnings"] if "joins are not checked" in one["text"]]


@pytest.mark.release_check
@pytest.mark.timeout(400)
def test_an_unregistered_sharded_average_is_found(project):
    code, report = check(project, "--replica-size", "2", "--steps", "8", SHARDED_SCRIPT)
    assert (code, report["scenario"]) == (1, "stop and resume"), report
    assert "average" in report["difference"]["name"]
    assert "per_rank" not in report["difference"]["cause"]


def test_a_sharded_script_is_told_what_a_check_and_a_study_need(project):
    code, report = check(project, SHARDED_SCRIPT)
    assert (code, report["verdict"]) == (1, "failed")
    assert "`shoal check --replica-size K`" in report["difference"]["detail"]
    assert "`shoal advise`" in report["difference"]["detail"]
