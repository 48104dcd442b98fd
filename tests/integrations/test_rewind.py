"""After a run has gone back, Accelerate's files are those of an undisturbed run.

The lost steps score better than their repetition, as they may at another size. So they displace the best
checkpoint, which the restored state still names.
"""

import shutil
from contextlib import chdir, closing
from functools import partial
from pathlib import Path

import pytest
import torch
from accelerate.state import AcceleratorState
from accelerate.utils import ProjectConfiguration
from torch.utils.data import DataLoader

import shoal
from shoal.frameworks.save_journal import Moment, SaveJournal
from shoal.integrations.accelerate import Accelerator
from shoal.launcher.storage.bucket.mirror import is_input
from shoal.ports.accelerate.files import AcceleratorFiles
from tests.integrations.support import die
from tests.support.threads import ThreadScript, run_workers

pytestmark = pytest.mark.slow
DATA = [{"labels": torch.full((1,), float(n))} for n in range(4)]
OPTIONS = {"run_dir": "run", "resume": True}


@pytest.fixture(autouse=True)
def new_process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    AcceleratorState._reset_state(reset_partial_state=True)


class Crash(Exception):
    pass


class Attempt:
    """Five epochs of two steps. One that ``fails`` does so after the fourth."""

    def __init__(self, checkpoint_step=None, fails=False):
        self.checkpoint_step = checkpoint_step
        self.fails = fails

    def before_step(self, fleet):
        if self.fails and fleet.step_count == 8:
            raise Crash
        # The periodic checkpoint follows the step, and precedes the end of its epoch.
        is_due = fleet.step_count + 1 == self.checkpoint_step
        fleet._session.checkpoints._interval_seconds = 0 if is_due else 1e9

    def score(self, step):
        return float(-step if self.fails and step > 4 else step)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))

    def forward(self, labels):
        return {"loss": (self.weight - labels).square().mean(), "logits": labels}


def run_accelerate(attempt, is_automatic, epochs=5):
    project = ProjectConfiguration("out", automatic_checkpoint_naming=is_automatic, total_limit=3)
    accelerator = Accelerator(cpu=True, project_config=project, shoal=OPTIONS)
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(DATA, 2))
    with accelerator.fleet as fleet:
        for _epoch in accelerator.epochs(epochs):
            for batch in loader:
                attempt.before_step(fleet)
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
            if is_automatic or attempt.score(fleet.step_count) <= 2:
                accelerator.save_state("out/best")
                accelerator.save_model(model, "out/model")
                accelerator.save(model.state_dict(), "out/own.safetensors", safe_serialization=True)
        accelerator.save_model(model, f"out/final-{epochs}")


def read(path):
    return path.read_bytes() if path.suffix == ".safetensors" else None


RUNS = {
    "accelerate-numbered": partial(run_accelerate, is_automatic=True),
    "accelerate-best": partial(run_accelerate, is_automatic=False),
}


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.ci_cases("accelerate-best")
def test_files_are_those_of_an_undisturbed_run(name, tmp_path_factory):
    def run(*attempts):
        with chdir(tmp_path_factory.mktemp("rewind")):
            for attempt in attempts:
                with pytest.raises(Crash):
                    RUNS[name](attempt)
                steps = [int(path.name[5:]) for path in Path("run/checkpoints").glob("step-*")]
                assert max(steps, default=None) == attempt.checkpoint_step
            RUNS[name](Attempt())
            assert Path("run/other_versions").exists() == bool(attempts)
            assert not list(Path().rglob("_shoal-kept-*"))
            return {str(path): read(path) for path in Path("out").rglob("*")}

    expected = run()
    assert any(expected.values())
    assert run(Attempt(None, fails=True)) == expected
    assert run(Attempt(2, fails=True), Attempt(4, fails=True)) == expected


def test_a_longer_run_leaves_what_was_saved_after_the_loop():
    for epochs in (1, 2):
        run_accelerate(Attempt(), is_automatic=False, epochs=epochs)
    assert len(list(Path("out").glob("final-*/model.safetensors"))) == 2


def test_numbered_checkpoints_go_back_without_the_journal():
    with pytest.raises(Crash):
        run_accelerate(Attempt(4, fails=True), is_automatic=True)
    shutil.rmtree("run/.saves")
    run_accelerate(Attempt(), is_automatic=True)
    assert sorted(path.name[-1] for path in Path("out/checkpoints").iterdir()) == list("234")
    (withdrawn,) = Path("run").rglob("checkpoint_3/model.safetensors")
    assert not is_input(str(withdrawn.relative_to("run")))


@pytest.mark.parametrize("kill_step", [0, 2])
def test_a_successor_undoes_its_old_saves_only_if_no_step_has_committed(kill_step):
    def train(world):
        model = Model()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with shoal.init(model, optimizer, world=world, run_dir="run") as fleet:
            files = AcceleratorFiles(fleet, fleet._session, may_continue=True)
            is_first = fleet.is_primary
            if not is_first:  # The first primary dies early, or does not see this journal.
                files.begin()
            for batch in fleet.steps(DATA, local_batch=1, max_steps=4):
                if is_first and fleet.step_count == kill_step:
                    die(world, fleet)
                fleet.backward(model(**batch)["loss"])
                fleet.step()
                if fleet.step_count == 3:
                    with files.recording(Path("next"), Path()):
                        Path("next").touch()
            files.end()

    journal = SaveJournal(Path("run/.saves/checkpoints").resolve())
    with closing(journal), journal.recording(Moment(1, 0), Path("best"), Path()):
        Path("best").touch()
    run_workers(2, train, ThreadScript())
    assert Path("next").exists()
    assert Path("best").exists() == bool(kill_step)
