"""Studies and advice for a script that has ``-m`` or ``--adapt``."""

import hashlib
import shlex
import tomllib
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from shoal.cli import main
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.papers.advice.recipe import follow_advice
from shoal.scaling.measured import TrainingAdvice
from shoal.study.directory import StudyDirectory
from shoal.study.planning.recenter import as_toml
from shoal.study.run import begin
from shoal.study.scripts.engine import ScriptTrial
from shoal.study.scripts.pilot import _build_spec, inspect_script, list_goals
from shoal.study.scripts.process import TrialServer
from shoal.study.spec_file import open_study, spec_from
from shoal.study.studied_script import ScriptCommand, StudiedScript
from shoal.study.trainer_arguments import RateArguments

(GOAL, _) = list_goals("loss<0.1")
MODULE = """
import torch
from transformers import HfArgumentParser, Trainer, TrainingArguments
from . import ROWS

class Line(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(4))

    def forward(self, x, labels):
        return {"loss": (x @ self.weight - labels).square().mean()}

X = torch.randn(ROWS, 4, generator=torch.Generator().manual_seed(0))
rows = [{"x": x, "labels": x.sum()} for x in X]
(arguments,) = HfArgumentParser(TrainingArguments).parse_args_into_dataclasses()
Trainer(Line(), arguments, train_dataset=rows, eval_dataset=rows).train()
"""
ARGUMENTS = shlex.split(
    "--output_dir saved --use_cpu --report_to none --optim sgd --learning_rate 0.05 --max_grad_norm 0 "
    "--lr_scheduler_type constant --per_device_train_batch_size 4 --eval_strategy epoch"
)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tool").mkdir()
    Path("tool/__init__.py").write_text("ROWS = 48")
    Path("tool/train.py").write_text(MODULE)


def describe(path="tool.train", is_module=True, adapt="transformers"):
    counts = {"max_steps": 64, "local_batch": 4, "micro_batch": 4, "gradient_bytes": 16}
    return StudiedScript(
        directory=Path.cwd(),
        path=path,
        arguments=("--name", "a b"),
        files=(),
        samples=48,
        is_module=is_module,
        adapt=adapt,
        **counts,
    )


def design(script):
    return _build_spec(script, GOAL, {4: (40, 1.0), 16: (20, 2.0)})


def test_both_options_change_the_fingerprint_and_neither_leaves_it_as_released():
    Path("tool/train.py").write_text("pass")
    plain = describe("tool/train.py", is_module=False, adapt=None)
    assert plain.fingerprint() == f"script:{hashlib.sha256(b'pass').hexdigest()}"
    assert plain.to_parameters().keys().isdisjoint({"is_module", "adapt"})
    others = [replace(plain, adapt="lightning"), describe(adapt=None), describe()]
    assert len({script.fingerprint() for script in (plain, *others)}) == 4
    before = describe().fingerprint()
    Path("tool/train.py").write_text("changed")
    assert describe().fingerprint() != before


def test_a_stored_study_and_a_study_file_keep_both_options_and_the_trainers_arguments(
    tmp_path, monkeypatch
):
    rates = RateArguments(
        learning_rate=1e-5, lr_scheduler_type="cosine", warmup_steps=0, max_steps=16, are_flags=True
    )
    script = replace(describe(), rate_arguments=rates)
    spec = begin(StudyDirectory(Path("study")), design(script), confirm_seeds=0)
    table = tomllib.loads(as_toml(spec))
    monkeypatch.chdir("study")
    for read in (open_study(Path())[1], spec_from(table, base=tmp_path)):
        assert (read.name, read.script) == ("tool.train", script)
        assert read.load_train_samples() == 48
    table["workload_parameters"]["adapt"] = "transformer"
    with pytest.raises(UsageError, match="Did you mean transformers"):
        spec_from(table, base=tmp_path)


def test_advice_is_followed_only_with_the_studys_options():
    script = describe()
    TrainingAdvice(
        optimizer={"lr": 2.0},
        parameters=0,
        local_batch=4,
        workers=1,
        max_workers=1,
        reason="",
        global_batches=[4],
        effective_lrs=[2.0],
        min_steps=0.0,
        min_samples=160,
    ).write(Path())
    given = RunOverrides(adapt="transformers")
    advised = follow_advice(Path(), design(script), script.command, 1, given)
    assert (advised.adapt, advised.lr_factor) == ("transformers", 2.0)
    assert shlex.join(script.command.words) == "--adapt transformers -m tool.train --name 'a b'"
    for other in (describe(adapt=None), describe("tool/train.py", is_module=False)):
        with pytest.raises(UsageError, match="is a study of --adapt transformers -m tool"):
            follow_advice(Path(), design(script), other.command, 1, RunOverrides())


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("advise -m tool.trian", "-m tool.trian: no such module"),
        ("study run -m tool.trian --goal loss<1 --out new", "-m tool.trian: no such module"),
        ("study run -m tool.train --goal loss<0.1 -- --name 'a b'", "another command"),
        ("advise --adapt transformers studies/tool.train", "are for scripts"),
        ("study run --adapt transformers studies/tool.train", "are for scripts"),
    ],
)
def test_a_wrong_command_is_refused(command, message, capsys):
    begin(StudyDirectory(Path("studies/tool.train")), design(describe()), confirm_seeds=0)
    assert main(shlex.split(command)) == 2
    assert message in capsys.readouterr().err


@pytest.mark.processes
@pytest.mark.release_check
def test_a_trial_that_starts_torchrun_is_refused_with_whole_commands():
    Path("tool/cli.py").write_text("import os\nos.system('torchrun -m tool.train a')")
    with closing(TrialServer()) as server, pytest.raises(UsageError) as refusal:
        inspect_script(server, ScriptCommand("tool.cli", (), True, "transformers"), None)
    lines = str(refusal.value).splitlines()
    assert lines[1] == "  shoal run --adapt transformers -m tool.train a"
    assert lines[-1].endswith("' -m tool.train a")


@pytest.mark.processes
@pytest.mark.release_check
def test_a_trial_of_an_unedited_module_matches_plain_pytorch():
    command = ScriptCommand("tool.train", tuple(ARGUMENTS), True, "transformers")
    with closing(TrialServer()) as server:
        script, facts = inspect_script(server, command, None)
        assert (facts["global_batch"], script.files) == (4, ("tool/__init__.py",))
        trial = ScriptTrial(server, script, GOAL, global_batch=48, lr_factor=2.0, seed=0)
        with closing(trial):
            value = trial.advance(5).metrics["val/loss"].value
    inputs = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
    weight = torch.zeros(4)
    for _ in range(5):
        weight -= 0.1 * 2 * (inputs @ weight - inputs.sum(1)) @ inputs / 48
    expected = (inputs @ weight - inputs.sum(1)).square().mean().item()
    assert value == pytest.approx(expected, rel=1e-4)
