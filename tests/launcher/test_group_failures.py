"""What a diverged worker means in a run with groups: its group begins again as long as another one trains."""

import pytest

from shoal.launcher.config import LaunchConfig
from shoal.launcher.exit_handler import ExitHandler, RunShutdown
from shoal.launcher.registry import WorkerRegistry
from shoal.launcher.restart_policy import RESUMABLE, USER_ERROR
from shoal.launcher.worker_main import DIVERGED

WORDS = "loss = not finite at step 20"


class Rows:
    """Takes the rows of events; every worker's log ends with the same words."""

    def __init__(self, directory):
        self.rows, self.left_out = [], []
        self._log = directory / "log"
        self._log.write_text(WORDS)

    def log(self, name):
        return self._log

    def ended(self, name, *, last_is_shown):
        self.left_out += [name] * last_is_shown

    def record(self, kind, **fields):
        self.rows.append((kind, fields.get("worker", fields.get("text"))))


class Scene:
    """Four workers that have trained, and what decides over their ends."""

    def __init__(self, directory, groups=2, hosts=("", "", "", ""), **more):
        train_script = directory / "train.py"
        train_script.write_text("")
        settings = LaunchConfig(
            train_script=train_script, run_dir=directory / "run", start=4, groups=groups, **more
        )
        self.registry = WorkerRegistry(
            start=hosts.count(""), groups=groups, minimum=settings.minimum
        )
        for host in hosts:
            self.train(self.registry.add(host).name)
        self.out, self.end = Rows(directory), RunShutdown()
        self.aftermath = ExitHandler(settings, self.registry, self.out, self.end)

    def train(self, name, commits=20):
        self.registry.record_progress(name, {"commits": commits}, 0.0)

    def diverge(self, *names, now=0.0):
        for name in names:
            self.aftermath.on_local_exit(self.registry.record_exit(name, DIVERGED), DIVERGED, now)


def test_a_group_that_diverged_is_replaced_while_another_one_trains(tmp_path):
    scene = Scene(tmp_path)
    scene.diverge("w1", "w3")
    assert scene.end.exit_code is None
    assert not scene.registry.stopping
    assert [kind for kind, _ in scene.out.rows] == ["worker_exited", "respawn"] * 2
    assert [scene.registry.add().group, scene.registry.add().group] == [1, 1]


def test_the_last_group_that_diverges_ends_the_run_and_so_does_one_without_others(tmp_path):
    scene = Scene(tmp_path)
    scene.diverge("w1", "w0", "w3")
    assert scene.end.exit_code is None
    scene.diverge("w2")
    assert (scene.end.exit_code, scene.end.message) == (1, WORDS)
    assert scene.out.left_out == ["w2"], "the others' last words are not repeated at the end"
    alone = Scene(tmp_path, groups=None)
    alone.diverge("w1")
    assert (alone.end.exit_code, alone.end.message) == (1, WORDS)


def test_a_run_that_fails_has_one_line_whatever_else_its_workers_end_with(tmp_path):
    """One that had still to join is asked to leave, and says so in its log alone."""
    scene = Scene(tmp_path, groups=None)
    for name, code in (("w1", USER_ERROR), ("w2", USER_ERROR), ("w0", RESUMABLE)):
        scene.aftermath.on_local_exit(scene.registry.record_exit(name, code), code, 0.0)
    assert (scene.end.exit_code, scene.end.message) == (2, WORDS)
    assert scene.out.left_out == ["w1", "w2", "w0"]


def test_a_group_that_diverges_counts_once_however_many_workers_it_has(tmp_path):
    scene = Scene(tmp_path, max_restarts=1)
    scene.diverge("w1", "w3")
    assert [kind for kind, _ in scene.out.rows] == ["worker_exited", "respawn"] * 2


def test_a_group_that_diverges_again_and_again_is_given_up(tmp_path):
    """However far the others have come meanwhile: unlike a lost machine, it may be the script's fault."""
    scene = Scene(tmp_path, minimum=2, max_restarts=2)
    scene.diverge("w1", "w3")
    for commits in (30, 40):
        scene.train("w0", commits)
        name = scene.registry.add().name
        scene.train(name)
        scene.diverge(name, now=float(commits))
    assert scene.end.exit_code is None
    assert scene.out.rows[-1] == (
        "note",
        "w5 is not replaced: too many failures (--max-restarts).",
    )
    few = Scene(tmp_path, minimum=4, max_restarts=0)
    few.diverge("w1")
    assert (few.end.exit_code, few.end.message) == (1, WORDS)


@pytest.mark.parametrize(("groups", "code"), [(2, None), (None, 1)])
def test_workers_of_another_machine_diverge(tmp_path, groups, code):
    scene = Scene(tmp_path, groups=groups, hosts=("far",) * 4)
    member = scene.registry.record_exit("x1", DIVERGED)
    assert scene.registry.another_group_trains(member) is (groups is not None)
    scene.aftermath.on_remote_exit(member, alone=True)
    assert scene.end.exit_code == code


@pytest.mark.parametrize("how", ["killed", "hung"])
def test_the_last_checkpoint_and_the_model_are_not_lost_silently(tmp_path, how):
    """The fleet's first worker writes them when the others have ended; there memory may run out."""
    scene = Scene(tmp_path, groups=None)
    scene.aftermath.on_finish("w0")
    scene.registry.finished = True
    for name, code in (("w1", 0), ("w2", -9), ("w3", 0)):
        scene.aftermath.on_local_exit(scene.registry.record_exit(name, code), code, 0.0)
    assert scene.end.exit_code is None, "w2 had nothing left to do for the others"
    if how == "hung":
        scene.aftermath.on_hang(scene.registry.get("w0"))
    scene.aftermath.on_local_exit(scene.registry.record_exit("w0", -9), -9, 0.0)
    assert scene.end.exit_code == 1
    assert scene.end.message.startswith(
        f"w0 {'was killed' if how == 'killed' else how} after the training"
    )
    assert not any(kind == "respawn" for kind, _ in scene.out.rows)
