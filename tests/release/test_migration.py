"""A released trainer's run loses nothing if its first resume is disturbed, or cannot continue."""

import json
import os
import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal.distributed.control.checkpoint_store import NoReadableCheckpoint
from shoal.errors import UsageError
from shoal.launcher.rundir import find_control, read_events
from shoal.migrate.trainers import Position
from shoal.trainers.converted.checkpoints import move_aside, open_converted
from tests.launcher.supervised import until
from tests.release import stored_runs
from tests.release.comparison import assert_matches
from tests.release.test_stored_runs import RESULTS, assert_resumes
from tests.support import forked
from tests.support.processes import WorkerProcesses

RELEASE = "0.8.0"
CHECKPOINT = Path("run/checkpoints/step-000000000018")


@pytest.fixture(autouse=True)
def unpack_run(name):
    with stored_runs.working_directory(RELEASE, name):
        stored_runs.unpack(RELEASE, name)
        yield


def read_checkpoint():
    return {path.name: path.read_bytes() for path in CHECKPOINT.iterdir()}


@pytest.mark.processes
@pytest.mark.timeout(400)
@pytest.mark.parametrize("name", ["transformers_frozen_base", "lightning_frozen_base"])
@pytest.mark.ci_cases("lightning_frozen_base")
def test_kills_before_and_after_the_first_new_checkpoint_change_nothing(name):
    """The first comes after one of the framework's saves, and has no survivor."""
    stored = read_checkpoint()
    for place in ("21-0", "21-1", "23-1"):
        Path(f"kill-{place}").touch()
    assert_resumes(RELEASE, name)
    assert not list(Path().glob("kill-*"))
    assert read_checkpoint() == stored


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(400)
@pytest.mark.parametrize("name", ["lightning_sampler"])
def test_a_machine_with_another_disk_gets_the_state(name):
    """This run's sampler needs both ranks, so it takes no step until the second machine has joined."""
    script = ["programs/trainers.py", "lightning", "--own-sampler"]
    with tempfile.TemporaryDirectory() as logs, WorkerProcesses(logs, os.environ) as processes:
        own = ["run", "--run-dir=run", "--no-report", "--resume", "--workers=1"]
        first = processes.start(forked.main, [*own, *script], name="first")
        until(Path("run/control.json").exists, "the first launcher", 100)
        address, token = find_control("run")
        with WorkerProcesses(logs, os.environ | {"SHOAL_TOKEN": token}) as others:
            join = ["run", "--run-dir=other", f"--join={address}", *script]
            second = others.start(forked.main, join, name="second")
            assert (first.wait(300), second.wait(60)) == (0, 0), first.log + second.log
    ranks = [json.loads(Path(f"rank-{rank}.json").read_text()) for rank in range(2)]
    assert_matches(ranks, RESULTS[RELEASE][name]["ranks"])
    assert any(row["kind"] == "resume" for row in read_events(Path("run")))


def open_alone():
    ranks = SimpleNamespace(rank=0, size=1, disks=[0], is_first_on_disk=True)
    ranks.gather, ranks.send_directory = lambda value: [value], lambda *_: None
    with ExitStack() as stack:
        return open_converted(stack, ranks, CHECKPOINT.parent, 0, is_past=False)


@pytest.mark.parametrize("name", ["lightning_frozen_base"])
class TestReading:
    def test_a_checkpoint_that_has_made_room_for_its_successor_is_found(self, name):
        move_aside(CHECKPOINT)
        assert open_alone().position == Position(epoch=1, batches=12)

    def test_a_damaged_checkpoint_does_not_start_the_run_anew(self, name):
        (CHECKPOINT / "state.json").write_text("{}")
        with pytest.raises(NoReadableCheckpoint):
            open_alone()

    def test_groups_are_refused(self, name):
        shutil.copytree(CHECKPOINT, CHECKPOINT.parent / "group-0" / CHECKPOINT.name)
        with pytest.raises(UsageError, match="started with --groups"):
            open_alone()

    def test_the_other_framework_is_refused(self, name):
        with pytest.raises(UsageError, match="not that of a transformers Trainer"):
            open_alone().read_framework("transformers", "state")
