"""Count failures per device, and set aside the devices on which workers keep failing.

A device is a ``LOCAL_RANK``, which selects a worker's GPU. Under ``--share-gpus``, several devices stand for
one GPU. Each launcher decides about its own devices, and keeps that through a takeover. The supervisor only
collects the lists, and passes on the user's releases.
"""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from shoal.errors import UsageError
from shoal.launcher.membership.restart_policy import DeviceHistory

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
        self._histories: defaultdict[int, DeviceHistory] = defaultdict(DeviceHistory)

    def assign(self, name: str, running: Iterable[str], now: float) -> int:
        """Give a new worker the lowest device that is free, usable and past its backoff."""
        taken = {self._devices[other] for other in running} | self.set_aside.keys()
        taken |= {device for device, history in self._histories.items() if history.ready_at > now}
        self._devices[name] = next(device for device in itertools.count() if device not in taken)
        return self._devices[name]

    def find_history(self, name: str) -> DeviceHistory | None:
        """Return the history of a worker's device, if it was given one."""
        if name not in self._devices:
            return None
        return replace(self._histories[self._devices[name]], exclusion=self.find_exclusion(name))

    def store_history(self, name: str, history: DeviceHistory | None) -> None:
        """Keep the history that the decision about a worker's exit has returned."""
        if history is not None:
            self._histories[self._devices[name]] = history
            if history.exclusion != self.find_exclusion(name):
                self.exclude(name, history.exclusion)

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
            del self.set_aside[device]
            self._histories[device].failures = 0
        return len(released)

    def count_waiting(self, now: float) -> int:
        """Return the number of devices that are in their backoff."""
        return sum(history.ready_at > now for history in self._histories.values())

    def end_backoffs(self) -> None:
        """Call this before starting all missing workers at once."""
        for history in self._histories.values():
            history.ready_at = -math.inf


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
