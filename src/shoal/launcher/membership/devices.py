"""Count failures per device, and set aside the devices on which workers keep failing.

A device is a ``LOCAL_RANK``, which selects a worker's GPU. Each launcher decides about its own devices, and
keeps that through a takeover. The supervisor only collects the lists, and passes on the user's releases.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from shoal.errors import UsageError
from shoal.launcher.membership.restart_policy import compute_delay

_MAX_REASON_CHARACTERS = 400
# A launcher that has not reported for this long is taken to have exited.
_GONE_SECONDS = 10.0


class DeviceHealth:
    """The devices of one machine. Times are monotonic.

    Attributes:
        set_aside: By device, its number, its last ``worker`` and the ``reason``.
    """

    def __init__(self) -> None:
        self.set_aside: dict[int, dict[str, Any]] = {}
        self._devices: dict[str, int] = {}
        self._failures: Counter[int] = Counter()
        self._furthest: dict[int, tuple[float, ...]] = {}
        self._latest: dict[int, tuple[float, ...]] = {}
        self._ready_at: dict[int, float] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._devices

    def assign(self, name: str, running: Iterable[str], now: float) -> int:
        """Give a new worker the lowest device that is free, usable and past its backoff."""
        taken = {self._devices[other] for other in running} | self.set_aside.keys()
        taken |= {device for device, ready_at in self._ready_at.items() if ready_at > now}
        self._devices[name] = next(device for device in itertools.count() if device not in taken)
        return self._devices[name]

    def schedule_restart(
        self, name: str, now: float, *, reached: Sequence[float], error: str, max_restarts: int
    ) -> float | None:
        """Record a worker's failure, and return when its replacement may start, or None for never.

        Only progress on this device clears its count. Time does not, since one hang takes minutes.

        Args:
            reached: See :func:`~shoal.launcher.membership.restart_policy.measure_progress`.
        """
        device = self._devices[name]
        if device in self.set_aside:
            return None
        if reached and self._record_progress(device, *reached):
            self._failures[device] = 0
            return now if max_restarts else None
        count = self._failures[device] = self._failures[device] + 1
        if count <= max_restarts:
            self._ready_at[device] = now + compute_delay(count)
            return self._ready_at[device]
        if max_restarts:  # A single failure says nothing about the device.
            self.exclude(name, f"{count} workers in a row failed on it. The last one: {error}")
        return None

    def _record_progress(self, device: int, fleet: float, first: float, last: float) -> bool:
        """Return whether a failed worker did more than repeat the steps of those before it.

        After a rollback, it is enough that it began where the previous one had failed. A crash that recurs
        at one step never does that, since each attempt begins at a checkpoint before it.
        """
        furthest = self._furthest.get(device, ())
        has_continued = first < last and (fleet, first) >= self._latest.get(device, ())
        self._latest[device] = fleet, last
        self._furthest[device] = max(furthest, (fleet, last))
        return has_continued or (fleet, last) > furthest

    def clear_failures(self, name: str) -> None:
        """Record that a worker has trained, and exited without a failure."""
        if name in self._devices:
            self._failures[self._devices[name]] = 0

    def delay(self, name: str, until: float) -> None:
        """Keep a worker's device free until then, without counting a failure."""
        self._ready_at[self._devices[name]] = until

    def find_exclusion(self, name: str) -> str:
        """Return why a worker's device is set aside, or "" if it is not."""
        row = self.set_aside.get(self._devices.get(name, -1))
        return row["reason"] if row else ""

    def exclude(self, name: str, reason: str) -> None:
        """Set aside the device of a worker that is not replaced, so that no other replacement gets it."""
        if (device := self._devices.get(name)) is not None:
            reason = reason.removeprefix("shoal: ")[:_MAX_REASON_CHARACTERS]
            self.set_aside[device] = {"device": device, "worker": name, "reason": reason}

    def release(self, devices: Iterable[int]) -> int:
        """Use these devices again, and return how many of them were set aside."""
        released = self.set_aside.keys() & devices
        for device in released:
            del self.set_aside[device], self._failures[device]
        return len(released)

    def count_waiting(self, now: float) -> int:
        """Return the number of devices that are in their backoff."""
        return sum(ready_at > now for ready_at in self._ready_at.values())

    def end_backoffs(self) -> None:
        """Call this before starting all missing workers at once."""
        self._ready_at.clear()


@dataclass
class _Launcher:
    machine: str
    reported_at: float = 0.0
    rows: dict[int, Mapping[str, Any]] = field(default_factory=dict)
    releases: set[int] = field(default_factory=set)


class SetAsideTable:
    """The supervisor's view of all launchers' :attr:`DeviceHealth.set_aside`. Thread-safe.

    Args:
        put_event: Takes a worker's name and an event.
    """

    def __init__(
        self,
        put_event: Callable[[str, dict[str, object]], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._put_event = put_event
        self._clock = clock
        self._lock = threading.RLock()
        self._launchers: dict[str, _Launcher] = {}

    def update(
        self, launcher_id: str, machine: str, rows: Iterable[Mapping[str, Any]]
    ) -> list[int]:
        """Take a launcher's list, and return the devices to release. They repeat until it has done so."""
        current = {row["device"]: row for row in rows}
        with self._lock:
            launcher = self._launchers.pop(launcher_id, _Launcher(machine))
            for key, other in list(self._launchers.items()):
                if other.machine == machine and self._is_gone(other):  # It was started again.
                    del self._launchers[key]
            for device, row in launcher.rows.items():
                if current.get(device) != row:
                    launcher.releases.discard(device)
                    event: dict[str, object] = {
                        "kind": "device_released",
                        "machine": machine,
                        "device": device,
                    }
                    self._put_event(row["worker"], event)
            for device, row in current.items():
                if launcher.rows.get(device) != row:
                    self._put_event(
                        row["worker"], {**row, "kind": "device_set_aside", "machine": machine}
                    )
            launcher.rows = current
            launcher.reported_at = self._clock()
            if current:
                self._launchers[launcher_id] = launcher
            return sorted(launcher.releases)

    def list_rows(self) -> list[dict[str, Any]]:
        """Describe each device. One whose launcher ``has_left`` returns when that is started again."""
        with self._lock:
            return [
                {**row, "machine": launcher.machine, "has_left": self._is_gone(launcher)}
                for launcher in sorted(self._launchers.values(), key=lambda one: one.machine)
                for _, row in sorted(launcher.rows.items())
            ]

    def request_release(self, target: str) -> list[str]:
        """Release ``MACHINE:DEVICE``, all devices of ``MACHINE``, or all if it is empty. Return their names."""
        with self._lock:
            known = [
                (f"{launcher.machine}:{device}", launcher, device)
                for launcher in self._launchers.values()
                for device in launcher.rows
            ]
            released: list[str] = []
            gone: set[str] = set()
            for name, launcher, device in known:
                if target not in ("", name, launcher.machine):
                    continue
                if self._is_gone(launcher):
                    gone.add(launcher.machine)
                else:
                    launcher.releases.add(device)
                    released.append(name)
        if released:
            return sorted(released)
        if gone:
            machines = ", ".join(sorted(gone))
            raise UsageError(
                f"The launcher on {machines} has left. Repeat its `shoal run` command."
            )
        if not known:
            raise UsageError("No device is set aside.")
        names = ", ".join(sorted(name for name, _, _ in known))
        raise UsageError(f"{target} is not set aside. These devices are: {names}.")

    def _is_gone(self, launcher: _Launcher) -> bool:
        return self._clock() - launcher.reported_at > _GONE_SECONDS
