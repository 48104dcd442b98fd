"""Disturb a run of any tool at chosen steps. The recorder holds its workers there meanwhile."""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.whole_result.launch import Launch, LaunchError, Program
from tests.whole_result.recorder import LIMIT_FILE, STEPS_FILE
from tests.whole_result.records import OWN_DIRECTORY, locate_records

KINDS = ("kill-first", "kill-last", "shrink", "grow", "stop")
_STOP_SECONDS = 1  # until the launcher has passed the signal on
_RESUMABLE = 75


@dataclass(frozen=True)
class Disturbance:
    """``step`` counts from 1 over all of the tool's training calls. None spreads them over the run."""

    kind: str
    step: int | None = None


def parse_disturbances(text: str) -> list[Disturbance]:
    """Parse ``all``, or a list such as ``kill-first@8,stop``. ``all`` has no resize."""
    kinds = [kind for kind in KINDS if kind not in ("shrink", "grow")]
    disturbances = []
    for item in kinds if text == "all" else text.split(","):
        kind, _, step = item.partition("@")
        if kind not in KINDS or (step and not step.isdigit()):
            raise ValueError(
                f"Expected KIND or KIND@STEP with one of {', '.join(KINDS)}, got {item}."
            )
        disturbances.append(Disturbance(kind, int(step) if step else None))
    return disturbances


def _read_lines(path: Path) -> list[dict]:
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return list(map(json.loads, lines))


def list_positions(directory: Path) -> list[tuple[int, int]]:
    """Return the number of the call and the framework's step, for each step of a recorded run."""
    rows = _read_lines(locate_records(directory) / STEPS_FILE)
    return sorted({tuple(row["position"]) for row in rows})


class DisturbedRun:
    """Each disturbance comes while all workers are at the start of a step, and is over before the next.

    Args:
        positions: those of the undisturbed run.
        announce: receives a line for each disturbance.
    """

    def __init__(
        self,
        program: Program,
        command: Sequence[str],
        directory: Path,
        positions: Sequence[tuple[int, int]],
        announce: Callable[[str], object],
    ) -> None:
        self._program = program
        self._command = command
        self._directory = directory
        self._positions = positions
        self._announce = announce
        self._records = locate_records(directory)
        self._run_dir = directory / OWN_DIRECTORY / "run"
        self._step = 1
        self._size = program.workers
        self._launch: Launch | None = None

    def run(self, disturbances: Sequence[Disturbance]) -> None:
        """Raise :class:`LaunchError` unless each has happened and the run has ended with exit code 0."""
        if not self._positions:
            raise LaunchError("The undisturbed run has taken no step that the recorder has seen.")
        self._program.prepare(self._directory)
        self._records.mkdir()
        self._allow(1)
        self._launch = self._program.start(self._command, self._directory)
        try:
            for number, disturbance in enumerate(disturbances, 1):
                spread = number * len(self._positions) // (len(disturbances) + 2)
                self._advance_to(max(self._step, disturbance.step or spread))
                self._announce(f"{disturbance.kind} in step {self._step} of {len(self._positions)}")
                self._apply(disturbance.kind)
            (self._records / LIMIT_FILE).unlink()
            self._launch.wait()
        finally:
            self._launch.stop()

    def _apply(self, kind: str) -> None:
        before = self._list_pids()
        if kind == "stop":
            self._stop_and_resume()
            return
        if kind.startswith("kill"):
            victim = before[0 if kind == "kill-first" else -1]
            os.kill(victim, signal.SIGKILL)
            self._wait_until(lambda: self._has_exited(victim), "the worker's exit")
        else:
            self._size += 1 if kind == "grow" else -1
            self._running.call_shoal("resize", str(self._run_dir.resolve()), str(self._size))
        self._await_restart(set(before))

    def _await_restart(self, before: set[int]) -> None:
        """All ranks of a ``Trainer`` exit, and new ones begin the same step."""
        self._wait_until(lambda: all(map(self._has_exited, before)), "the ranks' exit")
        self._advance_to(self._step)
        self._forget(before)

    def _stop_and_resume(self) -> None:
        launch = self._running
        launch.process.send_signal(signal.SIGTERM)
        time.sleep(_STOP_SECONDS)
        while launch.process.poll() is None:
            self._allow(self._step + 1)
            self._wait_until(
                lambda: launch.process.poll() is not None or self._list_pids(), "its stop"
            )
        launch.wait(_RESUMABLE)
        self._forget({int(path.stem) for path in self._records.glob("*.pkl")})
        (self._records / STEPS_FILE).unlink()
        self._allow(self._step + 1)
        command = list(self._command)
        command[command.index("--workers") + 1] = str(self._size)
        command.insert(command.index("run") + 1, "--resume")
        self._launch = self._program.start(command, self._directory)

    @property
    def _running(self) -> Launch:
        assert self._launch is not None
        return self._launch

    def _allow(self, step: int) -> None:
        """Let the workers go on until they begin this step."""
        if step > len(self._positions):
            raise LaunchError(
                f"The tool's {len(self._positions)} steps are too few for these disturbances. "
                "Allow about 6 for each."
            )
        self._step = step
        draft = self._records / f"{LIMIT_FILE}.draft"
        draft.write_text(json.dumps(self._positions[step - 1]))
        draft.replace(self._records / LIMIT_FILE)

    def _advance_to(self, step: int) -> None:
        self._allow(step)
        self._wait_until(lambda: len(self._list_pids()) == self._size, f"step {step}")

    def _list_pids(self) -> list[int]:
        """Return the workers that have begun the current step, by rank."""
        position = list(self._positions[self._step - 1])
        rows = _read_lines(self._records / STEPS_FILE)
        ranks = {row["pid"]: row["rank"] for row in rows if row["position"] == position}
        return sorted((pid for pid in ranks if not self._has_exited(pid)), key=ranks.__getitem__)

    @staticmethod
    def _has_exited(pid: int) -> bool:
        try:
            return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
        except (FileNotFoundError, ProcessLookupError):
            return True

    def _forget(self, pids: set[int]) -> None:
        """The values that count are those of the processes that end the script."""
        for pid in pids:
            (self._records / f"{pid}.pkl").unlink(missing_ok=True)

    def _wait_until(self, condition: Callable[[], object], what: str) -> None:
        launch = self._running
        while not condition():
            if launch.process.poll() is not None and not condition():
                raise launch.explain(f"exited with {launch.process.returncode} before {what}")
            if launch.is_overdue:
                raise launch.explain(f"has not reached {what} in time")
            time.sleep(0.1)
