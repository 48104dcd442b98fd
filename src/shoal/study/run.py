"""Start or resume a study. All state lives in the study directory."""

from __future__ import annotations

import contextlib
import os
import signal
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from types import FrameType
from typing import Any

import torch

from shoal._support.masking import mask_secrets, share_secrets
from shoal.errors import UsageError
from shoal.study.confirmation import DEFAULT_CONFIRM_SEEDS
from shoal.study.directory import FORMAT, StudyDirectory
from shoal.study.execution.device import DeviceName, count_runner_slots, read_device, resolve_device
from shoal.study.execution.extension import FIRST_TRIALS, first_trials
from shoal.study.execution.runner_pool import STOPPED, RunnerPool, RunnersStopped
from shoal.study.spec import StudySpec
from shoal.study.spec_file import load_spec, open_study

Look = Callable[["Running"], None]


@dataclass(frozen=True, kw_only=True)
class Running:
    """The argument of the ``look`` callback. ``processes`` counts this machine's runners."""

    directory: StudyDirectory
    spec: StudySpec
    processes: int


def run_study(
    spec: StudySpec | Path | str,
    out: Path | str,
    *,
    processes: int = 1,
    device: DeviceName | None = None,
    confirm_seeds: int = DEFAULT_CONFIRM_SEEDS,
    look: Look | None = None,
) -> StudyDirectory:
    """Run or resume a study and return its directory. ``shoal study curve`` writes the report.

    An extended study gives the result of one that was that large from the start. Runners checkpoint a
    search every few seconds, and a claim from another machine expires after 120 s. Each engine is checked
    against the plain loop, and one that differs is not used.

    Args:
        spec: A spec or its TOML file. A spec that holds a ``Workload`` object runs in this process.
        out: The study directory.
        processes: Single-threaded runners on this machine; at most one per GPU on CUDA.
        device: "cpu", "cuda" or "auto". None uses the recorded device, or the CPU for a new study.
        confirm_seeds: Fresh seeds per winning setting; 0 disables confirmation.
        look: Progress callback, called several times per second while runner processes work.

    Raises:
        UsageError: ``out`` holds a different study, or the workload cannot be trained.
        RunnersStopped: The study was interrupted and can be resumed.
        RunnersFailed: Runner processes failed repeatedly.
    """
    if isinstance(spec, Path | str):
        spec = load_spec(spec)
    if processes < 1:
        raise UsageError(f"A study needs at least 1 runner process, got {processes}.")
    if processes > 1 and not isinstance(spec.workload, str):
        raise UsageError(
            f"Cannot share a Workload object among {processes} processes. Refer to it as "
            "file.py:function, or use processes=1."
        )
    directory = StudyDirectory(Path(out))
    on = resolve_device(device, directory)
    if on == "cuda" and processes > count_runner_slots(on):
        raise UsageError(
            f"Cannot run {processes} processes on {count_runner_slots(on)} GPUs. Use at most one process per "
            "GPU."
        )
    spec = begin(directory, spec, confirm_seeds=confirm_seeds, device=on)
    if isinstance(spec.workload, str):
        _in_processes(directory, spec, processes, look)
    else:
        _in_this_process(directory, spec)
    return directory


def begin(
    directory: StudyDirectory, spec: StudySpec, *, confirm_seeds: int, device: str = "cpu"
) -> StudySpec:
    """Create, verify or extend the study in ``directory``.

    An extension may add curves, batch sizes, repeats, trials or steps, and may change
    ``confirm_seeds``.

    Returns:
        The spec to run, with the workload fingerprint that the study began with.

    Raises:
        UsageError: The directory holds a different study. The message lists the differences.
    """
    if confirm_seeds < 0:
        raise UsageError(f"confirm_seeds must be 0 or more, got {confirm_seeds}.")
    spec = _remove_secrets(directory, spec)
    # This loads and validates the workload before anything is written.
    if directory.begin(_describe_study(directory, spec, confirm_seeds, device)):
        return spec
    stored: Any = directory.spec()
    _, other = open_study(directory.path)
    is_changed = other.fingerprint != spec.fingerprint
    if is_changed and not (spec.script or other.script) and other.matches_workload(spec.resolved):
        spec = spec.with_fingerprint(other.fingerprint)
    content = _describe_study(directory, spec, confirm_seeds, device)
    if stored["spec"] == content["spec"] or other.grows_into(spec):
        updatable = ("spec", "confirm_seeds", "migrated_fingerprint")
        if any(stored.get(key) != content.get(key) for key in updatable):
            directory.replace_spec({**content, FIRST_TRIALS: first_trials(stored)})
        return spec
    lines = "; ".join(spec.difference(other))
    raise UsageError(
        f"{directory.path} holds another study ({lines}). Choose another directory, or use the "
        "original spec."
    )


def _remove_secrets(directory: StudyDirectory, spec: StudySpec) -> StudySpec:
    """Return the spec to store. Its runners get the secrets through their environment."""
    masked = mask_secrets(spec.workload_parameters)
    if masked == spec.workload_parameters:
        return spec
    share_secrets(spec.workload_parameters)
    if (directory.path / "study.json").exists():
        _, stored = open_study(directory.path)
        if stored.workload_parameters == spec.workload_parameters:
            return spec  # This study has stored them, and they are in its trials' addresses.
    return replace(spec, workload_parameters=masked)


def _describe_study(
    directory: StudyDirectory, spec: StudySpec, confirm_seeds: int, device: str
) -> dict[str, object]:
    """Build the content of ``study.json``."""
    content: dict[str, object] = {
        "hash": spec.hash,
        "confirm_seeds": confirm_seeds,
        "device": device,
        "train_samples": spec.load_train_samples(),
        "spec": spec.canonical(),
    }
    if spec.base is not None:
        # A relative path lets the user move the study and its workload together.
        content["base"] = os.path.relpath(spec.base, directory.path)
    if spec.script is None and spec.fingerprint != spec.resolved.fingerprint:
        # The recorded one may not be computable after a package upgrade; this one is.
        content["migrated_fingerprint"] = spec.resolved.fingerprint
    return content


def _in_processes(
    directory: StudyDirectory, spec: StudySpec, processes: int, look: Look | None
) -> None:
    running = Running(directory=directory, spec=spec, processes=processes)
    with (
        interruptible() as interrupted,
        RunnerPool(directory.path, processes=processes, device=read_device(directory)) as runners,
    ):

        def on_poll() -> None:
            if interrupted():
                raise RunnersStopped("The study was interrupted. Run the same command to resume.")
            if look is not None:
                look(running)

        runners.wait(on_poll)


def _in_this_process(directory: StudyDirectory, spec: StudySpec) -> None:
    from shoal.study.execution.runner import StudyRunner

    with interruptible() as interrupted:
        runner = StudyRunner(
            directory,
            spec,
            name=uuid.uuid4().hex[:12],
            device=torch.device("cuda:0" if read_device(directory) == "cuda" else "cpu"),
            stopped=interrupted,
        )
        if not runner.work():
            raise RunnersStopped("The study was interrupted. Run the same command to resume.")


@contextlib.contextmanager
def interruptible() -> Iterator[Callable[[], bool]]:
    """Record SIGINT and SIGTERM for polling. A second SIGINT raises ``KeyboardInterrupt``."""
    seen: list[int] = []

    def note(number: int, _frame: FrameType | None) -> None:
        seen.append(number)
        if len(seen) > 1 and number == signal.SIGINT:
            raise KeyboardInterrupt

    before: dict[int, Any] = {}
    try:
        for number in (signal.SIGINT, signal.SIGTERM):
            before[number] = signal.signal(number, note)
    except ValueError:
        # Only the main thread can install signal handlers.
        pass
    try:
        yield lambda: bool(seen)
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


__all__ = ["FORMAT", "STOPPED", "Running", "begin", "open_study", "run_study"]
