"""Advice from shortened runs: real scripts against plain PyTorch."""

import json
import math
import runpy
import shlex
from contextlib import closing
from pathlib import Path

import pytest
import torch

import shoal
from shoal._support.worker_env import OVERRIDES_VARIABLE
from shoal.cli import main
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.fleet import default_group
from shoal.report.run import load_run
from shoal.scaling.recorded import RecordedSchedule
from shoal.study.advise.script_runs import measure_script
from shoal.study.scripts.pilot import inspect_script
from shoal.study.scripts.process import TrialServer
from shoal.study.scripts.whole_runs import WholeRuns
from shoal.study.studied_script import ScriptCommand


def test_recorded_schedule_keeps_the_proportions_of_each_group():
    def rates(share):
        return [0.1 * min(share / 0.1, 0.5 + 0.5 * math.cos(math.pi * share)), 0.01 * (share > 0.5)]

    rows = {s: [{"lr": r, "momentum": 0.9} for r in rates((s + 0.5) / 5000)] for s in range(5000)}
    schedule = RecordedSchedule.from_dict(RecordedSchedule.fit(rows, 5000).to_dict())
    for step in range(40):
        expected = [{"lr": pytest.approx(r, abs=1e-4)} for r in rates((step + 0.5) / 40)]
        assert schedule.at(step, 40) == expected
    assert schedule.decays


def test_cooldown_lowers_only_the_rates_and_only_at_the_end():
    warm_up = ([0.0, 0.25], [0.0, 1.0])
    schedule = RecordedSchedule([warm_up], [{"lr": (2, 0), "momentum": (0.9, 0)}, {"lr": (1, 0)}])
    cooled = RecordedSchedule.from_dict(schedule.with_cooldown(0.25).to_dict())
    assert cooled.decays and not schedule.decays
    assert all(cooled.at(step, 8) == schedule.at(step, 8) for step in range(6))
    assert cooled.at(7, 8) == [{"lr": 0.5, "momentum": 0.9}, {"lr": 0.25}]


@pytest.mark.parametrize(
    "text",
    ["", "[]", "{}", '{"shapes": [], "groups": []}', '{"shapes": [], "groups": [{"lr": [1, 0]}]}'],
)
def test_invalid_schedule_file_is_refused(text, capsys):
    Path("s.json").write_text(text)
    assert main(["run", "--schedule=s.json", "--max-steps=9", "--global-batch=8", "train.py"]) == 2
    assert "s.json is not a schedule" in capsys.readouterr().err


DATA = """
import torch, shoal
from torch.optim import lr_scheduler
X = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
model = torch.nn.Linear(8, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
loss = lambda model, x: (model(x)[:, 0] - x.sum(1)).square().mean()
score = lambda model, x: {"loss": (loss(model, x) * len(x), len(x))}
"""
STEP = "fleet.backward(loss(model, x)); fleet.step()"
# Each trains 24 steps. All but the last halve the rate after 12.
LOOPS = {
    "schedule=": f"""
fleet = shoal.init(model, optimizer, schedule=shoal.schedules.step([384], 0.5))
for epoch in fleet.epochs(12):
    for x in fleet.batches(X, local_batch=32):
        {STEP}
    fleet.evaluate(X, score)
""",
    "by epoch, logged": f"""
scheduler = lr_scheduler.StepLR(optimizer, 6, 0.5)
fleet = shoal.init(model, optimizer, scaling=shoal.scaling.Linear(reference_batch=32))
for epoch in fleet.epochs(12):
    for x in fleet.batches(X, local_batch=32):
        {STEP}
    scheduler.step()
    fleet.log({{"val_loss": loss(model, X)}})
""",
    "by hand, rare evaluation": """
fleet = shoal.init(model, optimizer)
for x in fleet.steps(X, local_batch=32, max_steps=24):
    optimizer.param_groups[0]["lr"] = 0.01 if fleet.step_count < 12 else 0.005
    fleet.backward(loss(model, x))
    if fleet.step() and fleet.step_count % 12 == 0:
        fleet.evaluate(X, score)
""",
    "last epoch only": f"""
fleet = shoal.init(model, optimizer, schedule=shoal.schedules.step([384], 0.5))
for epoch in fleet.epochs(12):
    for x in fleet.batches(X, local_batch=32):
        {STEP}
    if epoch == 11:
        fleet.evaluate(X, score)
""",
    "own counter": f"""
fleet = shoal.init(model, optimizer, schedule=shoal.schedules.step([384], 0.5))
for count, x in enumerate(fleet.steps(X, local_batch=32, max_steps=24), 1):
    {STEP}
    if count % 6 == 0:
        fleet.log({{"val_loss": loss(model, X)}})
""",
    "one cycle, plain loop": """
scheduler = lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=24)
fleet = shoal.init(model, optimizer)
for epoch in fleet.epochs(12):
    for x in fleet.batches(X, local_batch=32):
        optimizer.zero_grad()
        loss(model, x).backward()
        optimizer.step()
        scheduler.step()
    fleet.evaluate(X, score)
""",
}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(DATA + LOOPS["schedule="])


@pytest.fixture(scope="module")
def server():
    with closing(TrialServer()) as server:
        yield server


def descend(kind, steps, factor):
    """Return the loss after full-batch steps, each with the settings at its middle in the script."""
    names = {}
    exec(DATA, names)
    model, optimizer, loss, x = (names[name] for name in ("model", "optimizer", "loss", "X"))
    settings = [(0.01, 0.5)] * 12 + [(0.005, 0.5)] * 12
    if "one cycle" in kind:
        cycle = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=24)
        for step in range(24):
            settings[step] = (cycle.get_last_lr()[0], optimizer.param_groups[0]["momentum"])
            optimizer.step()
            cycle.step()
    for step in range(steps):
        lr, momentum = settings[int((step + 0.5) * 24 / steps)]
        optimizer.param_groups[0].update(lr=factor * lr, momentum=momentum)
        optimizer.zero_grad()
        loss(model, x).backward()
        optimizer.step()
    return loss(model, x).item()


@pytest.mark.processes
@pytest.mark.parametrize("kind", LOOPS)
@pytest.mark.release_check
def test_shortened_and_advised_runs_have_the_whole_schedule(server, kind, monkeypatch):
    Path("train.py").write_text(DATA + LOOPS[kind] + "open('after.txt', 'w').close()")
    script, facts = inspect_script(server, ScriptCommand("train.py"), None)
    runs = WholeRuns(server, script, Path("runs.jsonl"), "val/loss")
    own = runs.train_own(32, facts["steps"])
    expected = pytest.approx(descend(kind, 8, 3.0), rel=2e-3)
    short = runs.train(own, 64, 8, 3.0)
    assert short.value == expected
    waiting_steps = {"last epoch only": 1, "own counter": 2}.get(kind, 0)
    assert short.samples == 8 * 64 + waiting_steps * 32
    if kind == "last epoch only":
        grown = runs.train(own, 64, 9, 3.0, batch_growth=(0.5,))
        assert grown.samples == 6 * 32 + 3 * 64 + 32 and grown.value is not None
    assert not Path("after.txt").exists()
    overrides = {"global_batch": 64, "max_steps": 8, "lr_factor": 3.0, "schedule": own.schedule}
    monkeypatch.setenv(OVERRIDES_VARIABLE, json.dumps(overrides))
    run = runpy.run_path("train.py")
    run["fleet"].close()
    assert run["loss"](run["model"], run["X"]).item() == expected


@pytest.mark.processes
@pytest.mark.release_check
def test_constant_rate_is_evaluated_several_times_and_older_journals_open(server):
    Path("train.py").write_text(DATA + LOOPS["by hand, rare evaluation"])
    script, _ = inspect_script(server, ScriptCommand("train.py"), None)
    journal = Path("runs.jsonl")
    runs = WholeRuns(server, script, journal, "val/loss", averages=True)
    own = runs.train_own(32, 24)
    row = json.loads(journal.read_text())
    short = runs.train(own, 64, 24, 1.0)
    assert short.value == pytest.approx(descend("", 24, 1.0), rel=2e-3)
    assert short.value < short.late_value < 1.2 * short.value
    brief = runs.train(own, 64, 8, 1.0)
    assert brief.value < brief.late_value
    assert runs.list_stored(own) == [short, brief] and not runs.list_stored(own, only_table=True)
    del row["validates_at"], row["late_value"]  # as in 0.4.0
    journal.write_text(json.dumps(row) + "\n")
    runs = WholeRuns(server, script, journal, "val/loss", averages=True)
    short = runs.train(runs.train_own(32, 24), 64, 8, 3.0)
    assert short.value == pytest.approx(descend("", 8, 3.0), rel=2e-3)
    assert short.samples == 8 * 64 + 4 * 32


ENDS_EPOCHS = """
class Noisy(torch.nn.Sequential):
    def forward(self, x):
        return self.gain * super().forward(x)

model, other, state = Noisy(torch.nn.Dropout(0.5), model), torch.nn.Dropout(0.2), {"weight": 1.0}
model.gain = 1.0
fleet = shoal.init(model, optimizer, seed=0)
fleet.register("other", other)
fleet.register("state", state)
for epoch in fleet.epochs(3):
    for x in fleet.batches(X, local_batch=8):
        fleet.backward(state["weight"] * loss(model, other(x)))
        fleet.step()
    model.eval()
    other.eval()
    model.gain *= 0.9
    state["weight"] /= 2
    torch.rand(3)
    final = fleet.evaluate(X, score)["loss"]
fleet.close()
"""


@pytest.mark.processes
@pytest.mark.release_check
def test_own_run_equals_a_script_that_changes_modes_and_state_after_an_epoch(server):
    Path("train.py").write_text("import torch; torch.manual_seed(0)" + DATA + ENDS_EPOCHS)
    script, _ = inspect_script(server, ScriptCommand("train.py"), None)
    own = WholeRuns(server, script, Path("runs.jsonl"), "val/loss").train_own(8, 24)
    assert own.value == pytest.approx(runpy.run_path("train.py")["final"])


@pytest.mark.processes
@pytest.mark.release_check
def test_own_run_may_stop_early_but_not_change_what_it_trains(server):
    def train_own(code):
        Path("train.py").write_text(DATA + LOOPS["schedule="] + f"    if epoch == 4: {code}")
        script, _ = inspect_script(server, ScriptCommand("train.py"), None)
        return WholeRuns(server, script, Path("runs.jsonl"), "val/loss").train_own(32, 24)

    assert train_own("fleet.stop()").steps == train_own("fleet.stop(); break").steps == 10
    with pytest.raises(UsageError, match="adds parameter groups"):
        train_own("optimizer.add_param_group({'params': []})")


TIMING = "--step-seconds=0.0005"  # A measured time would decide how far the advice measures.
REGRESSION = """
import sys, torch, shoal
x = torch.randn(4608, 32, generator=torch.Generator().manual_seed(0))
y = x.sum(1) + torch.randn(4608, generator=torch.Generator().manual_seed(1))
model = torch.nn.Linear(32, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.03)
loss = lambda model, batch: (model(batch[0])[:, 0] - batch[1]).square().mean()
fleet = shoal.init(model, optimizer, schedule=shoal.schedules.cosine(64))
for epoch in fleet.epochs(1, max_steps=128):
    for batch in fleet.batches((x[512:], y[512:]), local_batch=8):
        fleet.backward(loss(model, batch))
        fleet.step()
    if "evaluate" in sys.argv:
        fleet.evaluate((x[:512], y[:512]), lambda m, b: {"loss": (loss(m, b) * len(b[1]), len(b[1]))})
    open("last.txt", "w").write("trial")
"""


@pytest.mark.processes
def test_command_states_its_cost_keeps_its_limit_and_restores_files(capsys):
    Path("train.py").write_text(REGRESSION)
    Path("last.txt").write_text("mine")
    assert main(["advise", "train.py", "--max-trainings=2"]) == 2
    assert "at least 2.875" in capsys.readouterr().err
    assert (
        main(["advise", "train.py", "--max-trainings=3", TIMING, "--json", "--", "evaluate"]) == 0
    )
    output = capsys.readouterr()
    advice = json.loads(output.out)
    assert "trains 128 steps at global batch 8. The advice costs" in output.err.splitlines()[0]
    assert advice["metric"] == "val/loss" and advice["trainings"] <= 2
    assert [option["global_batch"] for option in advice["options"]] == [8, 16, 32, 64]
    assert Path("last.txt").read_text() == "mine"
    assert "at most 3 times its samples, that training included" in output.err
    journal = Path("advice/train/runs.jsonl")
    rows = [json.loads(line) for line in journal.read_text().splitlines()]
    samples = 8 + sum(row["samples"] for row in rows)  # One step inspects the script.
    assert samples / 1024 == advice["total_trainings"] <= advice["announced_trainings"] == 3
    assert "--batch-growth 0.3,0.6" in advice["growing"]["command"]
    assert f"--lr-factor {advice['growing']['command_lr_factor']} " in advice["growing"]["command"]
    assert f"--workers {advice['workers']} " in advice["command"]
    assert "--batch-growth" not in advice["command"] and "growing" not in output.err
    text = Path("advice/train/advice.txt").read_text()
    script, advised, command, *details = text.splitlines()
    assert script.startswith("Your script:") and command == advice["command"]
    assert max(map(len, [script, advised, *details])) <= 80 and "grow" not in text
    assert sum(line.startswith("workers") for line in details) == 1
    assert all(row["command_seconds"] == row["seconds"][0] for row in advice["options"])
    assert "ends high" not in text


@pytest.mark.processes
@pytest.mark.release_check
@pytest.mark.timeout(600)
def test_each_kind_of_command_trains_what_it_quotes_if_the_rate_follows_the_world_size(capsys):
    script = REGRESSION.replace("0.03", "0.03 * torch.distributed.get_world_size()")
    Path("train.py").write_text("import shoal; shoal.init_process_group()" + script)

    def advise(*options):
        words = ["--json", "--max-workers=4", "--step-seconds=1", "--price=3600", *options]
        assert main(["advise", "train.py", *words, "--", "evaluate"]) == 0
        return json.loads(capsys.readouterr().out)

    fastest, alone = advise("--budget=1e6", "--growing"), advise("--max-workers=1")
    growing = fastest["growing"]
    assert fastest["workers"] == 4 and not growing["is_extrapolated"]
    assert advise("--budget=1e6")["growing"] == growing
    assert alone["total_trainings"] == fastest["total_trainings"]
    for number, (command, row) in enumerate(
        [
            (fastest["command"], fastest["options"][-1]),
            (alone["command"], alone["options"][0]),
            (growing["command"], growing),
        ],
        start=1,
    ):
        assert main(shlex.split(command)[1:]) == 0
        assert "warning" not in "".join(capsys.readouterr()).lower()
        steps = load_run(Path(f"runs/train-{number}")).steps
        assert len(steps) == row["max_steps"] == pytest.approx(row["seconds"][0], rel=0.01)
        assert steps.global_batch.sum() / 8 == pytest.approx(row["cost"], rel=0.01)
        if row is not growing:
            assert steps.lr.max() == pytest.approx(0.03 * row["lr_factor"], rel=0.01)


@pytest.mark.processes
@pytest.mark.release_check
def test_a_scripts_growing_batch_is_kept_constant_and_its_mean_loss_is_the_goal():
    policy = "batch_policy='growing:16'"
    Path("train.py").write_text(
        REGRESSION.replace("schedule=shoal.schedules.cosine(64)", policy).replace("0.03", "0.003")
    )
    measured = measure_script(
        ScriptCommand("train.py", ("evaluate",)), Path("out"), log=print, max_trainings=3
    )
    own = measured.own
    assert measured.replaces_growth and (own.global_batch, own.samples) == (16, 16 * 128)
    assert measured.final_loss == own.late_value == measured.table.estimate.surface.own.loss


@pytest.mark.processes
@pytest.mark.release_check
def test_command_resumes_and_its_advice_reaches_the_loss(capsys):
    Path("train.py").write_text(REGRESSION)
    command = ["advise", "train.py", "--json", TIMING, "--", "evaluate"]
    assert main(["advise", "--time-limit=0.001s", *command[1:]]) == 75
    assert main(command) == 0
    journal, advice = Path("advice/train/runs.jsonl"), json.loads(capsys.readouterr().out)
    rows = journal.read_text().splitlines(keepends=True)
    journal.write_text("".join(rows[:4]))
    assert main(command) == 0
    assert json.loads(capsys.readouterr().out)["estimate"] == advice["estimate"]
    assert journal.read_text().splitlines(keepends=True)[:4] == rows[:4]
    assert len(journal.read_text().splitlines()) == len(rows)

    def train(name, *words):
        assert main(["run", f"--run-dir={name}", "--seed=1", "--no-report", *words]) == 0
        events = map(json.loads, Path(name, "events.jsonl").read_text().splitlines())
        return [event["scores"]["loss"] for event in events if event["kind"] == "evaluate"][-1]

    # The advice was fitted to seed 0.
    advised = train("advised", *shlex.split(advice["command"])[2:])
    assert advised <= 1.02 * train("own", "--workers=1", "train.py", "evaluate")


@pytest.mark.processes
@pytest.mark.release_check
def test_a_resume_with_the_measured_step_time_chooses_the_same_runs(capsys):
    Path("train.py").write_text(REGRESSION)
    command = ["advise", "train.py", "--json", "--", "evaluate"]
    assert main(command) == 0
    journal, advice = Path("advice/train/runs.jsonl"), json.loads(capsys.readouterr().out)
    rows = journal.read_text().splitlines(keepends=True)
    journal.write_text("".join(rows[:-2]))
    assert main(command) == 0
    assert json.loads(capsys.readouterr().out) == advice
    assert len(journal.read_text().splitlines()) == len(rows)


@pytest.mark.processes
@pytest.mark.release_check
def test_a_changed_config_starts_afresh_and_refuses_the_old_command(capsys):
    Path("train.py").write_text(REGRESSION.replace("0.03", "float(open('lr.txt').read())"))
    commands = []
    for rate in ("0.03", "0.01"):
        Path("lr.txt").write_text(rate)
        assert main(["advise", "train.py", "--json", TIMING, "--", "evaluate"]) == 0
        output = capsys.readouterr()
        commands.append(shlex.split(json.loads(output.out)["command"]))
    assert "start afresh" in output.err and "advice/train/schedule-2.json" in commands[1]
    assert main(["run", "--run-dir=old", "--workers=1", *commands[0][4:]]) == 2
    assert "with lr [0.03], but this one has [0.01]" in "".join(capsys.readouterr())


def train_plainly(model, optimizer):
    with shoal.init(model, optimizer, run_dir="run") as fleet:
        for x in fleet.steps(torch.ones(8, 1), local_batch=2, max_steps=9):
            fleet.backward(model(x).mean())
            fleet.step()


def train_with_accelerate(model, optimizer):
    from accelerate.state import AcceleratorState

    from shoal.integrations.accelerate import Accelerator

    AcceleratorState._reset_state(reset_partial_state=True)
    accelerator = Accelerator(shoal={"run_dir": "run"})
    loader = torch.utils.data.DataLoader(torch.ones(8, 1), 2)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for _ in accelerator.epochs(1):
        for x in loader:
            accelerator.backward(model(x).mean())
            optimizer.step()
            optimizer.zero_grad()
    accelerator.end_training()
    AcceleratorState._reset_state(reset_partial_state=True)


@pytest.mark.parametrize(
    ("train", "workers", "lr", "outcome"),
    [
        (train_plainly, 4, 0.5, "silence"),
        (train_plainly, 4, 2.0, "note"),
        (train_plainly, 4, 1.0, "note"),
        (train_plainly, 4, 0.1, "warning"),
        (train_plainly, 1, 2.0, "error"),
        pytest.param(train_with_accelerate, 4, 2.0, "note", marks=pytest.mark.slow),
    ],
)
@pytest.mark.ci_cases()
def test_a_rate_other_than_the_schedules_is_reported(
    train, workers, lr, outcome, monkeypatch, caplog
):
    schedule = RecordedSchedule.fit({0: [{"lr": 0.5}]}, 1).to_dict() | {"default_lrs": [0.5]}
    overrides = RunOverrides(global_batch=2, max_steps=2, schedule=schedule)
    monkeypatch.setattr(RunOverrides, "from_environment", lambda: overrides)
    monkeypatch.setattr(default_group.outside_peers(), "position", lambda: (0, workers))
    model = torch.nn.Linear(1, 1, bias=False)
    start, optimizer = model.weight.item(), torch.optim.SGD(model.parameters(), lr=lr)
    if outcome == "error":
        with pytest.raises(UsageError, match="Change the rate with --lr-factor"):
            train(model, optimizer)
        return
    train(model, optimizer)
    assert model.weight.item() == pytest.approx(start - 2 * 0.5, abs=1e-6)
    assert ("has no effect" in caplog.text) == (outcome == "warning")
    assert Path("run/events.jsonl").read_text().count("--schedule replaces") == (outcome == "note")


def test_a_script_sees_its_own_rate_under_a_schedule(monkeypatch, caplog):
    schedule = RecordedSchedule.fit({0: [{"lr": 0.5}]}, 1).to_dict()
    overrides = RunOverrides(global_batch=2, max_steps=2, schedule=schedule)
    monkeypatch.setattr(RunOverrides, "from_environment", lambda: overrides)
    model = torch.nn.Linear(1, 1, bias=False)
    start, optimizer = model.weight.item(), torch.optim.SGD(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.1)
    with shoal.init(model, optimizer) as fleet:
        for _ in range(2):
            for x in fleet.steps(torch.ones(8, 1), local_batch=2, max_steps=9):
                fleet.backward(model(x).mean())
                fleet.step()
                scheduler.step()
    assert model.weight.item() == pytest.approx(start - 2 * 0.5, abs=1e-6)
    assert optimizer.param_groups[0]["lr"] == pytest.approx(1e-4)
    assert "This loop trains no step" in caplog.text


@pytest.mark.processes
@pytest.mark.release_check
def test_earlier_run_replaces_the_own_training(capsys):
    Path("train.py").write_text(REGRESSION)
    assert main(["run", "--run-dir=run", "--seed=0", "--no-report", "train.py", "evaluate"]) == 0
    assert main(["advise", "train.py", "--run=run"]) == 2
    assert "other arguments" in capsys.readouterr().err
    results = []
    for options in (["--run=run", "--out=a"], ["--out=b"]):
        assert main(["advise", "train.py", "--json", TIMING, *options, "--", "evaluate"]) == 0
        results.append(json.loads(capsys.readouterr().out)["estimate"])
    assert results[0] == pytest.approx(results[1], rel=1e-3)
    assert Path("a/runs.jsonl").read_text().count("\n") + 1 == Path(
        "b/runs.jsonl"
    ).read_text().count("\n")


@pytest.mark.processes
@pytest.mark.release_check
def test_script_without_an_evaluation_is_compared_by_its_training_loss():
    Path("train.py").write_text(REGRESSION)
    measured = measure_script(ScriptCommand("train.py"), Path("out"), log=(lines := []).append)
    assert measured.metric is None and "reports no val/loss" in lines[1]
    with pytest.raises(UsageError, match="Cannot compare val/error"):
        measure_script(ScriptCommand("train.py"), Path("out"), log=print, metric="error")
