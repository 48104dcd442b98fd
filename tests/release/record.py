"""Record the fixtures. Run this with release 0.4.0 (commit 5d3e2178) installed, never a later one:

    python -m tests.release.record [interface] [checkpoints] [script_state] ...

NAME.tar.gz holds files that the release wrote, and NAME.json the result it got from them.
The fixtures of an earlier release come from this file as it was in the release after it.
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
from unittest import mock

import shoal
from shoal.cli import main
from shoal.simulation import checkpoint
from tests.release import scenarios
from tests.release.interface import describe_commands, describe_signature
from tests.release.programs import script_state
from tests.release.scenarios import PROGRAMS

FIXTURES = scenarios.FIXTURES / "0.4.0"
PUBLIC_MODULES = """
    shoal shoal.data shoal.scaling shoal.scaling.schedules shoal.scaling.stateless shoal.sync
    shoal.study shoal.study.run shoal.study.spec shoal.report shoal.world.virtual shoal.fleet.doctor
    shoal.engines.contract shoal.engines.task shoal.errors shoal.recipes shoal.scaling.measured
    shoal.study.recipes
"""
PUBLIC_NAMES = """
    shoal.cli:main shoal.report.figures:overview shoal.report.run:load_run shoal.sync.states:Counters
    shoal.fleet.rounds.serving:Which shoal.fleet.socket_meter:SocketMeter
    shoal.workloads.study_digits:digits_mlp shoal.workloads.study_digits:digits_tiny
    shoal.workloads.study_fashion:fashion_cnn shoal.workloads.study_fashion:fashion_fc
    shoal.fleet.training_step:TrainingStep shoal.integrations.lightning:ShoalStrategy
    shoal.integrations.transformers:ShoalTrainer shoal.integrations.transformers:elastic
    shoal.integrations.accelerate:Accelerator
"""


@contextlib.contextmanager
def scratch_directory(archive=None):
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        if archive:
            scenarios.extract(FIXTURES / f"{archive}.tar.gz")
        yield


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


def record_checkpoints():
    results, logs = {}, {}
    for mode in dict(scenarios.RESUMES_0_4):
        with scratch_directory():
            scenarios.launch(mode, 2, interrupt=True)
            save_archive(f"run_{mode}")
    for mode, workers in scenarios.RESUMES_0_4:
        with scratch_directory(f"run_{mode}"):
            if mode in ("allreduce", "groups"):
                logs[mode] = scenarios.read_run_logs()
            results[f"{mode}-{workers}"] = scenarios.resume_training(mode, workers)
    save_result("resumed_runs", results)
    save_result("run_logs", logs)


def record_script_state():
    for kind in dict(scenarios.STATE_RESUMES):
        with scratch_directory():
            script = [script_state.__file__, kind, "--interrupt"]
            scenarios.run_launcher("--workers=2", *script, exit_code=75)
            save_archive(f"state_{kind}")
    results = {}
    for kind, workers in scenarios.STATE_RESUMES:
        with scratch_directory(f"state_{kind}"):
            results[f"{kind}-{workers}"] = scenarios.resume_with_state(kind, workers)
    save_result("resumed_state", results)
    # A result that the release got wrong must not become the expected one.
    for kind in dict(scenarios.STATE_RESUMES):
        with scratch_directory():
            if scenarios.train_with_state(kind, "--workers=2") != results[f"{kind}-2"]:
                print(f"{kind}: the resumed run differs from an uninterrupted one")


def record_simulation():
    save = checkpoint.SimulationCheckpoint.save_if_due

    def save_and_stop(self, scheduler):
        save(self, scheduler)
        if scheduler.cluster.leases.used >= 256:
            raise KeyboardInterrupt

    with (
        scratch_directory(),
        mock.patch.object(checkpoint, "SAVE_SECONDS", 0.0),
        mock.patch.object(checkpoint.SimulationCheckpoint, "save_if_due", save_and_stop),
    ):
        assert main(["simulate", str(PROGRAMS / "simulation.toml"), "--out=simulation"]) == 75
        save_archive("simulation")
    with scratch_directory("simulation"):
        save_result("simulation", scenarios.simulate())


def record_advice():
    with scratch_directory():
        shutil.copy(PROGRAMS / "studied.py", ".")
        scenarios.advise_script()
        save_archive("advice")
    with scratch_directory("advice"):
        run = scenarios.train_by_stored_schedule()
        save_result("advice", {"advice": scenarios.advise_script(), "run": run})


if __name__ == "__main__":
    recorders = {name[7:]: value for name, value in globals().items() if name.startswith("record_")}
    for name in sys.argv[1:] or recorders:
        recorders[name]()
