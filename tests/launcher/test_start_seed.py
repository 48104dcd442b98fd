"""Every worker of a run starts from the same hashes and generator states, and the same overrides."""

import json
import os
import subprocess
import sys

import pytest
import torch

import shoal
from shoal._support.worker_env import OVERRIDES_VARIABLE
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.launcher.worker import worker_main
from tests.launcher.supervised import WORKER, stop

DRAWS = (
    WORKER
    + """
import json, random
import numpy
draws = [hash("a"), random.random(), numpy.random.rand()]
link.event({"kind": "draws", "draws": draws, "given": json.loads(os.environ["SHOAL_OVERRIDES"])})
train()
"""
)


@pytest.mark.processes
def test_replacements_other_machines_and_resumes_start_equal(run, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    first = run(DRAWS, "--workers", "2", "--lr-factor", "2", "--max-steps", "9")
    first.until_at_work("w0", "w1")
    stop(first.pids()["w1"])
    first.until_at_work("w2")
    path = first.run_dir / "control.json"
    address = f"127.0.0.1:{json.loads(path.read_text())['port']}"
    other = {"run_dir": tmp_path / "other", "environment": {"PYTHONHASHSEED": "5"}}
    repeated = ("--max-steps", "9", "--lr-factor", "3")
    joined = run(DRAWS, "--join", address, "--token-file", str(path), *repeated, **other)
    first.until_events("draws", 4)
    assert "--lr-factor is ignored" in joined.out
    assert "--max-steps" not in joined.out
    first.process.terminate()
    assert first.wait() == 75
    first.finish()
    assert run(DRAWS, "--resume", "--max-steps", "12").wait() == 0
    rows = first.events("draws")
    assert [row["draws"] for row in rows] == [rows[0]["draws"]] * 5
    assert [row["given"] for row in rows] == [
        {"lr_factor": 2, "max_steps": steps} for steps in (9, 9, 9, 9, 12)
    ]

    fresh = run(DRAWS, run_dir=tmp_path / "fresh")
    assert fresh.wait() == 0
    assert not set(fresh.events("draws")[0]["draws"]) & set(rows[0]["draws"])
    seeded = [run(DRAWS, "--seed", "0", run_dir=tmp_path / name) for name in "ab"]
    assert [each.wait() for each in seeded] == [0, 0]
    assert seeded[0].events("draws")[0]["draws"] == seeded[1].events("draws")[0]["draws"]


@pytest.mark.slow
@pytest.mark.release_check
def test_torch_is_seeded_when_the_script_imports_it(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        "import importlib.util, os, sys\n"
        "assert importlib.util.find_spec('torch') and not {'torch', 'numpy'} & set(sys.modules)\n"
        "os.environ['OMP_NUM_THREADS'] = '1'\n"
        "import gc, torch, numpy\n"
        "assert gc.isenabled()\n"
        "print(torch.get_num_threads(), torch.rand(()).item(), numpy.random.rand())\n"
    )
    variables = {
        "OMP_NUM_THREADS": "2",
        worker_main.PARENT_VARIABLE: str(os.getpid()),
        "SHOAL_START_SEED": "7",
    }
    command = [sys.executable, worker_main.__file__, str(script)]
    outputs = [subprocess.check_output(command, env=os.environ | variables) for _ in range(2)]
    assert outputs[0] == outputs[1]
    assert outputs[0].split()[0] == b"1"


def train(monkeypatch, overrides, *, lr=0.1, local_batch=4, **options):
    """Return the weights and the samples seen after each step, of a loop that decays its own lr."""
    monkeypatch.setenv(OVERRIDES_VARIABLE, json.dumps(overrides))
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    data = torch.randn(16, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    seen = []
    with shoal.init(model, optimizer, **options) as fleet:
        for _ in fleet.epochs(2):
            for batch in fleet.batches(data, local_batch=local_batch):
                fleet.backward(model(batch).square().mean())
                if fleet.step():
                    seen.append(fleet.samples_seen)
            optimizer.param_groups[0]["lr"] *= 0.5
    return model.weight.detach(), seen


@pytest.mark.parametrize(
    ("overrides", "edit"),
    [
        ({"lr_factor": 2}, {"lr": 0.2}),
        ({"global_batch": 8}, {"local_batch": 8}),
        ({"seed": 3}, {"seed": 3}),
    ],
)
def test_an_override_equals_editing_the_script(monkeypatch, overrides, edit):
    overridden = train(monkeypatch, overrides)[0]
    torch.testing.assert_close(overridden, train(monkeypatch, {}, **edit)[0])
    assert not torch.allclose(overridden, train(monkeypatch, {})[0])


def test_length_overrides(monkeypatch):
    assert train(monkeypatch, {"max_steps": 11})[1] == list(range(4, 48, 4))
    assert train(monkeypatch, {"epoch_steps": 3})[1] == list(range(4, 28, 4))


def test_a_trial_leaves_the_scripts_run_directory_alone(monkeypatch, tmp_path):
    train(monkeypatch, {"is_trial": True}, run_dir=tmp_path / "real")
    assert not (tmp_path / "real").exists()


@pytest.mark.parametrize("bad", [{"global_batch": 0}, {"lr_factor": float("nan")}, {"seed": -1}])
def test_invalid_overrides_name_their_option(bad):
    with pytest.raises(UsageError, match="--" + next(iter(bad)).replace("_", "-")):
        RunOverrides(**bad)


UPDATES = """
import json, pathlib, random, numpy, torch, shoal
shoal.init_process_group()
random.seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
fleet = shoal.init(model, optimizer)
for step in fleet.updates(1):
    draws = [random.random(), numpy.random.rand(), torch.rand(()).item()]
    pathlib.Path(__file__).with_name(f"draws{fleet.rank}").write_text(json.dumps(draws))
    model(torch.ones(1)).sum().backward()
    optimizer.step()
"""


@pytest.mark.processes
@pytest.mark.release_check
def test_unseeded_generators_draw_each_ranks_own_batches_in_updates(run, tmp_path):
    launched = run(UPDATES, "--workers", "2:2")
    assert launched.wait() == 0, launched.err
    first, second = (json.loads((tmp_path / f"draws{rank}").read_text()) for rank in range(2))
    assert [a == b for a, b in zip(first, second, strict=True)] == [True, False, False]
