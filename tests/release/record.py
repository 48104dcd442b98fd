"""Record the fixtures. Run this with release 0.2.0 (commit d4a5520) installed, never a later one:

    python -m tests.release.record [interface] [checkpoints] [studies] ...

NAME.tar.gz holds files that the release wrote, and NAME.json the result it got from them.
The fixtures of 0.1.0 (commit 8b480d2) come from this file as it was in 0.2.0.
"""

import contextlib
import importlib
import inspect
import json
import pkgutil
import shutil
import socket
import sys
import tarfile
import tempfile
from pathlib import Path

import shoal
from tests.release import scenarios
from tests.release.interface import describe_commands, describe_signature
from tests.release.programs import train
from tests.release.scenarios import PROGRAMS

FIXTURES = scenarios.FIXTURES / "0.2.0"
PUBLIC_MODULES = """
    shoal shoal.data shoal.scaling shoal.scaling.schedules shoal.scaling.stateless shoal.sync
    shoal.study shoal.study.run shoal.study.spec shoal.report shoal.world.virtual shoal.fleet.doctor
    shoal.engines.contract shoal.engines.task shoal.errors shoal.recipes shoal.scaling.measured
"""
PUBLIC_NAMES = """
    shoal.cli:main shoal.report.figures:overview shoal.report.run:load_run shoal.sync.states:Counters
    shoal.fleet.rounds.serving:Which shoal.fleet.socket_meter:SocketMeter
    shoal.workloads.study_digits:digits_mlp shoal.workloads.study_digits:digits_tiny
    shoal.workloads.study_fashion:fashion_cnn shoal.workloads.study_fashion:fashion_fc
    shoal.fleet.training_step:TrainingStep shoal.integrations.lightning:ShoalStrategy
    shoal.integrations.transformers:ShoalTrainer
"""


@contextlib.contextmanager
def scratch_directory(archive=None):
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        if archive:
            shutil.unpack_archive(FIXTURES / f"{archive}.tar.gz", filter="data")
        yield


def load_private(name):
    """Import a name by its path in the release, which may no longer exist in this tree."""
    return pkgutil.resolve_name(f"shoal.{name}")


def save_result(name, result):
    lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in result.items()]
    (FIXTURES / f"{name}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


def save_archive(name):
    """Pack the current directory, with this machine's paths and name removed from the logs."""
    roots = [Path.cwd(), PROGRAMS, sys.prefix, Path(shoal.__file__).parents[1]]
    with tarfile.open(FIXTURES / f"{name}.tar.gz", "w:gz") as archive:
        for path in sorted(Path().rglob("*")):
            if "__pycache__" in path.parts:
                continue
            if path.suffix in (".json", ".jsonl", ".log", ".sql", ".toml"):
                text = path.read_text().replace(f'"{socket.gethostname()}"', '"localhost"')
                for root in roots:
                    text = text.replace(str(root), ".")
                path.write_text(text)
            assert path.is_dir() or not any(str(r).encode() in path.read_bytes() for r in roots), (
                path
            )
            archive.add(path, recursive=False)


def list_public_names():
    yield from PUBLIC_NAMES.split()
    testing = pkgutil.iter_modules(importlib.import_module("shoal.testing").__path__)
    for path in [*PUBLIC_MODULES.split(), *(f"shoal.testing.{module.name}" for module in testing)]:
        module = importlib.import_module(path)
        defined = [
            n for n, value in vars(module).items() if getattr(value, "__module__", "") == path
        ]
        yield from (f"{path}:{n}" for n in getattr(module, "__all__", defined) if n[0] != "_")


def record_interface():
    importlib.import_module("tests.startup.sitecustomize")  # The adapters import torchvision.
    names = list(list_public_names())
    for name in names.copy():
        for base in getattr(pkgutil.resolve_name(name), "__mro__", ()):
            if base.__module__.startswith("shoal."):
                names += [f"{name}.{member}" for member in vars(base) if member[0] != "_"]
    signatures = dict.fromkeys(sorted(names))
    for name in signatures:
        value = pkgutil.resolve_name(name)
        # Only shoal.init constructs a Fleet.
        if (inspect.isroutine(value) or inspect.isclass(value)) and value is not shoal.Fleet:
            with contextlib.suppress(ValueError, TypeError):  # Exceptions and cached properties.
                signatures[name] = describe_signature(value)
    save_result("api", signatures)
    save_result("cli", describe_commands())


def record_advice():
    with scratch_directory():
        shutil.copy(PROGRAMS / "study_advice.toml", "study.toml")
        scenarios.resume_study()
        advice = scenarios.advise()
        save_archive("advice")
    with scratch_directory("advice"):
        save_result("advice", {"advice": advice, "run": scenarios.train_by_advice()})


def record_whole_runs():
    results = {}
    for mode in scenarios.WHOLE_RUNS:
        with scratch_directory():
            results[mode] = scenarios.train_whole_run(mode)
    save_result("whole_runs", results)


def record_checkpoints():
    for mode in train.MODES:
        with scratch_directory():
            if mode == "advised":
                with tarfile.open(FIXTURES / "advice.tar.gz") as archive:
                    archive.extract("study/advice.json", filter="data")
                # As for imported results, which do not record their model.
                path = Path("study/advice.json")
                path.write_text(json.dumps({**json.loads(path.read_text()), "parameters": 0}))
            scenarios.launch(mode, 2, interrupt=True)
            save_archive(f"run_{mode}")


def record_resumes():
    results, logs = {}, {}
    for mode, workers in scenarios.RESUMES_0_2:
        with scratch_directory(f"run_{mode}"):
            if mode in ("allreduce", "groups"):
                logs[mode] = scenarios.read_run_logs()
            results[f"{mode}-{workers}"] = scenarios.resume_training(mode, workers)
    save_result("resumed_runs", results)
    save_result("run_logs", logs)


def pause_study():
    """Finish one search, pause the second after a few steps and leave the third untouched."""
    spec = load_private("study:load_spec")("study.toml")
    directory = load_private("study.directory:StudyDirectory")(Path("study"))
    load_private("study.run:begin")(directory, spec, confirm_seeds=0)
    polls = 0

    def stopped():
        nonlocal polls
        polls += any(Path("study/searches").rglob("done.*"))
        return polls > 5

    runner = load_private("study.execution.runner:StudyRunner")
    runner(directory, spec, name="release", stopped=stopped).work()
    assert any(Path("study/searches").rglob("*.safetensors"))


def record_studies():
    with tempfile.TemporaryDirectory() as exports:
        for name in ("study_builtin", "study_custom"):
            with scratch_directory():
                shutil.copy(PROGRAMS / f"{name}.toml", "study.toml")
                shutil.copy(PROGRAMS / "workload.py", ".")
                pause_study()
                save_archive(name)
            with scratch_directory(name):
                save_result(name, scenarios.resume_study())
                scenarios.run_cli("study", "export", "study", f"{exports}/{name}", "--csv")
        with scratch_directory():
            shutil.copytree(f"{exports}/study_custom", "csv")
            scenarios.run_cli("study", "import", "csv", "table")
            save_archive("imported_table")
            save_result("imported_table", scenarios.analyze_imported_table())


if __name__ == "__main__":
    recorders = {name[7:]: value for name, value in globals().items() if name.startswith("record_")}
    for name in sys.argv[1:] or recorders:
        recorders[name]()
