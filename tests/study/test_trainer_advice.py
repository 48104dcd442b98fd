"""Advice and studies for unedited trainers, whose commands must train as their trials do."""

import json
import shlex
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from shoal._support.journal import Journal
from shoal.cli import main
from shoal.errors import UsageError
from shoal.study.advise.trainer_command import plan_trainer_command
from shoal.study.directory import StudyDirectory
from shoal.study.run import begin
from shoal.study.scripts.engine import ScriptTrial
from shoal.study.scripts.pilot import _build_spec, inspect_script, list_goals
from shoal.study.scripts.process import TrialServer
from shoal.study.scripts.whole_runs import WholeRuns
from shoal.study.storage.user_results import import_results
from shoal.study.studied_script import ScriptCommand, StudiedScript
from shoal.study.summary import summarize_archive
from shoal.study.trainer_arguments import RateArguments

# The weight `clock` always has a gradient of -1, so under plain SGD it sums the rates that were applied.
COMMON = """
import json, os
from pathlib import Path
import torch

X = torch.randn(256, 4, generator=torch.Generator().manual_seed(0))
rows = [{"x": x, "labels": x.sum()} for x in X]
clocks = []

class Line(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(4))
        self.clock = torch.nn.Parameter(torch.zeros((), dtype=torch.float64))

    def forward(self, x, labels):
        loss = (x @ self.weight - labels).square().mean()
        return {"loss": loss + (self.clock.detach() - self.clock).float(), "logits": x @ self.weight}

    def note_update(self):
        if not clocks or self.clock.item() != clocks[-1]:
            clocks.append(self.clock.item())
        if os.environ.get("RANK", "0") == "0":
            Path("clocks.json").write_text(json.dumps(clocks))

def score(outputs, labels):
    return 1 - abs(outputs - labels).mean() / abs(labels).mean()
"""
TRANSFORMERS = f"""
from transformers import HfArgumentParser, Trainer, TrainerCallback, TrainingArguments
{COMMON}
class Clock(TrainerCallback):
    def on_step_end(self, args, state, control, model, **_):
        model.note_update()

(arguments,) = HfArgumentParser(TrainingArguments).parse_args_into_dataclasses()
trainer = Trainer(
    Line(),
    arguments,
    train_dataset=rows,
    eval_dataset=rows[:64],
    compute_metrics=lambda p: dict(fit=float(score(p.predictions, p.label_ids))),
    callbacks=[Clock()],
)
torch.distributed.barrier()
trainer.train()
trainer.save_state()
"""
ARGUMENTS = shlex.split(
    "--output_dir saved --use_cpu --report_to none --optim sgd --learning_rate 0.02 --max_grad_norm 0 "
    "--warmup_steps 0.1 --num_train_epochs 2 --per_device_train_batch_size 4 --eval_strategy epoch "
    "--per_device_eval_batch_size 32 --metric_for_best_model fit --logging_steps 1 --disable_tqdm true"
)
LIGHTNING = f"""
import lightning as L
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader
{COMMON}
class Module(Line, L.LightningModule):
    def training_step(self, batch):
        loss = self(**batch)["loss"]
        self.log("train_loss", loss)
        return loss

    def on_train_batch_end(self, *_):
        self.note_update()

    def validation_step(self, batch):
        self.log("fit", score(self(**batch)["logits"], batch["labels"]), batch_size=64, sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.02)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.2)]

L.seed_everything(1)
trainer = L.Trainer(
    accelerator="cpu",
    devices=2,
    strategy="ddp",
    max_epochs=2,
    logger=False,
    enable_progress_bar=False,
    default_root_dir="saved",
    callbacks=[ModelCheckpoint(monitor="train_loss"), ModelCheckpoint(monitor="fit", mode="max")],
)
trainer.fit(Module(), DataLoader(rows, batch_size=4, shuffle=True), DataLoader(rows[:64], batch_size=64))
"""
LIMITS = ("--max-workers", "2", "--max-trainings", "4", "--step-seconds", "1", "--json")
OWN = RateArguments(learning_rate=3e-4, lr_scheduler_type="linear", warmup_steps=10, max_steps=100)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tool").mkdir()
    Path("tool/__init__.py").touch()
    Path("tool/train.py").write_text(TRANSFORMERS)
    Path("lit.py").write_text(LIGHTNING)


def run_command(command):
    """Return the rates that it has applied."""
    Path("clocks.json").unlink(missing_ok=True)
    done = subprocess.run(
        [sys.executable, "-m", *shlex.split(command)], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "shoal warning" not in done.stdout + done.stderr
    return read_rates()


def read_rates():
    """Steps at a rate of 0 are left out."""
    clocks = [clock for clock in json.loads(Path("clocks.json").read_text()) if clock]
    return [after - before for before, after in zip([0, *clocks], clocks, strict=False)]


def read_log(name):
    history = json.loads(Path("saved/trainer_state.json").read_text())["log_history"]
    return [row[name] for row in history if name in row]


def advise(capsys, *words):
    assert main(["advise", *words]) == 0
    return json.loads(capsys.readouterr().out)


def repeat_as_trial(command, advice, metric):
    """Train the advised option as one of the advice's runs, and return its rates and its metric."""
    (option,) = (each for each in advice["options"] if each["workers"] == advice["workers"])
    with closing(TrialServer()) as server:
        script, facts = inspect_script(server, command, None)
        runs = WholeRuns(server, script, Path("advice", command.name, "runs.jsonl"), metric)
        own = runs.train_own(facts["global_batch"], facts["steps"])
        Path("clocks.json").unlink()
        fresh = WholeRuns(server, script, Path("repeated.jsonl"), metric)
        run = fresh.train(own, option["global_batch"], option["max_steps"], option["lr_factor"])
    return read_rates(), run.value


def describe(rates):
    counts = {"max_steps": 400, "local_batch": 32, "micro_batch": 16, "gradient_bytes": 16}
    return StudiedScript(
        directory=Path.cwd(),
        path="train.py",
        arguments=("--max_steps", "100"),
        files=(),
        samples=3200,
        adapt="transformers",
        rate_arguments=rates,
        **counts,
    )


def test_arguments_are_flags_only_for_a_script_that_parses_them():
    rates = OWN.scale(14, 12)
    edited = plan_trainer_command(describe(OWN), 4, 128, rates)
    assert edited.describe().endswith(
        "learning_rate=0.0036, warmup_steps=2, max_steps=14, per_device_train_batch_size=16, "
        "gradient_accumulation_steps=2. Then run `shoal run --workers 4 --adapt transformers train.py "
        "--max_steps 100`"
    )
    parsed = plan_trainer_command(describe(replace(OWN, are_flags=True)), 4, 48, rates)
    assert parsed.command.endswith(
        "train.py --learning_rate 0.0036 --warmup_steps 2 --max_steps 14 "
        "--per_device_train_batch_size 12 --gradient_accumulation_steps 1"
    )
    assert plan_trainer_command(describe(OWN), 3, 128, rates) is None


@pytest.mark.parametrize("words", [[], ["--probe"], ["--link", "10mbit"]])
def test_a_trainers_run_is_referred_to_its_script(words, capsys):
    with Journal(Path("run/events.jsonl")) as events:
        events.append({"kind": "mode", "mode": "restart", "restarts_trainer": True, "time": 0})
    assert main(["advise", "run", *words]) == 2
    assert "Give `shoal advise` the run's script instead" in capsys.readouterr().err


@pytest.mark.processes
@pytest.mark.release_check
def test_a_run_with_the_advised_arguments_logs_the_rates_of_the_trial(capsys):
    program = ("--adapt", "transformers", "-m", "tool.train")
    advice = advise(capsys, *LIMITS, *program, "--", *ARGUMENTS)
    assert (advice["metric"], advice["larger_is_better"]) == ("val/fit", True)
    assert not Path("saved").exists()
    arguments = advice["trainer_arguments"]
    assert arguments["max_steps"] < 128 and "--schedule" not in advice["command"]

    command = ScriptCommand("tool.train", tuple(ARGUMENTS), True, "transformers")
    trial_rates, trial_fit = repeat_as_trial(command, advice, "val/fit")
    assert run_command(advice["command"]) == pytest.approx(trial_rates)
    assert read_log("learning_rate") == pytest.approx([0, *trial_rates])
    assert max(trial_rates) == pytest.approx(arguments["learning_rate"])
    assert read_log("eval_fit")[-1] == pytest.approx(trial_fit, abs=1e-5)
    assert 0 < advice["final_loss"] < trial_fit


@pytest.mark.processes
@pytest.mark.release_check
def test_a_constant_rate_gets_its_cooldown_through_the_trainers_arguments():
    own = replace(OWN, learning_rate=0.02, lr_scheduler_type="constant", warmup_steps=0)
    script = replace(
        describe(replace(own, are_flags=True)),
        path="tool/train.py",
        arguments=(*ARGUMENTS, "--lr_scheduler_type", "constant"),
    )
    trainer = plan_trainer_command(script, 2, 8, own.scale(8, 2, cooldown_share=0.5))
    assert run_command(trainer.command) == pytest.approx([0.04] * 5 + [0.03, 0.02, 0.01])


@pytest.mark.processes
@pytest.mark.release_check
def test_lightning_is_judged_by_its_monitor_and_its_command_has_the_rates_of_the_trial(capsys):
    advice = advise(capsys, *LIMITS, "--adapt", "lightning", "lit.py")
    assert (advice["metric"], advice["larger_is_better"]) == ("val/fit", True)
    assert advice["trainer_arguments"] is None and not Path("saved").exists()
    command = ScriptCommand("lit.py", adapt="lightning")
    trial_rates, _ = repeat_as_trial(command, advice, "val/fit")
    assert 8 < len(trial_rates) < 128
    assert run_command(advice["command"]) == pytest.approx(trial_rates)
    (last,) = json.loads(Path("runs/lit-1/summary.json").read_text())["evaluations"]
    assert last["step"] == len(trial_rates) and last["scores"]["fit"] > advice["final_loss"]


@pytest.mark.processes
@pytest.mark.ci_cases("transformers")
@pytest.mark.parametrize("framework", ["transformers", "lightning"])
def test_a_seed_decides_a_trial_however_often_it_is_evaluated(framework):
    # Stored studies have Lightning's `fit` as a training metric.
    command, goal = ScriptCommand("lit.py", adapt="lightning"), list_goals("fit>1")[1]
    if framework == "transformers":
        command = ScriptCommand("tool/train.py", tuple(ARGUMENTS), adapt="transformers")
        goal = list_goals("fit>1")[0]

    def train(seed, points):
        trial = ScriptTrial(server, script, goal, global_batch=128, lr_factor=4.0, seed=seed)
        with closing(trial):
            trial.train_to_goal(points)
        assert trial.values[-1][0] == 5
        return trial.values[-1][1]

    with closing(TrialServer()) as server:
        script, facts = inspect_script(server, command, 10)
        assert (facts["global_batch"], facts["steps"], facts["samples"]) == (4, 128, 256)
        assert framework == "lightning" or script.rate_arguments.are_flags
        assert train(1, [5]) == train(1, [1, 5]) != train(2, [5])


@pytest.mark.processes
@pytest.mark.release_check
def test_a_trainer_with_its_own_optimizer_replays_its_recorded_rates():
    given = "optimizers=(torch.optim.SGD(model.parameters(), lr=0.01), None), callbacks="
    source = TRANSFORMERS.replace("    Line(),", "    model := Line(),")
    Path("own.py").write_text(source.replace("callbacks=", given))
    arguments = (*ARGUMENTS, "--max_steps", "4", "--warmup_steps", "0")
    with closing(TrialServer()) as server:
        script, _ = inspect_script(
            server, ScriptCommand("own.py", arguments, False, "transformers"), None
        )
        assert script.rate_arguments is None
        runs = WholeRuns(server, script, Path("runs.jsonl"), "val/fit")
        runs.train(runs.train_own(4, 4), 8, 2, 10.0)
    assert read_rates() == pytest.approx([0.0875, 0.0375])


@pytest.mark.processes
@pytest.mark.release_check
def test_manual_optimization_is_refused_at_a_larger_batch():
    manual = "    automatic_optimization = False\n\n    def training_step"
    Path("lit.py").write_text(LIGHTNING.replace("    def training_step", manual))
    with closing(TrialServer()) as server, pytest.raises(UsageError, match="Use automatic"):
        inspect_script(server, ScriptCommand("lit.py", adapt="lightning"), None, 8)


@pytest.mark.processes
@pytest.mark.release_check
def test_a_study_advises_the_arguments_of_its_trials(capsys, monkeypatch):
    rows = "".join(f"{batch},{10 + 80 // batch},{batch / 2}\n" for batch in (1, 2, 4, 8, 16, 80))
    Path("table.csv").write_text(f"global_batch,steps,lr\n{rows}")
    import_results(Path("table.csv"), Path("measured"))
    measured = summarize_archive(Path("measured"), goals=())
    monkeypatch.setattr("shoal.study.summary.summarize_study", lambda *_, **__: measured)
    command = ScriptCommand("tool.train", tuple(ARGUMENTS), True, "transformers")
    goal = list_goals("fit>1")[0]
    with closing(TrialServer()) as server:
        script, facts = inspect_script(server, command, 64)
        script = replace(script, schedule=json.dumps(facts["planned_schedule"]), lengths=((8, 30),))
        with closing(ScriptTrial(server, script, goal, 8, lr_factor=4.0, seed=0)) as trial:
            last, later = (trial.advance(step).metrics["val/fit"].value for step in (30, 64))
    trial_rates = read_rates()
    assert later == last
    spec = _build_spec(script, goal, {4: (30, 2.0), 8: (20, 4.0)})
    begin(StudyDirectory(Path("study")), spec, confirm_seeds=0)

    timing = ("--local-batch", "4", "--step-seconds", "1", "--link", "100gbe")
    advice = advise(capsys, "study", "--no-report", "--json", *timing)
    assert advice["trainer_arguments"]["learning_rate"] == 0.08
    (note,) = (note for note in advice["notes"] if "trainer's own arguments" in note)
    assert run_command(note.split("`")[1]) == pytest.approx(trial_rates)
    assert read_log("eval_fit")[-1] == pytest.approx(last, abs=1e-5)
    # --advice has the same schedule, read at the middle of each step.
    assert sum(run_command(advice["command"])) == pytest.approx(sum(trial_rates), rel=0.01)
