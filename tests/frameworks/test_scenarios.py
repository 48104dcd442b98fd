"""Each cell of the table must end with the weights, files and exit code of an undisturbed run."""

import contextlib
import functools
import os
import re
import signal
import subprocess
import sys

import pytest

from shoal.launcher.forking.client import ForkServer
from shoal.launcher.outputs.status import read_status
from tests.frameworks.files import assert_same_files
from tests.frameworks.job import Job
from tests.frameworks.table import FRAMEWORKS, ROWS, Event, Mode

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(900)]

# The scripts save after every fourth step.
AFTER_SAVE = 8
MID_EPOCH = 10
LAST_STEP = 23
LATER_SAVE = 20
RESUME = ("--resume", "--run-dir", "runs/train-1")
WARNING = re.compile(r"shoal (warning|error)|Each worker runs|(src/shoal/\S+|\btrain)\.py:\d+: ")


@pytest.fixture(scope="module")
def server():
    with contextlib.closing(ForkServer()) as server:
        yield server


@pytest.fixture(scope="module")
def run_undisturbed(tmp_path_factory, server):
    """The reference is torchrun, or the unsharded port if that has another order of samples."""

    @functools.cache
    def run(framework, mode):
        directory = tmp_path_factory.mktemp(f"{framework.script}-{mode.value}")
        job = Job(directory, framework, mode, server)
        try:
            if mode is Mode.UNEDITED:
                job.start_torchrun()
            else:
                job.start()
            job.wait()
        finally:
            job.kill()
        assert list_warnings(job) == []
        return directory

    def choose(framework, mode):
        is_comparable = mode is Mode.UNEDITED or framework.keeps_order
        return run(framework, Mode.UNEDITED if is_comparable else Mode.PORTED)

    return choose


def list_warnings(job):
    return [line for line in job.output.splitlines() if WARNING.search(line)]


@contextlib.contextmanager
def start_and_hold(job, step, *options, workers=2):
    """All workers wait before this step until the block ends."""
    hold = job.control / f"hold-{step}"
    hold.touch()
    job.start(*options, workers=workers)
    job.wait_until(lambda: len(job.list_pids(step)) == workers, f"step {step}")
    job.first_pids = job.first_pids or set(job.list_pids(step))
    yield
    hold.unlink()


def kill_rank_zero(job):
    has_survivor = job.mode is Mode.PORTED and not job.restarts_trainer
    with start_and_hold(job, MID_EPOCH):
        pids = job.list_pids(MID_EPOCH)
        os.kill(pids[0], signal.SIGKILL)
        if has_survivor:  # The survivor could finish before the replacement has started.
            (job.control / "slow").touch()
    if has_survivor:
        job.wait_until(lambda: "makes 2 workers" in job.output, "the replacement's join")
        (job.control / "slow").unlink()
    job.wait()
    if has_survivor:
        assert pids[1] in job.list_pids(LAST_STEP), "The survivor has restarted."
    if job.mode is Mode.UNEDITED:
        assert "with 1 restart" in (job.run_dir / "report.html").read_text()
    if job.framework.title == "TRL":
        assert list(job.control.glob("preloaded-*")), "The imports inside main() were repeated."


def kill_everything(job):
    if job.mode is Mode.UNEDITED:
        with start_and_hold(job, AFTER_SAVE):
            job.kill()
    else:
        start_and_stop(
            job
        )  # This leaves a checkpoint of shoal's that is older than the last saves.
        with start_and_hold(job, LATER_SAVE, *RESUME):
            job.kill()
    job.start(*RESUME)
    job.wait()


def start_and_stop(job):
    # Unedited Lightning may hang after SIGTERM until it is killed, as under torchrun.
    options = ["--drain-seconds", "20"] if job.mode is Mode.UNEDITED else []
    with start_and_hold(job, MID_EPOCH, *options):
        (job.control / "slow").touch()
        job.process.send(signal.SIGTERM)
    job.wait(exit_code=75)
    (job.control / "slow").unlink()


def stop_by_signal(job):
    start_and_stop(job)
    job.start(*RESUME)
    job.wait()


def resize(job, old, new):
    if job.framework.is_plain_loop and job.mode is Mode.SHARDED:
        job.further_arguments = ["--batch", "4"]  # for four workers
    with start_and_hold(job, MID_EPOCH, workers=old):
        (job.control / "slow").touch()
        job.wait_until(lambda: read_status(job.run_dir)["workers"][0]["step"], "a report")
        command = [sys.executable, "-m", "shoal", "resize", str(job.run_dir), str(new)]
        subprocess.run(command, check=True)
    job.wait_until(
        lambda: job.list_events("attempt_end") or f"makes {new} worker" in job.output, "the resize"
    )
    (job.control / "slow").unlink()
    job.wait()
    if job.framework.can_resize:
        assert len(job.list_pids(LAST_STEP)) == new
    else:
        assert f"The run returns to {old} workers" in job.output


def shrink(job):
    resize(job, *((4, 2) if job.mode is Mode.SHARDED else (2, 1)))


def grow(job):
    if job.restarts_trainer:  # The starting size decides the global batch.
        return resize(job, 2, 4)
    # A run that keeps its size needs the reference's, because its checkpoints have a file per rank.
    resize(job, *((1, 2) if job.mode is not Mode.SHARDED and job.framework.can_resize else (2, 4)))


DISTURBANCES = {
    Event.KILL: kill_rank_zero,
    Event.KILL_ALL: kill_everything,
    Event.SIGNAL: stop_by_signal,
    Event.SHRINK: shrink,
    Event.GROW: grow,
}
CELLS = [
    pytest.param(
        framework,
        mode,
        event,
        id=f"{framework.script}-{mode.value}-{event.name.lower()}",
    )
    for framework, mode in ROWS
    for event in Event
]


@pytest.mark.parametrize(("framework", "mode", "event"), CELLS)
def test_cell(tmp_path_factory, server, run_undisturbed, framework, mode, event):
    reference = run_undisturbed(framework, mode)
    directory = tmp_path_factory.mktemp(f"{framework.script}-{mode.value}-{event.name.lower()}")
    # One cell of each row starts a new interpreter, so that shoal's own fork server makes the imports.
    job = Job(directory, framework, mode, None if event is Event.KILL else server)
    try:
        DISTURBANCES[event](job)
    finally:
        job.kill()
        print(job.output)
    assert_same_files(job, reference, is_resized=event in (Event.SHRINK, Event.GROW))
    # Training again from the start would give the same files.
    if mode is Mode.UNEDITED:
        assert job.count_kept_steps() >= AFTER_SAVE
    elif (mode, event) != (Mode.SHARDED, Event.KILL):  # Its only replica has no checkpoint yet.
        assert job.count_kept_steps() >= MID_EPOCH
    assert list_warnings(job) == []


def test_a_variable_replaces_an_option_of_accelerate_launch(tmp_path):
    """One worker, because that launcher starts several CPU workers only through MPI."""
    (framework,) = (each for each in FRAMEWORKS if each.title == "Accelerate")
    theirs, ours = (Job(tmp_path / name, framework, Mode.UNEDITED) for name in ("theirs", "ours"))
    with (ours.directory / "train.py").open("a") as script:
        script.write("assert accelerator.mixed_precision == 'bf16'\n")
    options = (
        "--cpu --num_processes 1 --mixed_precision bf16 train.py --gradient_accumulation_steps 4"
    )
    try:
        theirs.start_module("accelerate.commands.launch", *options.split())
        theirs.wait()
        ours.environment["ACCELERATE_MIXED_PRECISION"] = "bf16"
        ours.start(workers=1)
        ours.wait()
    finally:
        theirs.kill()
        ours.kill()
    assert_same_files(ours, theirs.directory)
