"""``shoal run --adapt``: the option, what it refuses, and the commands that its errors suggest."""

import argparse
import json
import json.tool
import os
import shlex
import subprocess
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
import torch
from torch import nn

from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import (
    ADAPT_VARIABLE,
    COMMAND_VARIABLE,
    RUN_FILES_VARIABLE,
    WORKER_VARIABLE,
    worker_env,
)
from shoal.cli import main
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.frameworks.command import RunCommand
from shoal.launcher.config import LaunchConfig
from shoal.launcher.worker import adapt_guard
from shoal.launcher.worker.adapt_guard import require_adapter
from shoal.launcher.worker.other_launchers import OtherLaunch, find_launch
from shoal.launcher.worker.trainers import RunningTrainer, find_running_trainer
from shoal.launcher.worker_group import build_environment
from tests.launcher.fake_restarts import FakeRun
from tests.warm_start import run_shoal


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()


@pytest.fixture
def parse(monkeypatch):
    """Return the settings that a ``shoal run`` command line would launch."""

    def parse(line):
        configs = []
        monkeypatch.setattr("shoal.cli.run._launch", lambda c, *_, **__: configs.append(c) or 0)
        words = shlex.split(line)
        assert words[:2] == ["shoal", "run"] and main(words[1:]) == 0
        return configs[0]

    return parse


@pytest.fixture
def enter_worker(parse, monkeypatch):
    """Give this process the variables with which a command's workers adapt."""

    def enter(line="shoal run --adapt transformers train.py"):
        variables = build_environment(parse(line), "w0", 0, "", "")
        for name in variables.keys() & {ADAPT_VARIABLE, COMMAND_VARIABLE, WORKER_VARIABLE}:
            monkeypatch.setenv(name, variables[name])
        monkeypatch.setattr(trainer_link, "on_training", [])

    yield enter
    adapt_guard._WRAPPERS.undo()


def list_commands(text):
    return [line.strip() for line in str(text).splitlines() if line.startswith("  shoal run")]


# The option


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--adapt lighting", "Did you mean lightning?"),
        ("--adapt accelerate", "Expected one of: transformers, lightning."),
        ("--adapt lightning --workers 2 --groups 2", "needs a port"),
        ("--adapt lightning --resume-args=", "Omit --resume-args,"),
        ("--adapt lightning --resume-from x", "Omit --resume-from,"),
        ("--adapt lightning --trust-resume-from", "Omit --trust-resume-from,"),
        ("--adapt lightning --global-batch 8 --local-batch 4", "Omit --local-batch,"),
    ],
)
def test_a_wrong_or_contradictory_option_is_refused(options, message, capsys):
    assert main(["run", *options.split(), "train.py"]) == 2
    assert message in capsys.readouterr().err
    assert not Path("runs").exists()


@pytest.mark.parametrize("command", ["run", "check", "advise", "study run --goal loss<1"])
def test_every_command_needs_the_framework(command, monkeypatch, capsys):
    monkeypatch.setattr("shoal.cli.options.find_spec", lambda name: None)
    assert main([*command.split(), "--adapt", "lightning", "train.py"]) == 2
    assert "pip install 'shoal[lightning]'" in capsys.readouterr().err


def test_a_recipe_is_not_adapted(capsys):
    assert main(["run", "--adapt", "transformers", "digits"]) == 2
    assert "For a module, add -m." in capsys.readouterr().err


def resume(stored, given, **options):
    first = LaunchConfig(
        train_script=Path("train.py"), run_dir=Path(), overrides=RunOverrides(adapt=stored)
    )
    Path("events.jsonl").write_text(json.dumps({"kind": "start", **first.shared_fields}) + "\n")
    return LaunchConfig(
        train_script=Path("train.py"),
        run_dir=Path(),
        resume=True,
        overrides=RunOverrides(adapt=given),
        **options,
    ).with_stored_fields()


@pytest.mark.parametrize("given", [None, "lightning"])
def test_a_resume_and_a_joining_machine_keep_the_option(given, parse):
    resumed = resume("lightning", given)
    joined = parse("shoal run train.py").with_shared_fields(resumed.shared_fields)
    for config in (resumed, joined):
        assert build_environment(config, "w0", 0, "", "")[ADAPT_VARIABLE] == "lightning"


def test_a_resume_cannot_change_the_option():
    with pytest.raises(UsageError, match="started with --adapt lightning"):
        resume("lightning", "transformers")
    with pytest.raises(UsageError, match="started without --adapt"):
        resume(None, "transformers")
    with pytest.raises(UsageError, match="Omit --resume-args"):
        resume("lightning", None, resume_arguments="")


def test_an_enclosing_run_adapts_nothing(parse, enter_worker):
    enter_worker()
    assert worker_env.is_adapted
    inner = build_environment(parse("shoal run train.py"), "w0", 0, "", "")
    assert ADAPT_VARIABLE not in inner


def test_the_restart_advice_is_the_same_command_in_restart_mode(parse, enter_worker):
    enter_worker(
        "shoal run --nproc_per_node 4 -m --adapt=transformers --replica-size 2 --global_batch=32 "
        "--scaling auto --lr-factor 2 --max-steps 9 --seed 3 --no-report train --name 'a b' --adapt x"
    )
    command = RunCommand.from_environment()
    config = parse(command.format_for_restarts("--from {directory}", "out/*/state"))
    assert (config.start, config.module) == (4, "train")
    assert config.arguments == ("--name", "a b", "--adapt", "x")
    assert config.overrides == RunOverrides(seed=3)
    assert (config.resume_arguments, config.resume_pattern) == ("--from {directory}", "out/*/state")
    assert (config.restart_option, config.restart_refusal) == ("--resume-args", "")


# Scripts without a trainer


@pytest.fixture
def frameworks(monkeypatch):
    """Trainers in the modules of both frameworks, which take seconds to import."""
    source = "class Trainer:\n def __init__(self): pass\n def train(self, work): return work()"
    trainers = {}
    for framework, name in [
        ("transformers", "transformers.trainer"),
        ("lightning", "pytorch_lightning.trainer.trainer"),
    ]:
        parts = name.split(".")
        for depth in range(len(parts)):
            module = ModuleType(".".join(parts[: depth + 1]))
            module.__spec__ = ModuleSpec(module.__name__, None)
            monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(source, vars(module))
        trainers[framework] = module.Trainer
    return SimpleNamespace(**trainers)


def step():
    torch.optim.SGD(nn.Linear(1, 1).parameters()).step()


def test_a_restarted_trainers_script_may_step_other_optimizers(enter_worker, frameworks):
    enter_worker("shoal run --adapt transformers --global-batch 8 train.py")
    with require_adapter():
        step()
        frameworks.transformers()
        (close_guard,) = trainer_link.on_training
        close_guard()
        frameworks.lightning().train(step)


@pytest.mark.parametrize("trains", [False, True])
def test_the_other_framework_is_named(trains, enter_worker, frameworks):
    enter_worker("shoal run --adapt transformers --workers 3 train.py")
    with pytest.raises(UsageError) as refusal, require_adapter():
        frameworks.lightning().train(step if trains else list)
    assert list_commands(refusal.value) == ["shoal run --workers 3 --adapt lightning train.py"]


def print_help():
    argparse.ArgumentParser().parse_args(["-h"])


@pytest.mark.parametrize(
    ("script", "variables", "outcome"),
    [
        (lambda _: None, {}, "refused"),
        (lambda _: sys.exit(), {}, "refused"),
        (lambda _: sys.exit(3), {}, 3),
        (lambda _: print_help(), {}, 0),
        (lambda frameworks: frameworks.transformers(), {}, "ended"),
        (lambda _: None, {"RANK": "1"}, "ended"),
        (lambda _: None, {RUN_FILES_VARIABLE: "a run that has trained"}, "ended"),
    ],
)
def test_a_script_must_create_a_trainer(
    script, variables, outcome, enter_worker, frameworks, monkeypatch
):
    enter_worker()
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    found = "ended"
    try:
        with require_adapter():
            script(frameworks)
    except SystemExit as stop:
        found = stop.code
    except UsageError as error:
        assert "ended without creating a transformers Trainer" in str(error)
        found = "refused"
    assert found == outcome


# Other launchers


@pytest.mark.parametrize(
    ("command", "program"),
    [
        ("torchrun --nnodes 1 --standalone --node_rank 0 a.py --nnodes 3", "a.py --nnodes 3"),
        ("/env/bin/torchrun --nproc-per-node=2 -m tool.train c.yml", "-m tool.train c.yml"),
        ("python3 -u -W ignore -m torch.distributed.run --master_port 1 a.py", "a.py"),
        ("python -m torch.distributed.launch --use-env a.py b", "a.py b"),
        ("python /env/bin/torchrun a.py", "a.py"),
        ("torchrun --no-python ./train.sh", ""),
        ("torchrun --option-of-another-version=1 a.py", ""),
        ("python -m swift.cli.sft --model m", "-m swift.cli.sft --model m"),
        pytest.param(
            "accelerate launch --cpu --num_processes 2 -m tool.train c.yml",
            "-m tool.train c.yml",
            marks=pytest.mark.slow,
        ),
        ("torchrun --help", None),
        ("accelerate env", None),
        ("python prepare.py torchrun", None),
        ("python -c pass", None),
        ("python -m", None),
        ("grep torchrun a.py", None),
        ("", None),
    ],
)
def test_a_launchers_program_is_found(command, program):
    launch = find_launch(command.split())
    assert (launch and " ".join(launch.program)) == program


def test_deepspeeds_program_is_read_from_its_parser(monkeypatch):
    def parse_args(words):
        return SimpleNamespace(module=False, user_script=words[1], user_args=words[2:])

    runner = SimpleNamespace(parse_args=parse_args)
    monkeypatch.setitem(sys.modules, "deepspeed.launcher.runner", runner)
    assert find_launch(["deepspeed", "--num_gpus=2", "a.py", "b"]) == ("deepspeed", ["a.py", "b"])


def start_in_process():
    from torch.distributed import run

    run.main(["--standalone", "train.py", "--output_dir", "my out"])


TORCHRUN = ["torchrun", "--standalone", "train.py", "--output_dir", "my out"]


@pytest.mark.parametrize(
    "start",
    [
        lambda: subprocess.run(TORCHRUN),
        lambda: subprocess.run(f"cd . && A=1 {shlex.join(TORCHRUN)} > log", shell=True),
        lambda: os.system(shlex.join(TORCHRUN)),
        lambda: os.posix_spawn("/missing/torchrun", TORCHRUN, {}),
        lambda: os.execv("/missing/torchrun", TORCHRUN),
        lambda: os.execv("/missing/python", ["python", *TORCHRUN[2:]]),
        start_in_process,
    ],
)
def test_another_launcher_is_refused_with_both_commands(start, parse, enter_worker):
    Path("wrapper.py").touch()
    enter_worker("shoal run --workers 2 --global-batch 8 --adapt transformers wrapper.py train")
    with pytest.raises(UsageError) as refusal, require_adapter():
        start()
    adapted, restarted = map(parse, list_commands(refusal.value))
    for config in (adapted, restarted):
        assert (config.start, config.command) == (2, TORCHRUN[2:])
    assert adapted.overrides == RunOverrides(global_batch=8, adapt="transformers")
    assert restarted.resume_pattern == "my out/**/checkpoint-*/trainer_state.json"
    assert restarted.restart_refusal == ""


def test_a_launcher_as_the_script_is_refused(enter_worker):
    enter_worker("shoal run --adapt lightning -m torch.distributed.run --nnodes 1 train.py fit")
    with pytest.raises(UsageError) as refusal, require_adapter():
        pytest.fail("The script has started.")
    assert list_commands(refusal.value)[0] == "shoal run --adapt lightning train.py fit"


@pytest.mark.slow
def test_accelerates_function_is_refused_and_its_script_named_as_a_module(enter_worker):
    from accelerate.commands import launch

    enter_worker()
    with pytest.raises(UsageError, match="mixed precision") as refusal, require_adapter():
        launch.launch_command(launch.launch_command_parser().parse_args([json.tool.__file__, "a"]))
    assert list_commands(refusal.value)[0] == "shoal run --adapt transformers -m json.tool a"


def test_other_programs_run_and_so_does_a_launcher_after_the_trainer(enter_worker, frameworks):
    enter_worker()
    with require_adapter():
        assert subprocess.call([sys.executable, "-S", "train.py"]) == 0
        frameworks.transformers()
        assert subprocess.call(TORCHRUN, executable="true") == 0


def test_llamafactory_resumes_with_its_own_syntax(monkeypatch):
    monkeypatch.setenv(COMMAND_VARIABLE, RunCommand().to_json())
    launch = OtherLaunch("torchrun", ["-m", "llamafactory.launcher", "a.yaml", "output_dir=o"])
    assert list_commands(launch.explain("transformers"))[1] == (
        "shoal run --resume-args 'resume_from_checkpoint={directory}' --resume-from "
        "'o/**/checkpoint-*/trainer_state.json' -m llamafactory.launcher a.yaml output_dir=o"
    )


@pytest.mark.processes
def test_a_refused_run_leaves_its_directory_to_the_suggested_command():
    Path("wrapper.py").write_text("import subprocess\nsubprocess.run(['torchrun', 'train.py'])")
    Path("train.py").write_text(
        "import torch.distributed as dist\ndist.init_process_group('gloo')\n"
        "print('size', dist.get_world_size())"
    )
    options = ["--workers", 2, "--run-dir", "run", "--no-report"]
    refused = run_shoal("run", *options, "--adapt", "transformers", "wrapper.py")
    assert refused.returncode == 2
    adapted, restarted = (shlex.split(line)[1:] for line in list_commands(refused.stderr))
    untrained = run_shoal(*adapted)
    assert untrained.returncode == 2 and "without creating a transformers" in untrained.stderr
    assert "The trainer runs its own loop" in untrained.stdout
    finished = run_shoal(*restarted)
    assert finished.returncode == 0 and "size 2" in finished.stdout


# Restart mode


def test_restart_mode_mentions_the_option_once_per_run(tmp_path):
    run = FakeRun(tmp_path, 2)
    run.train(2)
    before = len(run.events)
    run.train(2, adaptable_framework="lightning")
    (note,) = run.events[before:]
    assert note["kind"] == "note" and "--adapt lightning" in note["text"]
    run.save(4)
    run.resize(1, now=True)
    run.train(2, adaptable_framework="lightning")
    assert (run.sizes, run.out.count("--adapt")) == ([2, 1], 1)

    (tmp_path / "events.jsonl").write_text(json.dumps(note) + "\n")
    resumed = FakeRun(tmp_path, 2, resume=True)
    resumed.train(2, adaptable_framework="lightning")
    assert resumed.out.count("--adapt") == 0


def test_the_running_trainer_is_found(frameworks):
    trainer = frameworks.lightning()
    assert trainer.train(find_running_trainer) == ("lightning", trainer)
    assert find_running_trainer() is None


@pytest.mark.slow
def test_only_a_trainer_that_the_option_accepts_is_adaptable():
    from lightning.pytorch import strategies

    for strategy, is_adaptable in [
        (strategies.DDPStrategy(), True),
        (strategies.DDPStrategy(ddp_comm_hook=print), True),
        (strategies.DDPStrategy(start_method="spawn"), False),
        (strategies.FSDPStrategy(), False),
    ]:
        running = RunningTrainer("lightning", SimpleNamespace(strategy=strategy))
        assert running.is_adaptable == is_adaptable

    assert RunningTrainer("transformers", SimpleNamespace()).is_adaptable


def test_the_module_that_a_wrapper_would_start_is_accepted_as_the_program(
    enter_worker, frameworks, monkeypatch
):
    enter_worker()
    command = RunCommand(program=["-m", "swift.cli.sft", "--model", "m"])
    monkeypatch.setenv(COMMAND_VARIABLE, command.to_json())
    with require_adapter():
        frameworks.transformers()
