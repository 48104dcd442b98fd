"""Diagnostic checks and ``shoal doctor``."""

from __future__ import annotations

import copy
import dataclasses
import errno
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from shoal.check.doctor.diagnose import Check, Machine, examine, outlook, worst
from shoal.check.doctor.machine import bind_error, inspect_machine, is_reachable
from shoal.cli import doctor as doctor_verb
from shoal.errors import UsageError
from shoal.launcher.storage.directory import publish_address
from shoal.launcher.storage.lease import LeaseRecord
from shoal.scaling import At, Dynamic

SOUND: dict[str, Any] = {
    "model": {"name": "SmallCNN", "parameters": 351_210, "batch_norm_layers": 2},
    "optimizer": {"kind": "heavy_ball", "lr": [0.02], "momentum": 0.9, "weight_decay": 5e-4},
    "scaling": {
        "name": "dynamic",
        "reference_batch": 64,
        "ramp_steps": "8r",
        "down": "at_once",
        "state": None,
    },
    "batch_policy": {"name": "proportional", "samples": None},
    "local_batch": 64,
    "micro_batch": 64,
    "global_batch": 128,
    "workers": 2,
    "samples": 55_000,
    "seed": 0,
    "precision": "fp32",
    "device": "cpu",
    "batch_norm": "worker",
    "deterministic": False,
    "versions": {"python": "3.11.7", "shoal": "0.1.0", "torch": "2.13.0+cpu"},
    "step": 100,
    "samples_seen": 12_800,
    "lr": 0.04,
    "lr_target": 0.04,
    "multiplier": 2.0,
    "schedule": "constant()",
}
MACHINE = Machine(
    python="3.11.7",
    system="linux",
    versions={"shoal": "0.1.0", "torch": "2.13.0"},
    cores=4,
    threads=1,
    free_bytes=10**11,
    now=1_800_000_000.0,
    newest=1_799_999_990.0,
)


def changed(**values: Any) -> dict[str, Any]:
    """Return a valid configuration with some entries replaced. Nested objects are merged."""
    config = copy.deepcopy(SOUND)
    for key, value in values.items():
        config[key] = {**config[key], **value} if isinstance(value, dict) else value
    return config


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    (tmp_path / "run.json").write_text(json.dumps(SOUND))
    return tmp_path


def examined(run_dir: Path, config: dict[str, Any], **facts: Any) -> list[Check]:
    (run_dir / "run.json").write_text(json.dumps(config))
    return examine(run_dir, machine=dataclasses.replace(MACHINE, **facts))


def found(checks: list[Check], name: str) -> Check:
    (check,) = [check for check in checks if check.name == name]
    return check


def test_healthy_run_passes(run_dir: Path) -> None:
    checks = examined(run_dir, SOUND)
    assert {check.level for check in checks} == {"ok"}
    assert worst(checks) == "ok"
    assert found(checks, "local batch").value == "64"
    assert found(checks, "global batch").value == "128 with 2 workers"


def test_a_split_batch_needs_no_scaling_rule_and_shows_its_shares(run_dir: Path) -> None:
    policy = {"name": "split", "samples": 192}
    checks = examined(run_dir, changed(batch_policy=policy, scaling={"name": "unscaled"}))
    assert worst(checks) == "ok"
    assert found(checks, "samples per worker").value == "96 per pass, 192 on one worker"
    assert found(checks, "accumulation").value == "none, one micro-batch a step"
    assert "96 samples at a time" in found(checks, "batch norm").value


FAILURES: list[tuple[str, dict[str, Any], dict[str, Any], str, str]] = [
    ("torch of the run", {"versions": {"torch": "2.12.0"}}, {}, "2.12.0 in the run", "torch==2.12"),
    ("shoal of the run", {"versions": {"shoal": "9.0"}}, {}, "9.0 in the run, 0.1.0", "shoal==9.0"),
    ("torch", {}, {"versions": {**MACHINE.versions, "torch": None}}, "not installed", "pip"),
    ("loopback port", {}, {"bind_error": "Permission denied"}, "Permission denied", "allow"),
    ("run directory", {}, {"writable": False}, "not writable", "permissions"),
    ("disk", {}, {"free_bytes": 1_000_000}, "1 MB free", "Free some space"),
    (
        "control port",
        {},
        {"pid_alive": True, "reachable": {"control": ("10.0.0.1:4000", False)}},
        "10.0.0.1:4000, not reachable",
        "firewall",
    ),
    ("micro batch", {"micro_batch": 128}, {}, "128, local batch = 64", "micro_batch=64"),
    ("batch norm", {"micro_batch": 1}, {}, "1 samples at a time", "GroupNorm"),
    (
        "batch norm",
        {"micro_batch": 1, "workers": 1, "batch_norm": "sync"},
        {},
        "sync, 2 layers, 1 samples",
        "larger micro_batch",
    ),
    ("scaling rule", {"optimizer": {"kind": "adamw"}}, {}, "dynamic for adamw", "SquareRoot"),
    ("scaling rule", {"optimizer": {"kind": "lion"}}, {}, "dynamic for lion", "Unscaled"),
    ("configuration", {"scaling": {"name": "magic"}}, {}, "'magic'", "one of"),
    ("configuration", {"local_batch": None}, {}, "local_batch = None", "another version"),
    ("configuration", {"batch_policy": {"name": "constant"}}, {}, "batch_policy", "version"),
    ("configuration", {"optimizer": {"lr": []}}, {}, "optimizer.lr", "missing"),
    ("lr", {"lr": float("nan")}, {}, "nan", "schedule"),
]


@pytest.mark.parametrize(("name", "config", "facts", "value", "fix"), FAILURES)
def test_traps(
    run_dir: Path,
    name: str,
    config: dict[str, Any],
    facts: dict[str, Any],
    value: str,
    fix: str,
) -> None:
    checks = examined(run_dir, changed(**config), **facts)
    check = found(checks, name)
    assert check.level == "trap" == worst(checks)
    assert value in check.value
    assert fix in check.line()
    assert "\n" not in check.line()
    assert [other.name for other in checks if other.level == "trap"] == [name]


WARNINGS: list[tuple[str, dict[str, Any], dict[str, Any], str]] = [
    ("python of the run", {"versions": {"python": "3.12.1"}}, {}, "3.12.1 in the run"),
    ("threads", {}, {"threads": 4}, "OMP_NUM_THREADS=2"),
    ("disk", {}, {"free_bytes": 9_000_000}, "a checkpoint takes about 2.81 MB"),
    ("clock", {}, {"newest": MACHINE.now + 60}, "60 s behind"),
    ("clock", {}, {"now": 1_000.0, "newest": None}, "before 2025"),
    ("supervisor", {}, {"pid_alive": False}, "--resume"),
    ("batch norm", {"micro_batch": 4}, {}, "4 samples at a time"),
    ("batch norm", {"batch_norm": "ghost:4"}, {}, "ghost:4, 2 layers, 4 samples"),
    ("ghost size", {"batch_norm": "ghost:24"}, {}, 'batch_norm="ghost:16"'),
    ("ghost size", {"batch_norm": "ghost:100"}, {}, "100 in a micro-batch of 64"),
    (
        "unequal shares",
        {"batch_policy": {"name": "constant", "samples": 64}, "micro_batch": 16, "workers": 3},
        {},
        "16 to 32 samples",
    ),
    (
        "samples per worker",
        {
            "batch_policy": {"name": "constant", "samples": 64},
            "workers": 3,
            "micro_batch": 32,
            "batch_norm": "sync",
        },
        {},
        "1 of 3 workers",
    ),
    (
        "samples per worker",
        {"batch_policy": {"name": "split", "samples": 16}, "workers": 17, "batch_norm": "sync"},
        {},
        "1 of 17 workers",
    ),
    ("steps per epoch", {"samples": 100}, {}, "the training set has 100"),
    ("range, 2 workers", {"scaling": {"reference_batch": 7}}, {}, "tested only up to"),
    ("range, 3 workers", {"scaling": {"reference_batch": 11}}, {}, "reference_batch (11)"),
    ("reference batch", {"scaling": {"name": "unscaled"}}, {}, "the learning rate does not"),
]


@pytest.mark.parametrize(("name", "config", "facts", "text"), WARNINGS)
def test_warnings(
    run_dir: Path, name: str, config: dict[str, Any], facts: dict[str, Any], text: str
) -> None:
    checks = examined(run_dir, changed(**config), **facts)
    check = found(checks, name)
    assert check.level == "warn" == worst(checks)
    assert text in check.line()
    assert check.rule
    assert check.fix


def test_missing_reference_batch_is_a_trap(run_dir: Path) -> None:
    config = changed()
    del config["scaling"]["reference_batch"]
    check = found(examined(run_dir, config), "configuration")
    assert check.level == "trap"
    assert "reference_batch" in check.line()


def test_without_batch_norm_layers_a_micro_batch_of_one_is_fine(run_dir: Path) -> None:
    checks = examined(run_dir, changed(model={"batch_norm_layers": 0}, micro_batch=1))
    assert found(checks, "batch norm").value == "no layers"
    assert found(checks, "accumulation").value == "64 micro-batches a step"
    assert worst(checks) == "ok"


def test_learning_rate_with_one_worker_more_and_fewer() -> None:
    fewer, now, more = outlook(SOUND)
    assert [entry.workers for entry in (fewer, now, more)] == [1, 2, 3]
    assert [entry.global_batch for entry in (fewer, now, more)] == [64, 128, 192]
    assert now.lr == now.lr_target == pytest.approx(0.04)
    assert now.ramp_end_step is None
    # Decreases are immediate. Increases ramp from the current rate over ceil(8 x 3 / 2) steps.
    assert fewer.lr == fewer.lr_target == pytest.approx(0.02)
    assert more.lr == pytest.approx(0.04)
    assert more.lr_target == pytest.approx(0.06)
    assert more.ramp_end_step == 100 + 12


def test_learning_rate_in_the_middle_of_a_ramp_and_of_a_schedule() -> None:
    rule = Dynamic(reference_batch=64)

    def at(step: int, global_batch: int) -> At:
        return At(
            step=step, samples=0, global_batch=global_batch, momentum=0.9, epoch_samples=55_000
        )

    state = rule.advance(rule.init(at(0, 64)), at(96, 128))
    middle = rule.multiplier(state, at(100, 128))
    assert middle == 1.25
    config = changed(
        scaling={"state": rule.to_dict(state)}, lr=0.02 * 0.5 * middle, multiplier=middle
    )
    _, now, more = outlook(config)
    assert now.lr == pytest.approx(0.02 * 0.5 * middle)
    assert now.lr_target == pytest.approx(0.02 * 0.5 * 2)
    assert now.ramp_end_step == 96 + 16
    assert more.lr == pytest.approx(0.02 * 0.5 * middle)
    assert more.lr_target == pytest.approx(0.02 * 0.5 * 3)


def test_outlook_with_one_worker_and_a_constant_batch() -> None:
    config = changed(workers=1, batch_policy={"name": "constant", "samples": 128})
    now, more = outlook(config)
    assert (now.workers, more.workers) == (1, 2)
    assert now.global_batch == more.global_batch == 128
    assert now.lr == more.lr == pytest.approx(0.04)


def test_a_sharded_run_grows_by_replicas_and_should_have_two(run_dir: Path) -> None:
    one, two = (changed(workers=workers, replica_size=2) for workers in (2, 4))
    assert [entry.workers for entry in outlook(two)] == [2, 4, 6]
    assert found(examined(run_dir, one), "replicas").level == "warn"
    assert found(examined(run_dir, two), "replicas").level == "ok"


def test_capped_batches_stop_growing() -> None:
    entries = outlook(changed(batch_policy={"name": "capped", "samples": 128}))
    assert [entry.global_batch for entry in entries] == [64, 128, 128]


def test_each_worker_needs_a_gpu_of_its_own(run_dir: Path) -> None:
    assert "none found" in found(examined(run_dir, SOUND), "GPUs").value
    there = changed(device="cuda:0", workers=3)
    assert found(examined(run_dir, there, gpus=4), "GPUs").level == "ok"
    check = found(examined(run_dir, there, gpus=2), "GPUs")
    assert check.level == "warn" and "at most 2" in str(check)
    assert found(examined(run_dir, changed(workers=3), gpus=2), "GPUs").level == "ok"


def test_non_run_directory_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"contains none of run\.json"):
        examine(tmp_path)
    with pytest.raises(UsageError, match="no such directory"):
        examine(tmp_path / "nowhere")


def test_run_before_its_first_step(tmp_path: Path) -> None:
    (tmp_path / "events.jsonl").write_text("")
    checks = examine(tmp_path, machine=MACHINE)
    assert found(checks, "run.json").level == "warn"


@pytest.fixture
def listening() -> Iterator[int]:
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        server.listen()
        yield server.getsockname()[1]


def test_port_probes(listening: int) -> None:
    assert is_reachable("127.0.0.1", listening)
    assert is_reachable("0.0.0.0", listening)
    assert bind_error(listening) == os.strerror(errno.EADDRINUSE)
    assert bind_error() == ""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        assert not is_reachable("127.0.0.1", free.getsockname()[1])


def test_reachable_supervisor(run_dir: Path, listening: int) -> None:
    publish_address(run_dir, LeaseRecord(seconds=10, address=f"127.0.0.1:{listening}"))
    checks = examine(run_dir)
    assert found(checks, "supervisor").value == "alive"
    assert found(checks, "control port").value == f"127.0.0.1:{listening}, reachable"


def test_dead_supervisor(run_dir: Path) -> None:
    process = subprocess.Popen([sys.executable, "-c", ""])
    process.wait()
    assert inspect_machine(run_dir, {"pid": process.pid}).pid_alive is False


def test_inspect_machine() -> None:
    machine = inspect_machine()
    assert machine.system == sys.platform
    assert machine.versions["torch"]
    assert machine.threads >= 1 <= machine.cores
    assert machine.free_bytes > 0
    assert abs(machine.now - time.time()) < 60
    assert machine.pid_alive is None


def verb(*arguments: str):
    app = typer.Typer()
    app.callback()(lambda: None)
    app.command("doctor")(doctor_verb.doctor)
    return CliRunner().invoke(app, ["doctor", *arguments])


@pytest.fixture
def this_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.check.doctor.diagnose.inspect_machine", lambda *_: MACHINE)


@pytest.mark.usefixtures("this_machine")
def test_command_prints_checks_and_learning_rates(run_dir: Path) -> None:
    result = verb(str(run_dir))
    assert result.exit_code == 0
    lines = result.stdout.splitlines()
    assert all(line.startswith(("ok", "warn", "FAIL")) for line in lines[: lines.index("")])
    rates = [line.split() for line in lines[lines.index("") + 2 :]]
    assert rates == [
        ["1", "64", "0.02", "0.02", "-"],
        ["2", "128", "0.04", "0.04", "-", "<-", "now"],
        ["3", "192", "0.04", "0.06", "112"],
    ]


@pytest.mark.usefixtures("this_machine")
def test_command_exit_codes(run_dir: Path) -> None:
    (run_dir / "run.json").write_text(json.dumps(changed(micro_batch=1)))
    result = verb(str(run_dir))
    assert result.exit_code == 2
    assert [line for line in result.stdout.splitlines() if line.startswith("FAIL")]
    (run_dir / "run.json").write_text(json.dumps(changed(micro_batch=4)))
    assert verb(str(run_dir)).exit_code == 0


@pytest.mark.usefixtures("this_machine")
def test_command_json(run_dir: Path) -> None:
    (run_dir / "run.json").write_text(json.dumps(changed(optimizer={"kind": "adamw"})))
    result = verb(str(run_dir), "--json")
    assert result.exit_code == 2
    document = json.loads(result.stdout)
    assert document["level"] == "trap"
    assert {check["level"] for check in document["checks"]} == {"ok", "trap"}
    assert [entry["workers"] for entry in document["learning_rate"]] == [1, 2, 3]


def test_command_rejects_a_non_run_directory(tmp_path: Path) -> None:
    result = verb(str(tmp_path))
    assert result.exit_code == 2
    assert result.stdout == ""
    assert result.stderr.startswith("shoal doctor: ")
    assert result.stderr.count("\n") == 1


@pytest.mark.usefixtures("this_machine")
def test_command_without_a_run() -> None:
    result = verb("--json")
    assert result.exit_code == 0
    document = json.loads(result.stdout)
    assert [check["name"] for check in document["checks"]] == [
        "python",
        "shoal",
        "torch",
        "threads",
        "GPUs",
        "loopback port",
    ]
    assert document["learning_rate"] == []
