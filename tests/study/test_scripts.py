"""Studies, advice and probes of a script that knows nothing about them."""

import json
import re
import runpy
import shlex
from contextlib import closing
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest
import torch

from shoal._support.worker_env import OVERRIDES_VARIABLE
from shoal.cli import main
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.papers.advice.probe import open_branches
from shoal.papers.advice.recipe import follow_advice
from shoal.papers.advice.timing_run import time_script
from shoal.report.run import load_run
from shoal.scaling.measured import TrainingAdvice
from shoal.study.scripts.engine import ScriptEngine, ScriptTrial
from shoal.study.scripts.originals import ORIGINALS_VARIABLE
from shoal.study.scripts.pilot import GRID, Pilot, inspect_script, list_goals
from shoal.study.scripts.process import TrialServer
from shoal.study.studied_script import ScriptCommand
from shoal.study.trials.records import SearchKey, Trial

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]

SCRIPT = """
import sys, torch, shoal
from pathlib import Path

x = torch.randn(1280, 32, generator=torch.Generator().manual_seed(1))
y = x.sum(1) + 0.3 * torch.randn(1280, generator=torch.Generator().manual_seed(2))
model = torch.nn.Linear(32, 1)
torch.nn.init.zeros_(model.weight)
torch.nn.init.zeros_(model.bias)
groups = [{"params": [model.weight]}, {"params": [model.bias], "lr": 0.005}]
optimizer = torch.optim.SGD(groups, lr=0.01)
fleet = shoal.init(model, optimizer)

def loss(model, batch):
    return (model(batch[0])[:, 0] - batch[1]).square().mean()

def score(model, batch):
    total = (loss(model, batch) + offset) * len(batch[1])
    return {"loss": (total, len(batch[1])), "fit": (-total, len(batch[1]))}

for epoch in fleet.epochs(4):
    offset = 0
    for batch in fleet.batches((x[256:], y[256:]), local_batch=8):
        fleet.backward(loss(model, batch))
        fleet.step()
    offset = "prepared" in sys.argv
    fleet.evaluate((x[:256], y[:256]), score)
    offset = 0
    Path("last.txt").write_text("trial")
Path("final.txt").write_text("saved")
"""
X = torch.randn(1280, 32, generator=torch.Generator().manual_seed(1))
Y = X.sum(1) + 0.3 * torch.randn(1280, generator=torch.Generator().manual_seed(2))
(GOAL, _) = list_goals("loss<0.3")


@pytest.fixture(autouse=True)
def script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)
    Path("last.txt").write_text("mine")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    originals = tmp_path_factory.mktemp("originals")
    with closing(TrialServer({ORIGINALS_VARIABLE: str(originals)})) as server:
        yield server


def descend(weight, bias, rates):
    """Take full-batch steps in plain PyTorch."""
    weight, bias = weight.clone().requires_grad_(), bias.clone().requires_grad_()
    optimizer = torch.optim.SGD([{"params": [weight]}, {"params": [bias]}])
    for rate in rates:
        optimizer.param_groups[0]["lr"] = rate
        optimizer.param_groups[1]["lr"] = rate / 2
        optimizer.zero_grad()
        (X[256:] @ weight + bias - Y[256:]).square().mean().backward()
        optimizer.step()
    return (X @ weight + bias - Y).square().detach()


def test_trial_matches_plain_pytorch_also_after_a_restore(server):
    script, facts = inspect_script(server, ScriptCommand("train.py"), None)
    assert (facts["global_batch"], script.max_steps, script.samples) == (8, 4 * 512, 1024)
    key = SearchKey(curve="script", global_batch=1024, repeat=0)
    trial = Trial(search=key, id=0, unit=(0.0,), parameters={"lr": 3.0}, seed=1, address="")
    first, second = ScriptEngine(server, script, GOAL), ScriptEngine(server, script, GOAL)
    first.admit(trial)
    first.advance({0: 3})
    second.admit(trial, first.save(0))
    second.advance({0: 7})
    value = second.evaluate_portion(second, {0: 7})[0].metrics["val/loss"].value
    first.close()
    second.close()
    expected = descend(torch.zeros(32), torch.zeros(()), [0.03] * 7)[:256].mean()
    assert value == pytest.approx(expected.item(), rel=1e-4)
    assert not Path("final.txt").exists()


@pytest.mark.parametrize("arguments", [(), ("prepared",)])
@pytest.mark.release_check
def test_only_an_evaluation_that_can_be_repeated_is(server, arguments):
    script, _ = inspect_script(server, ScriptCommand("train.py", tuple(arguments)), None)
    trial = ScriptTrial(server, script, GOAL, global_batch=8, lr_factor=1.0, seed=0)
    with closing(trial):
        trial.advance(2)
        assert ("val/loss" in trial.advance(9).metrics) == (not arguments)


def open_trial(server, source, *, global_batch=256, lr_factor=1.0):
    Path("train.py").write_text(source)
    script, _ = inspect_script(server, ScriptCommand("train.py"), None)
    return closing(
        ScriptTrial(server, script, GOAL, global_batch=global_batch, lr_factor=lr_factor, seed=0)
    )


def at_epoch_end(code):
    return SCRIPT.replace('Path("last.txt").write_text("trial")', code)


@pytest.mark.parametrize(
    "source",
    [
        at_epoch_end("decay.step(); model.weight.data *= 0.9").replace(
            "def loss", "decay = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)\ndef loss"
        ),
        SCRIPT.replace(
            "offset = 0", "offset = 0; optimizer.param_groups[0]['lr'] = 0.01 * (1 + epoch)", 1
        ),
    ],
    ids=["scheduler", "warm-up by epoch"],
)
@pytest.mark.release_check
def test_trial_has_the_epochs_of_an_advised_run(server, monkeypatch, source):
    with open_trial(server, source, lr_factor=2.0) as trial:
        assert "val/loss" in trial.advance(2).metrics
        value = trial.advance(12).metrics["val/loss"].value
    overrides = {"global_batch": 256, "lr_factor": 2.0, "max_steps": 12}
    monkeypatch.setenv(OVERRIDES_VARIABLE, json.dumps(overrides))
    Path("train.py").write_text(source.replace("fleet.evaluate", "scores = fleet.evaluate"))
    run = runpy.run_path("train.py")
    run["fleet"].close()
    assert value == pytest.approx(run["scores"]["loss"], rel=1e-5)


@pytest.mark.release_check
def test_swapped_weights_end_the_repetitions_although_they_were_equal_at_first(server):
    swap = "kept = model.weight.data; model.weight.data = kept / (1 + (fleet.step_count > 1))"
    source = at_epoch_end("model.weight.data = kept").replace(
        "fleet.evaluate", f"{swap}; fleet.evaluate"
    )
    with open_trial(server, source) as trial:
        assert "val/loss" in trial.advance(5).metrics
        assert not trial.can_evaluate


@pytest.mark.release_check
def test_two_evaluations_with_one_name_are_reported(server):
    Path("train.py").write_text(at_epoch_end("fleet.evaluate((x[256:], y[256:]), score)"))
    script, facts = inspect_script(server, ScriptCommand("train.py"), 8)
    pilot = Pilot(server, script, Path("p.jsonl"), log=(lines := []).append, check=lambda: None)
    with pytest.raises(UsageError, match="did not get"):
        pilot.design([GOAL], facts["global_batch"])
    assert "More than one fleet.evaluate" in lines[-1]


@pytest.mark.release_check
def test_script_that_exits_at_an_infinite_loss_has_diverged(server):
    check = "loss(model, batch).isfinite() or sys.exit('Loss is inf'); fleet.backward"
    with open_trial(server, SCRIPT.replace("fleet.backward", check), lr_factor=1e6) as trial:
        assert trial.advance(20).diverged


@pytest.mark.release_check
def test_other_errors_name_the_trial_in_their_last_line(server):
    """A runner's parent shows only that line."""
    with (
        open_trial(server, at_epoch_end("[0][epoch]")) as trial,
        pytest.raises(UsageError, match=r"batch 256: IndexError.*--max-steps.*\Z"),
    ):
        trial.advance(20)


@pytest.mark.release_check
def test_script_may_load_its_cache_but_not_another_trial(server):
    def load(name):
        return f"os.path.exists({name!r}) and torch.load({name!r})\n"

    source = at_epoch_end("torch.save(model.state_dict(), 'last.pt')")
    setup = f"import os, torch\n{load('cache.pt')}torch.save(0, 'cache.pt')\n{load('last.pt')}"
    with open_trial(server, setup + source) as trial:
        trial.advance(2)
    with pytest.raises(UsageError, match=r"loads .*last.pt, which another trial"):
        inspect_script(server, ScriptCommand("train.py"), None)


@pytest.mark.release_check
def test_ddp_script_has_the_variables_of_a_launched_worker(server):
    setup = """
import os, shoal
assert os.environ["LOCAL_RANK"] == "0" and "RANK" not in os.environ
shoal.init_process_group()
assert (os.environ["RANK"], os.environ["WORLD_SIZE"]) == ("0", "1")
"""
    with open_trial(server, setup + SCRIPT) as trial:
        assert "val/loss" in trial.advance(2).metrics


@pytest.mark.release_check
def test_the_first_trial_has_the_leading_libraries_and_runs_the_scripts_own_modules():
    library = Path("site-packages/library.py").absolute()
    library.parent.mkdir()
    for file in (library, Path("wave.py")):  # The second hides a standard module.
        file.write_text("import os\nIS_SET = 'EARLY' in os.environ\nPID = os.getpid()")
    Path("train.py").write_text("""
import os, sys
os.environ["EARLY"] = "1"
import library, wave
sys.exit(str([library.IS_SET, library.PID == os.getpid(), wave.PID == os.getpid()]))
""")
    with (
        closing(TrialServer({"PYTHONPATH": str(library.parent)})) as server,
        pytest.raises(UsageError, match=r"\[True, False, True\]"),
    ):
        inspect_script(server, ScriptCommand("train.py"), None)


@pytest.mark.release_check
def test_evaluations_are_dense_only_near_the_goal(server):
    script, _ = inspect_script(server, ScriptCommand("train.py"), None)
    trial = ScriptTrial(server, script, GOAL, global_batch=8, lr_factor=1.0, seed=0)
    with closing(trial):
        assert trial.train_to_goal(GRID.points(script.max_steps))
    near = 0.3 + 0.15 * (trial.values[0][1] - 0.3)
    gaps = [(b / a, value < near) for (a, value), (b, _) in pairwise(trial.values)]
    assert max(gap for gap, is_near in gaps if is_near) < 1.2 * GRID.ratio
    assert max(gap for gap, _ in gaps[1:]) >= 2


@pytest.mark.parametrize(
    ("goal", "message"),
    [
        ("error<1", "did not report val/error.*reported val/fit, val/loss"),
        ("fit>0", "Its best was -"),
        ("loss<100", "harder goal"),
    ],
)
@pytest.mark.release_check
def test_unusable_goal_stops_after_one_trial(server, goal, message):
    script, facts = inspect_script(server, ScriptCommand("train.py"), None)
    script = replace(script, max_steps=40)
    pilot = Pilot(server, script, Path("p.jsonl"), log=(lines := []).append, check=lambda: None)
    with pytest.raises(UsageError, match=message):
        pilot.design(list_goals(goal), facts["global_batch"])
    assert len(lines) == 1


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("print('no shoal')", "ended before step 1.*no shoal"),
        ("raise ValueError('mine')", "ValueError: mine"),
        (
            SCRIPT.replace("optimizer)", "optimizer, sync=shoal.sync.LocalSGD(sync_every=2))"),
            "omits sync=",
        ),
        ("def", "Cannot read the script"),
    ],
    ids=["plain", "error", "local steps", "syntax"],
)
@pytest.mark.release_check
def test_script_that_cannot_be_studied(server, source, message):
    Path("train.py").write_text(source)
    with pytest.raises(UsageError, match=re.compile(message, re.S)):
        inspect_script(server, ScriptCommand("train.py"), None)


@pytest.mark.release_check
def test_step_time_leaves_out_the_scripts_own_evaluation(server):
    # The script moves the clock on by an hour after every third step.
    clock = (
        "import time; hours = []; time.perf_counter = lambda: 3600 * len(hours) + time.monotonic()"
    )
    step = "fleet.step(); hours += [1] * (fleet.step_count % 3 == 0)"
    Path("train.py").write_text(clock + SCRIPT.replace("fleet.step()", step))
    assert time_script(inspect_script(server, ScriptCommand("train.py"), None)[0], 8) < 600


def test_study_and_its_advice_have_the_whole_schedule_at_each_batch(server):
    """The script meets this goal only once its rate has decayed."""
    decay = "schedule=shoal.schedules.cosine(64), scaling=shoal.scaling.Linear(reference_batch=8)"
    source = SCRIPT.replace("optimizer)", f"optimizer, {decay})").replace("lr=0.01", "lr=0.15")
    Path("train.py").write_text(source.replace("epochs(4)", "epochs(1)"))
    script, facts = inspect_script(server, ScriptCommand("train.py"), None)
    (goal, _) = list_goals("loss<0.12")
    pilot = Pilot(server, script, Path("p.jsonl"), log=print, check=lambda: None)
    pilot.record_schedule(goal, 8, facts["steps"])
    spec = pilot.design([goal], 8)
    assert spec.script is not None
    (_, longest), *_, (batch, length) = spec.script.lengths
    assert length < longest / 2
    TrainingAdvice(
        optimizer={"lr": 2.0},
        parameters=0,
        local_batch=batch,
        workers=1,
        max_workers=1,
        reason="",
        global_batches=[batch],
        effective_lrs=[2.0],
        min_steps=0.0,
        min_samples=batch * length / 1.5,
    ).write(Path())
    advised = follow_advice(Path(), spec, ScriptCommand("train.py"), 1, RunOverrides())
    assert (advised.max_steps, advised.end_step) == (length, None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(OVERRIDES_VARIABLE, json.dumps(advised.to_dict()))
        patch.setenv("SHOAL_RUN_DIR", "run")
        runpy.run_path("train.py")["fleet"].close()
    rates = load_run(Path("run")).steps.lr
    assert len(rates) == length and 0.27 < rates.max() <= 0.3 and rates[-1] < 0.01


@pytest.mark.release_check
def test_study_advise_and_run(capsys):
    Path("train.py").write_text(SCRIPT.replace("local_batch=8", "local_batch=16, micro_batch=8"))
    study = ["study", "run", "train.py", "--goal", "fit>-0.3", "--processes", "1", "--confirm", "1"]
    assert main([*study, "--time-limit", "0.001s"]) == 75
    assert main(study) == 0
    assert Path("last.txt").read_text() == "mine" and not Path("final.txt").exists()
    assert main([*study, "--", "other"]) == 2
    assert main([*study, "--trials", "3"]) == 2
    assert "at least 4" in capsys.readouterr().err
    capsys.readouterr()
    assert main(["advise", "studies/train", "--json", "--no-report", "--budget", "1e3"]) == 0
    advice = json.loads(capsys.readouterr().out)
    assert advice["local_batch"] == 8
    command = shlex.split(advice["command"])[4:]
    assert main(["run", "--run-dir=run", "--no-report", *command]) == 0
    goal = json.loads(Path("run/summary.json").read_text())["goal"]
    assert f"Goal val/fit>-0.3 {goal['status']}" in capsys.readouterr().out
    assert goal["status"] in ("met", "missed") and Path("final.txt").exists()
    assert goal["predicted_steps"] == round(advice["options"][0]["steps"][0])
    assert json.loads(Path("run/summary.json").read_text())["samples_missed"] == 0
    assert goal["trained_steps"] == pytest.approx(1.5 * goal["predicted_steps"], abs=2)
    assert goal["trained_steps"] == advice["options"][0]["max_steps"]
    Path("train.py").write_text(SCRIPT.replace("0.005", "0.006"))
    assert main(["study", "run", "studies/train"]) == 2
    assert "changed after this study began" in capsys.readouterr().err
    assert main(["advise", "studies/train", "--step-seconds=1", "--local-batch=8"]) == 0
    assert "shoal warning: The script has changed" in capsys.readouterr().out


@pytest.mark.release_check
def test_probe_branches_the_script_and_leaves_the_run_untouched(capsys):
    def list_files():
        return {path: path.stat().st_mtime_ns for path in Path().rglob("*") if path.is_file()}

    assert main(["run", "--no-report", "--run-dir=run", "--max-steps=10", "train.py"]) == 0
    before = list_files()
    state = Checkpointer(Path("run/checkpoints"), every_seconds=1).load_newest()
    with open_branches(["train.py"], {}, state, 128, 8) as train:
        loss = train(1024, 4, 0.1)
    rates = [0.0] + [0.1 * (4 - step) / 3.5 for step in (1, 2, 3)]
    expected = descend(state["model"]["weight"][0], state["model"]["bias"], rates)[256:].mean()
    assert loss == pytest.approx(expected.item(), rel=1e-4)
    capsys.readouterr()
    assert main(["advise", "run", "--probe", "--probe-samples=256", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert result["step"] == 10 and result["reference"]["loss"] < result["initial_loss"]
    assert list_files() == before
