"""End ``make test-gpu`` with a summary that a user can send us."""

from __future__ import annotations

import platform
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
import torch

import shoal
from tests.gpu.devices import GPUS, IS_SIMULATED


@pytest.fixture(autouse=True)
def full_precision() -> Iterator[None]:
    """Results are compared with the CPU's, so keep cuDNN from rounding to TF32."""
    was_deterministic = torch.are_deterministic_algorithms_enabled()
    with torch.backends.cudnn.flags(enabled=True, deterministic=True, allow_tf32=False):
        yield
    torch.use_deterministic_algorithms(was_deterministic)


def describe_machine() -> list[str]:
    names = Counter(torch.cuda.get_device_name(index) for index in range(GPUS))
    has_nccl = torch.distributed.is_nccl_available() and not IS_SIMULATED
    nccl = ".".join(map(str, torch.cuda.nccl.version())) if has_nccl else None
    return [
        "GPUs: " + (", ".join(f"{count} x {name}" for name, count in names.items()) or "none"),
        f"shoal {shoal.__version__}, torch {torch.__version__}, CUDA {torch.version.cuda}, NCCL {nccl}",
        f"Python {platform.python_version()} on {platform.platform()}",
    ]


def describe_results(stats: dict[str, list[Any]]) -> list[str]:
    passed = stats.get("passed", [])
    failed = [*stats.get("failed", []), *stats.get("error", [])]
    skipped = Counter(r.longrepr[2].removeprefix("Skipped: ") for r in stats.get("skipped", []))
    seconds = sum(getattr(report, "duration", 0) for report in [*passed, *failed])
    lines = [f"{len(passed)} passed, {len(failed)} failed, in {seconds:.0f} s"]
    lines += [f"{count} skipped: {reason}" for reason, count in skipped.items()]
    lines += [f"{name}: {value}" for report in passed for name, value in report.user_properties]
    for report in failed:
        crash = getattr(report.longrepr, "reprcrash", None)
        message = str(report.longrepr) if crash is None else crash.message
        lines.append(f"FAILED {report.nodeid}: {' '.join(message.split())[:300]}")
    return lines


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> Iterator[None]:
    yield
    if config.getoption("markexpr") == "gpu":
        terminalreporter.section("GPU summary: please send us this section")
        for line in [*describe_machine(), *describe_results(terminalreporter.stats)]:
            terminalreporter.line(line)


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail if nothing could run, so that skipped tests do not pass for a working GPU."""
    if session.config.getoption("markexpr") == "gpu" and not GPUS:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
