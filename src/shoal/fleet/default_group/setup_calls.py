"""Match the script's collectives outside a fleet with those of the other workers.

Workers that start together are matched by order, as under torch, so each rank may call from another line.
Every part of a result also records where its call was made. A later worker can skip calls, because it finds
what the first workers have cached, so it is matched by that place. It only moves forward in the records, and
it contributes only to the first call that has no result yet.

Accelerate's barriers wait only for the workers that make no later call instead. Under torchrun, the gathers
of a pass over a prepared loader keep the workers in step. Here each worker reads that loader alone, so a slow
one can find the cache that another has just filled, and skip the barrier after it.
"""

from __future__ import annotations

import json
import sys
import zlib
from collections.abc import Sequence
from dataclasses import astuple, dataclass, replace
from functools import partial
from itertools import takewhile
from types import FrameType

from shoal._support.created_files import find_created_files
from shoal._support.worker_env import worker_env
from shoal.distributed.control.setup_client import SetupClient
from shoal.distributed.control.setup_payloads import gather_by_reference
from shoal.errors import UsageError
from shoal.fleet.script.caller import find_script_line

_BARRIER = "barrier()"
_ACCELERATE = "shoal.ports.accelerate.collectives:"
# Every call of a kind passes through the same lines of these, so they say nothing about its place.
_COLLECTIVE_FUNCTIONS = (
    *(
        f"shoal.fleet.default_group.{name}:"
        for name in ("setup_calls", "peers", "backend", "subgroups")
    ),
    "shoal.fleet.default_group.registration:",
    "shoal.fleet.default_group.torch_patches:_Functions.",
    "shoal.distributed.control.",
    _ACCELERATE,
    *(f"torch.distributed.{name}:" for name in ("distributed_c10d", "c10d_logger")),
    "accelerate.utils.",
)

Frame = tuple[str, int, int]
"""A function's module and name, a checksum of its code, and the running line, counted from its first."""


@dataclass(frozen=True)
class Call:
    """One worker's part in a collective.

    Attributes:
        label: the kind of collective, with the arguments that all workers must share.
        stack: the line that makes the call, and then its callers.
        checksum: that of the payload.
        has_skipped: whether the worker has not made some earlier call, other than a barrier.
    """

    label: str
    stack: Sequence[Frame]
    checksum: int
    worker: str
    is_from_accelerate: bool
    has_skipped: bool = False

    def count_shared_frames(self, other: Call) -> int:
        """Count from the innermost. If a file was edited during the run, its lines cannot be compared."""
        equal = (
            name == other_name and (code != other_code or line == other_line)
            for (name, code, line), (other_name, other_code, other_line) in zip(
                self.stack, other.stack, strict=False
            )
        )
        return sum(takewhile(bool, equal))

    def has_place_of(self, other: Call) -> bool:
        is_whole = self.count_shared_frames(other) == len(self.stack) == len(other.stack)
        return self.label == other.label and is_whole


@dataclass(frozen=True)
class Record:
    """The calls that have made one result, by rank. A rank that is gone or has moved on has none."""

    calls: dict[int, Call]

    @classmethod
    def parse(cls, notes: Sequence[str | None]) -> Record:
        return cls({rank: Call(*json.loads(note)) for rank, note in enumerate(notes) if note})

    @property
    def is_barrier(self) -> bool:
        return any(call.label == _BARRIER for call in self.calls.values())

    @property
    def is_optional(self) -> bool:
        """Whether it is a barrier that others may skip. Those with another call repeat that afterwards."""
        barriers = [call for call in self.calls.values() if call.label == _BARRIER]
        return bool(barriers) and all(c.is_from_accelerate or c.has_skipped for c in barriers)

    def list_like(self, call: Call) -> list[Call]:
        """Return the calls whose result a call of this kind could take."""
        if self.is_barrier and call.label != _BARRIER:
            return []
        return [other for other in self.calls.values() if other.label == call.label]


class SetupCalls:
    """One worker's collectives with the workers of ``client``."""

    def __init__(self, client: SetupClient) -> None:
        self._client = client
        self._records: list[Record] = []
        self._next = 0  # the first record that this worker has neither taken nor skipped

    def gather(self, payload: bytes) -> list[bytes | None]:
        """Return each rank's payload: None if its worker is gone, and empty if it skipped the call.

        Args:
            payload: starts with the call's label and a zero byte.

        Raises:
            UsageError: This call, or a peer's, follows skipped ones and is not one that the others make.
        """
        if (created := find_created_files()) is not None:
            created.note_collective()
        label = payload[: payload.index(b"\0")].decode()
        return gather_by_reference(
            partial(self._gather, label), payload, is_sharded=worker_env.is_sharded_run
        )

    def _gather(self, label: str, payload: bytes) -> list[bytes | None]:
        frames = _list_frames()
        inner = list(takewhile(lambda frame: frame[0].startswith(_COLLECTIVE_FUNCTIONS), frames))
        call = Call(
            label,
            stack=frames[len(inner) :],
            checksum=zlib.crc32(payload),
            worker=self._client.worker,
            is_from_accelerate=any(name.startswith(_ACCELERATE) for name, _, _ in inner),
        )
        record, parts = self._exchange(call, payload)
        if label == _BARRIER:
            return [payload] * len(parts) if record.is_optional else parts
        first_parts = parts
        while record.is_optional:
            record, parts = self._exchange(call, payload)
        if parts is not first_parts:
            is_agreed = b"" not in parts and len(record.list_like(call)) == len(record.calls)
            if not is_agreed:
                return first_parts  # The barrier was a different call after all.
        _check_skipping_workers(record)
        return parts

    def _exchange(self, call: Call, payload: bytes) -> tuple[Record, list[bytes | None]]:
        """Take a recorded result, or else join the first collective that has none."""
        while (number := self._find_recorded(call)) is None:
            number = len(self._records)
            has_skipped = not all(record.is_barrier for record in self._records[self._next :])
            note = json.dumps(astuple(replace(call, has_skipped=has_skipped)))
            notes, parts = self._client.gather(number, note, payload)
            self._records.append(record := Record.parse(notes))
            has_contributed = note in notes
            if has_contributed or not record.calls:
                # An additional barrier must not cost this worker the results that it has yet to take.
                if not (has_skipped and record.is_barrier):
                    self._next = number + 1
                return record, parts
            self._records += map(Record.parse, self._client.list_notes(number + 1))
        self._next = number + 1
        return self._records[number], self._client.gather(
            number, json.dumps(astuple(call)), payload
        )[1]

    def _find_recorded(self, call: Call) -> int | None:
        remaining = range(self._next, len(self._records))
        found = [
            n for n in remaining if any(map(call.has_place_of, self._records[n].list_like(call)))
        ]
        if found:
            # A loop makes its calls at one place, and this worker may have skipped some of its passes.
            return next((n for n in found if self._has_sent_same(n, call)), found[0])
        if call.label != _BARRIER:
            remaining = [n for n in remaining if not self._records[n].is_barrier]
        if remaining and self._is_reached_otherwise(remaining[0], call):
            return remaining[0]
        return None

    def _has_sent_same(self, number: int, call: Call) -> bool:
        recorded = self._records[number].calls.get(self._client.rank)
        return recorded is not None and recorded.checksum == call.checksum

    def _is_reached_otherwise(self, number: int, call: Call) -> bool:
        """Whether the next record has this call, although the script has taken another branch to it.

        A script that finds a checkpoint may make the same collective on another line. Once the records
        are complete and none has that place, the order decides, as under torch. Until then the call may
        be one that the others have yet to make, so the stacks or the payloads must show otherwise.
        """
        others = self._records[number].list_like(call)
        # No worker has taken the branches of an additional worker if the run started with only rank 0.
        if not others or call.label == _BARRIER or self._client.is_beyond_size:
            return bool(others)
        if any(call.has_place_of(c) for record in self._records for c in record.calls.values()):
            return False  # It is an earlier call, made once more.
        if self._client.has_ended():
            return True
        shared = max(map(call.count_shared_frames, others))
        return shared > 1 or (shared == 1 and self._has_sent_same(number, call))


def _check_skipping_workers(record: Record) -> None:
    """The order says nothing about a worker that has skipped calls, so its place must be a peer's."""
    calls = record.calls.values()
    for call in calls:
        if call.has_skipped and not any(c is not call and call.has_place_of(c) for c in calls):
            raise UsageError(
                f"The workers' collectives differ: {call.worker} called {call.label} where the workers "
                "that the run started with did not, so there is no result for it. This worker is at "
                f"{find_script_line()}. Make that call on the first workers too, and turn off any "
                "automatic resume of the script's own."
            )


def _list_frames() -> list[Frame]:
    """End with the innermost module's code, since what imports or runs it differs between workers."""
    frames: list[Frame] = []
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        code = frame.f_code
        name = f"{frame.f_globals.get('__name__')}:{code.co_qualname}"
        checksum = zlib.crc32(code.co_code + code.co_linetable)
        frames.append((name, checksum, (frame.f_lineno or 0) - code.co_firstlineno))
        frame = None if code.co_name == "<module>" else frame.f_back
    return frames
