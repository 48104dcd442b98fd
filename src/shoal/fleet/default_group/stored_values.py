"""Warn where a rank or a world size that the script stored before training may enter a result.

Most scripts store both, and need them only for their set-up and for rank 0's output. shoal cannot see a stored
number being used. So after a resize it watches the places that need the present one: a collective, unless one
of the functions that make it asks ``torch.distributed`` again, and a loss that is multiplied by the old size.
"""

from __future__ import annotations

import logging
import re
import sys
import traceback
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from types import CodeType

import torch
from torch import Tensor

from shoal._support.torch_internals import input_metadata_of, saved_factor_of
from shoal.data.sampler_shares import has_followers
from shoal.fleet.script.caller import describe_frame, find_script_line, list_frames

_log = logging.getLogger(__name__)

GETTERS = ("get_rank", "get_world_size", "rank", "size")
"""The functions of torch, and of the script's wrappers, that return either value."""

_SUM = re.compile(r"(?:all_)?reduce\((\w+)\[\d+\], SUM\)")
_BY_RANK = ("all_gather", "gather(", "gather_object", "scatter", "reduce_scatter", "all_to_all")
_MAX_LOSS_NODES = 64
_MAX_TOTALS_BYTES = 256


@dataclass(frozen=True)
class StoredValue:
    """What the set-up read at ``lines``, and what the fleet has ``now``."""

    value: int
    now: int
    lines: Sequence[str]


@dataclass
class _Call:
    """One line's collectives since the last commit.

    Attributes:
        callers: the functions that were running.
        is_in_step: whether a call preceded its step's commit.
        has_count: whether each sum had a whole number in it, by which the script can divide the others.
    """

    name: str
    function: CodeType
    callers: set[CodeType] = field(default_factory=set[CodeType])
    is_in_step: bool = False
    has_count: bool = True


class StoredValueCheck:
    """Gives at most one warning for the ``"rank"``, and one for the ``"world size"``."""

    def __init__(self) -> None:
        self._outdated: dict[str, StoredValue] = {}
        self._reported: set[str] = set()
        self._readers: dict[str, set[CodeType]] = {"rank": set(), "world size": set()}
        self._calls: dict[str, _Call] = {}

    @property
    def is_watching(self) -> bool:
        """Whether a stored value is outdated, and has had no warning."""
        return bool(self._outdated)

    def follow(self, what: str, stored: StoredValue) -> None:
        """Call this whenever the workers may have changed."""
        if stored.lines and stored.value != stored.now and what not in self._reported:
            self._outdated[what] = stored
        elif what in self._outdated:
            self.check_calls()
            self._outdated.pop(what, None)

    def note_read(self, what: str) -> None:
        """Note the function that asks for the present value, unless a collective has needed it."""
        if what not in self._outdated:
            return
        *_, called, frame = list_frames()
        if called.f_code.co_name in GETTERS:
            while frame.f_code.co_name in GETTERS and frame.f_back:
                frame = frame.f_back
            self._readers[what].add(frame.f_code)

    def note_collective(
        self, call: str, payload: bytes, *, is_in_step: bool, is_evaluating: bool
    ) -> None:
        if not self._outdated:
            return
        summed = _SUM.fullmatch(call)
        if not (summed or call.startswith(_BY_RANK)):
            return
        frame = list_frames()[-1]
        new = _Call(call.partition("(")[0], frame.f_code)
        noted = self._calls.setdefault(describe_frame(frame), new)
        noted.callers.update(each.f_code for each, _ in traceback.walk_stack(sys._getframe()))
        noted.is_in_step |= is_in_step
        # Without such a sampler, the script may have divided its validation set by the stored size.
        noted.has_count &= has_followers() or not is_evaluating
        noted.has_count &= summed is not None and _has_count(payload, summed[1])

    def check_calls(self) -> None:
        """Call this at each commit and at the end, since a script may read the size after its collective."""
        calls, self._calls = self._calls, {}
        counting = {call.function for call in calls.values() if call.has_count}
        by_rank = [
            line for line, c in calls.items() if c.is_in_step and c.name.startswith(_BY_RANK)
        ]
        for line, call in calls.items():
            # In a step, a count of tokens or boxes still has to be divided among the workers.
            is_mean_by_count = call.function in counting and not call.is_in_step
            if not is_mean_by_count and call.callers.isdisjoint(self._readers["world size"]):
                self.warn("world size", f"the code around {call.name} at {line}")
        if by_rank and all(
            calls[line].callers.isdisjoint(self._readers["rank"]) for line in by_rank
        ):
            self.warn("rank", f"the code around {calls[by_rank[0]].name} at {by_rank[0]}")

    def check_loss(self, loss: Tensor) -> None:
        stored = self._outdated.get("world size")
        if stored is not None and stored.value in _list_factors(loss):
            self.warn("world size", f"the factor on the loss of {find_script_line()}")

    def warn(self, what: str, user: str) -> None:
        """Report that ``user`` may depend on a value, if that is outdated."""
        if (stored := self._outdated.pop(what, None)) is None:
            return
        self._reported.add(what)
        _log.warning(
            "The %s is now %d, but the script read %d before training, at %s. If %s uses that value, "
            "its result is wrong. Call torch.distributed.get_%s() at each use.",
            what,
            stored.now,
            stored.value,
            ", ".join(stored.lines),
            user,
            what.replace(" ", "_"),
        )


def _has_count(payload: bytes, dtype: str) -> bool:
    """Whether a few summed values are all zero, or have a whole number among them."""
    if not 0 < len(payload) <= _MAX_TOTALS_BYTES:
        return False
    values = torch.frombuffer(bytearray(payload), dtype=getattr(torch, dtype)).tolist()
    return not any(values) or any(value and abs(value) % 1 == 0 for value in values)


def _list_factors(loss: Tensor) -> Iterator[float]:
    """Yield the constants by which a loss or its terms were multiplied after their reduction."""
    nodes = [loss.grad_fn] if loss.grad_fn else []
    for node in nodes:
        if len(nodes) > _MAX_LOSS_NODES:
            return
        if any(torch.Size(each.shape).numel() != 1 for each in input_metadata_of(node)):
            continue
        parents = [parent for parent, _ in node.next_functions]
        nodes += filter(None, parents)
        if node.name().startswith("MulBackward") and parents[0] and not any(parents[1:]):
            factor = saved_factor_of(node)
            if (
                not isinstance(factor, Tensor) or factor.is_cpu
            ):  # Reading a GPU's would wait for it.
                yield abs(factor.item() if isinstance(factor, Tensor) else factor)
