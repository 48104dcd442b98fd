"""Paste what the warnings about state suggest into the script, and then disturb its run."""

import re

import pytest

from shoal.errors import UsageError
from tests.printed import list_printed
from tests.support.threads import ThreadScript, run_workers

SCRIPT = """
import torch, shoal

class Saver:
    def __init__(self):
        self.best = 0.0
        self.files = []

seen = 0

def train(world, is_first, **options):
    global seen
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    fleet = shoal.init(model, optimizer, world=world, batch_policy="constant:6", **options)
    saver = Saver() if is_first else None
    best = 0.0
    for i in range(5):
        pass
    # PASTE
    with fleet:
        for epoch in fleet.epochs(3):
            total, count = 0.0, 0
            for i, x in enumerate(fleet.batches(torch.ones(18, 1), local_batch=1)):
                fleet.backward(model(x).mean())
                seen += 6 * fleet.step()
                total += 0.5
                count += 1
            score = (0.9, 0.5, 0.7)[epoch]
            if fleet.rank == 0:
                best = max(best, score)
            if saver is not None:
                saver.best = max(saver.best, score)
                saver.files.append(f"{epoch}.pt")
    return seen, best, saver and vars(saver)
"""
RANK_0 = 54, 0.9, {"best": 0.9, "files": ["0.pt", "1.pt", "2.pt"]}
RANK_1 = 54, 0.0, None


def run(directory, lines, workers=2, events=None, **options):
    path = directory / "train.py"
    path.write_text(SCRIPT.replace("# PASTE", "\n    ".join(lines)))

    def load():
        scope = {"__name__": "train", "__file__": str(path)}
        exec(compile(path.read_text(), path, "exec"), scope)
        return scope["train"]

    def worker(world):
        return load()(world, world.number == 0, **options)

    return run_workers(workers, worker, events or ThreadScript())


def list_warnings(caplog):
    return [text for text in list_printed(caplog) if " -> " not in text]


@pytest.fixture
def printed(tmp_path, caplog):
    assert run(tmp_path, []) == [RANK_0, RANK_1]
    messages = list_warnings(caplog)
    names = sorted(re.findall("Training changes (.*?), which", str(messages)))
    assert names == ["best", "saver.best", "saver.files", "seen"]
    assert max(map(len, messages)) <= 3 * 120
    return re.findall("`(.*?)`", " ".join(messages))


@pytest.fixture
def lines(printed):
    return [line for line in printed if "ignore_state" not in line]


def test_each_rank_resumes_with_its_own_values(lines, tmp_path, caplog):
    run(tmp_path, lines, events=ThreadScript(leaves={0: 4, 1: 4}), run_dir=tmp_path / "run")
    assert run(tmp_path, lines, run_dir=tmp_path / "run", resume=True) == [RANK_0, RANK_1]
    assert not list_warnings(caplog)


def test_rank_zeros_best_score_survives_its_kill(lines, tmp_path, caplog):
    assert run(tmp_path, lines, events=ThreadScript(kills={0: 4}))[1] == (54, 0.9, None)
    assert not list_warnings(caplog)


def test_a_resume_works_after_a_worker_without_the_saver_has_held_rank_zero(lines, tmp_path):
    options = {"run_dir": tmp_path / "run"}
    run(tmp_path, lines, events=ThreadScript(kills={0: 4}, leaves={1: 6}), **options)
    seen, best, saver = run(tmp_path, lines, resume=True, **options)[0]
    assert (seen, best, saver["files"][-1]) == (54, 0.9, "2.pt")


def test_a_misspelled_option_is_refused(tmp_path):
    with pytest.raises(UsageError, match="got 'Auto'"):
        run(tmp_path, ['with fleet: fleet.register("x", [], per_rank="Auto")'], workers=1)


def test_a_new_rank_gets_the_shared_counter(lines, tmp_path, caplog):
    first, second, joiner = run(tmp_path, lines, 3, ThreadScript(joins={2: 4}))
    assert (first, second, joiner[0]) == (RANK_0, RANK_1, 54)
    assert not list_warnings(caplog)


def test_the_declarations_silence_every_warning(printed, tmp_path, caplog):
    run(tmp_path, [line for line in printed if "ignore_state" in line])
    assert not list_warnings(caplog)
