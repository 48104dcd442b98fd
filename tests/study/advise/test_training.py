"""Training by advice, on virtual workers, threads and real processes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import shoal
from shoal._support.journal import read
from shoal.check.doctor.training import outlook
from shoal.cli import main
from shoal.distributed.virtual import VirtualEvent, VirtualWorld
from shoal.errors import UsageError
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.papers.advice.recipe import format_set_options
from shoal.papers.recipes.config import parse_command
from shoal.scaling import Measured
from tests.launcher.supervised import until
from tests.scaling.test_measured import ADVICE
from tests.study.advise.test_advise import TABLE, WORKLOAD, import_table, train_recipe
from tests.support.threads import run_workers

X = torch.randn(512, 16, generator=torch.Generator().manual_seed(0))
RECIPE = """
workload = "line.py:make"
local_batch = 4
max_steps = 100_000_000
optimizer = { name = "heavy_ball", lr = 0.02, momentum = 0.5 }
"""


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("study").mkdir()
    write_advice()
    Path("line.py").write_text(WORKLOAD)
    Path("r.toml").write_text(RECIPE + 'scaling = { name = "dynamic", reference_batch = 64 }')


def write_advice(**changes):
    Path("study/advice.json").write_text(json.dumps(ADVICE | changes))


def events(kind):
    path = Path("run/events.jsonl")
    return [row for row in read(path) if row["kind"] == kind] if path.exists() else []


def build():
    model = torch.nn.Linear(16, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    return model, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)


def train(world, steps, data=X, **options):
    model, optimizer = build()
    options = {"scaling": Measured("study"), "batch_policy": "advised", **options}
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        loading = {"local_batch": 4, "shuffle": False, "drop_last": True}
        for (x,) in fleet.steps((data,), max_steps=steps, **loading):
            fleet.backward(model(x).square().mean())
            fleet.step()
    return model.weight


def train_plain(plan):
    (model, optimizer), start = build(), 0
    for batch, lr in plan:
        optimizer.param_groups[0]["lr"] = lr
        optimizer.zero_grad()
        model(X[start : start + batch]).square().mean().backward()
        optimizer.step()
        start += batch
    return model.weight


def test_join_release_and_resume_match_plain_pytorch(caplog):
    train(VirtualWorld(1, [VirtualEvent(kind="join", workers=8, at_step=2)]), 6, run_dir="run")
    write_advice(workers=2, max_workers=2, effective_lrs=[1, 9])
    weight = train(VirtualWorld(6), 22, run_dir="run", resume=True)
    ramp = [(16, 0.01 * min(2, 1 + step / 16)) for step in range(20)]
    torch.testing.assert_close(weight, train_plain([(4, 0.01)] * 2 + ramp))
    decisions = events("advice")
    assert [e["workers"] for e in decisions] == [1, 9, 4, 6, 4]
    assert "more is too slow" in decisions[1]["reason"] and "keeps its own" in caplog.text
    assert [o.global_batch for o in outlook(events("describe")[-1]["config"])] == [12, 16, 16]


def test_workers_that_nobody_releases_do_not_change_the_result():
    write_advice(max_workers=2)
    for weight in run_workers(3, lambda world: train(world, 3)):
        torch.testing.assert_close(weight, train_plain([(8, 0.01 * 2**0.5)] * 3))


def test_drop_last_leaves_no_small_step_at_a_large_rate():
    train(VirtualWorld(5), 4, X[:38], run_dir="run")
    assert [row["to"] - row["from"] for row in read(Path("run/metrics/w0.jsonl"))] == [16] * 4


@pytest.mark.parametrize(
    ("changes", "options", "message"),
    [
        ({"parameters": 17}, {}, "another model: it has 17 parameters"),
        ({"optimizer": {"name": "adamw", "lr": 1}}, {}, "adamw, got heavy_ball"),
        ({"local_batch": 8}, {}, "--local-batch 4"),
        ({}, {"scaling": None}, "needs a study"),
        ({}, {"sync": shoal.sync.Leader(sync_every=2, pull=0.1)}, "all-reduce"),
    ],
)
def test_advice_for_something_else_is_refused(changes, options, message):
    write_advice(**changes)
    with pytest.raises(UsageError, match=message):
        train(None, 1, run_dir="run", **options)
    assert not Path("run/advice.json").exists()


@pytest.mark.slow
@pytest.mark.release_check
def test_predicted_length_follows_the_batch_across_a_resume(caplog):
    text = RECIPE + 'batch_policy = "advised"\nscaling = { name = "measured", study = "study" }\n'
    for workers, factor in [(1, 0.49), (4, 0.99), (4, 0.99)]:
        Path("r.toml").write_text(f"{text}stop_at_predicted = {factor}")
        train_recipe("r.toml", world=VirtualWorld(workers), run_dir="run", resume=True)
    assert [e["step"] for e in events("finish")] == [40 / 2, 20 + 16 / 2, 28]
    assert "advises lr=0.01" in caplog.text


def test_release_includes_remote_workers_and_respects_the_minimum():
    registry = WorkerRegistry(start=3, minimum=2)
    for host in ("", "", "", "other"):
        registry.add(host)
    assert [registry.size.release(most) for most in (9, 1, 1)] == [[], ["w2", "x3"], []]
    assert registry.size.target_local == 2


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("study line.py", "Measured('study')"),
        ("nowhere r.toml", "nowhere"),
        ("study r.toml --set local_batch=8", "--local-batch 8"),
    ],
)
def test_bad_advice_option_starts_nothing(arguments, message, capsys):
    import_table(Path("study"), TABLE)
    assert main(["run", "--advice", *arguments.split()]) == 2
    assert message in capsys.readouterr().err and not Path("runs").exists()


def test_advice_replaces_the_optimizer_and_names_what_it_does_not_apply(caplog):
    write_advice(optimizer={"name": "sgd", "lr": 0.1}, parameters=0)
    Path("r.toml").write_text(RECIPE.replace("heavy_ball", "sgd"))
    options = format_set_options(Path("study"), parse_command("r.toml"))
    recipe = parse_command("r.toml", [*options, "--set=optimizer.clip=1"])
    assert recipe.settings["optimizer"] == {"name": "sgd", "lr": 0.1, "clip": 1}
    assert "has no momentum" in caplog.text and "model or loss" in caplog.text


@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.release_check
def test_run_releases_a_joiner_and_again_after_a_resume():
    import_table(Path("study"), TABLE)
    write_advice(max_workers=1)
    Path("join.toml").write_text("[[event]]\nat_step = 1\njoin = 1")
    command = "-m shoal run --no-report --run-dir run --advice study {} r.toml"
    for options, name in [("--script join.toml", "w1"), ("--resume --workers 2", "w3")]:

        def has_left(name=name):
            exited = {e["worker"] for e in events("worker_exited") if e["reason"] == "left"}
            return name in exited and events("advice")[-1]["workers"] == 1

        with subprocess.Popen([sys.executable, *command.format(options).split()]) as process:
            try:
                until(lambda: process.poll() is not None or has_left(), "a release", 180)
            finally:
                process.terminate()
        assert process.returncode == 75
        write_advice(max_workers=2, local_batch=8)
    assert [e["names"] for e in events("release")] == [["w1"], ["w3"]]
    assert len(events("worker_started")) == 4
    assert {(e["global_batch"], e["lr_target"]) for e in events("advice")} == {(4, 0.01)}
