"""Training and evaluation progress: the counters that all workers share."""

from __future__ import annotations

import copy
import enum
import hashlib
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import Any, NamedTuple

import torch

_STORED_AS = {"completed_epochs": "bodies"}
"""The fields of :class:`TrainingProgress` whose key in a state is not their name."""
_HEADER = struct.Struct("<Bqqq")


def extend_lineage(parent: str, *parts: object) -> str:
    """Return the next link of a hash chain. Workers with the same history get the same value."""
    text = "|".join((parent, *map(str, parts)))
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


class StopPoint(enum.IntEnum):
    """Where the worker that stopped the run was in its loop."""

    NONE = 0
    IN_EPOCH = 1
    BETWEEN_EPOCHS = 2


class MessageKind(enum.IntEnum):
    """What a worker contributes to an all-gather between steps."""

    READY = 0
    """Nothing. It is waiting for the next step."""
    STALE = 1
    """Nothing. It did not run the loop body for the last step."""
    CHUNK = 2
    """The result for the evaluation samples ``start`` to ``stop`` of ``total``."""
    VALUE = 3
    """A value for ``fleet.gather``."""
    CAN_UNDO = 4
    """As ``STALE``, but it has the state from before that step."""


class GatherMessage(NamedTuple):
    """One worker's part of an all-gather between steps.

    Messages describe themselves, so a worker that is not in the user's call can follow its progress.
    """

    kind: int
    start: int = 0
    stop: int = 0
    total: int = 0
    payload: bytes = b""

    def encode(self) -> bytes:
        return _HEADER.pack(self.kind, self.start, self.stop, self.total) + self.payload

    @classmethod
    def decode(cls, data: bytes) -> GatherMessage:
        kind, start, stop, total = _HEADER.unpack_from(data)
        return cls(kind, start, stop, total, data[_HEADER.size :])


@dataclass
class TopRecord:
    """What the code before an epoch's batches has read. See :mod:`shoal.fleet.recovery.epoch_top`.

    Attributes:
        is_open: whether that code has yet to reach the batches.
        values: the encoded states of parts from before it, by name.
        scores: the encoded results of its evaluations.
        goes_on: whether it reached the batches without asking for a stop.
    """

    epoch: int = -1
    is_open: bool = False
    values: dict[str, bytes] = field(default_factory=dict)
    scores: dict[str, bytes] = field(default_factory=dict)
    goes_on: bool = False

    def state_dict(self) -> dict[str, Any]:
        return {
            "epoch": self.epoch,
            "is_open": self.is_open,
            "values": _as_tensors(self.values),
            "scores": _as_tensors(self.scores),
            "goes_on": self.goes_on,
        }

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> TopRecord:
        values = _as_payloads(state["values"])
        scores = _as_payloads(state["scores"])
        return cls(state["epoch"], state["is_open"], values, scores, state["goes_on"])


@dataclass
class EvaluationState:
    """The progress of ``evaluate``, ``predict`` and ``gather``.

    Attributes:
        calls: finished calls.
        cursor: samples done in the current call.
        parts: its results so far, in sample order.
        finished: the last call's results. They are kept until the next training step, for a worker
            that missed the last round.
        top: the record of the current epoch's top.
        setup_scores: the encoded results of the evaluations before the loop, for joiners.
    """

    calls: int = 0
    cursor: int = 0
    parts: list[bytes] = field(default_factory=list)
    finished: list[bytes] = field(default_factory=list)
    top: TopRecord = field(default_factory=TopRecord)
    setup_scores: dict[str, bytes] = field(default_factory=dict)

    def add_round(self, messages: Sequence[GatherMessage]) -> None:
        """Apply one all-gather. Chunks after a gap are dropped and computed again."""
        results = [m.payload for m in messages if m.kind == MessageKind.VALUE]
        for message in messages:
            if message.kind == MessageKind.CHUNK and self.cursor == message.start < message.stop:
                self.parts.append(message.payload)
                self.cursor = message.stop
                if message.stop == message.total:
                    results = self.parts
        if results:
            self.finished, self.parts, self.cursor = results, [], 0
            self.calls += 1

    def state_dict(self) -> dict[str, Any]:
        return {
            "calls": self.calls,
            "cursor": self.cursor,
            "parts": [_as_tensor(part) for part in self.parts],
            "finished": [_as_tensor(part) for part in self.finished],
            "top": self.top.state_dict(),
            "setup_scores": _as_tensors(self.setup_scores),
        }

    def load_state_dict(self, values: dict[str, Any]) -> None:
        self.calls = int(values["calls"])
        self.cursor = int(values["cursor"])
        self.parts = [bytes(part.numpy()) for part in values["parts"]]
        self.finished = [bytes(part.numpy()) for part in values["finished"]]
        self.top = TopRecord.from_state(values["top"])
        self.setup_scores = _as_payloads(values["setup_scores"])


def _as_tensors(payloads: dict[str, bytes]) -> dict[str, torch.Tensor]:
    return {key: _as_tensor(payload) for key, payload in payloads.items()}


def _as_payloads(tensors: dict[str, torch.Tensor]) -> dict[str, bytes]:
    return {key: bytes(tensor.numpy()) for key, tensor in tensors.items()}


def _as_tensor(payload: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(payload), dtype=torch.uint8)


@dataclass
class TrainingProgress:
    """How far the run has come. Every field is equal on all workers after a commit.

    Attributes:
        commits: committed collectives of any kind; -1 before this worker has joined.
        lineage: hash chain over those commits.
        step: committed optimizer steps.
        cursor: committed samples, counted over all epochs.
        skipped: positions that were passed over because epochs ended early or changed their length.
        epoch_start_step: ``step`` at the start of the current epoch.
        data: what a reader needs to continue and verify the epoch's order.
        samples: positions per epoch; None before the first batch.
        seed: key of the data order.
        completed_epochs: epochs whose loop body has ended.
        row: hash chain over training steps, for merging the workers' metrics.
        fingerprint: of the training set, encoded; empty if it has none.
        migrated_fingerprint: that of :mod:`shoal.migrate.data_fingerprints`, until ``fingerprint`` is set.
        sets_differ: whether the training set has changed between epochs.
        workers: members of the last collective.
        stopped: whether ``fleet.stop`` has taken effect. A resume clears it.
        limits: the epochs, steps and samples of the script's current loop.
        catch_up_due: whether a catch-up precedes the next step (:mod:`shoal.fleet.checks.consistency`).
    """

    commits: int = -1
    lineage: str = ""
    step: int = 0
    cursor: int = 0
    skipped: int = 0
    epoch_start_step: int = 0
    data: dict[str, Any] = field(default_factory=dict[str, Any])
    samples: int | None = None
    seed: int = 0
    completed_epochs: int = 0
    row: str = ""
    fingerprint: str = ""
    migrated_fingerprint: list[float] = field(default_factory=list[float])
    sets_differ: bool = False
    workers: int = 0
    stopped: StopPoint = StopPoint.NONE
    limits: list[int | None] = field(default_factory=list)
    catch_up_due: bool = False

    @property
    def epoch(self) -> int:
        """The epoch that the cursor is in."""
        return self.position // self.samples if self.samples else self.completed_epochs

    @property
    def position(self) -> int:
        """The next sample's place in the data: ``epoch * samples + offset``."""
        return self.cursor + self.skipped

    @property
    def offset(self) -> int:
        """Samples committed in the current epoch."""
        return self.position % (self.samples or 1)

    def end_epoch(self) -> None:
        """Skip to the next epoch boundary, unless the cursor is at one."""
        self.skipped += -self.position % (self.samples or 1)
        self.epoch_start_step = self.step

    def resize_epochs(self, samples: int) -> None:
        """Set the positions per epoch, at an epoch boundary. The epoch's number stays."""
        if self.samples != samples:
            self.skipped = self.epoch * samples - self.cursor
        self.samples = samples

    def commit(self, *, token: str, cursor: int | None = None) -> None:
        """Count one collective. With ``cursor``, also count one optimizer step."""
        self.commits += 1
        self.lineage = extend_lineage(self.lineage, token, self.commits)
        if cursor is not None:
            self.step += 1
            self.cursor = cursor
            self.row = extend_lineage(self.row, token, self.step, cursor)

    def resume(self) -> None:
        """Clear what applied only to the workers that wrote the checkpoint."""
        self.stopped, self.catch_up_due, self.limits = StopPoint.NONE, False, []

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = {}
        for each in fields(self):
            state[_STORED_AS.get(each.name, each.name)] = copy.copy(getattr(self, each.name))
        state["stopped"] = int(self.stopped)
        return state

    def load_state_dict(self, values: dict[str, Any]) -> None:
        for each in fields(self):
            setattr(self, each.name, copy.copy(values[_STORED_AS.get(each.name, each.name)]))
        self.stopped = StopPoint(self.stopped)
