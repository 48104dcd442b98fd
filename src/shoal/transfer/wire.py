"""What travels: the bytes of some named tensors as one long array, in blocks with a checksum each.

A snapshot is described by a JSON document (:class:`About`):

    {"format": 1, "key": KEY, "wire": "fp32", "parts": [[name, dtype, dtype on the wire, [sizes]], ...],
     "total_bytes": N, "block_bytes": 1048576, "checksums": [CRC-32 of each block, ...],
     "digest": BLAKE2b of all of the above, "shared": {"boot": ..., "name": ...} or null}

The N bytes are those of the parts in that order, contiguous, without padding, in the machine's order
(the same on all workers of a run). ``wire`` is ``"fp32"``: every tensor as it is; or ``"bf16"``:
float32 and float64 tensors are rounded to bfloat16 (to nearest, ties to even: a relative error of at
most 2^-8) and widened again by the receiver; all other dtypes travel as they are.

CRC-32 finds what a network or a memory does by accident. It does not defend against a peer that has
the run's token and lies.
"""

from __future__ import annotations

import hashlib
import json
import re
import zlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate
from math import prod
from typing import Any

import torch
from torch import Tensor

from shoal.errors import UsageError
from shoal.transfer.serialization import DTYPES, TransferError

BLOCK_BYTES = 2**20
# A description has some tens of bytes per tensor and per MiB: no more than this is read of it.
ABOUT_LIMIT_BYTES = 64 * 2**20
WIRES = ("fp32", "bf16")
_FORMAT = 1
_KEY = re.compile(r"[A-Za-z0-9._:-]{1,200}")


def checked_key(key: str) -> str:
    """``key``, if it can name a snapshot.

    Raises:
        UsageError: it is empty, too long, or has other characters than letters, digits, ``.``, ``_``,
            ``:`` and ``-``.
    """
    if not _KEY.fullmatch(key):
        raise UsageError(
            f"key = {key!r}; a snapshot's name has 1 to 200 letters, digits and characters of '._:-'"
        )
    return key


@dataclass(frozen=True, kw_only=True)
class Place:
    """Where a snapshot's bytes also lie: a file in shared memory.

    Args:
        boot: identity of the machine's running kernel.
        name: the file's name, with 128 random bits: whoever finds it has the same shared memory.
    """

    boot: str
    name: str


@dataclass(frozen=True, kw_only=True)
class Part:
    """One tensor of a snapshot.

    Args:
        name: its name.
        dtype: what the receiver gets.
        wire_dtype: what travels.
        shape: its sizes.
    """

    name: str
    dtype: torch.dtype
    wire_dtype: torch.dtype
    shape: tuple[int, ...]

    @property
    def length_bytes(self) -> int:
        """Bytes on the wire."""
        return prod(self.shape) * self.wire_dtype.itemsize


@dataclass(frozen=True, kw_only=True)
class About:
    """The description of a snapshot.

    Args:
        key: its name.
        wire: format of the bytes, one of :data:`WIRES`.
        parts: its tensors, in the order of their bytes.
        checksums: CRC-32 of each block of :data:`BLOCK_BYTES` (the last one may be shorter).
        place: where the bytes also lie, None if only the network has them.
    """

    key: str
    wire: str
    parts: tuple[Part, ...]
    checksums: tuple[int, ...]
    place: Place | None = None

    @cached_property
    def total_bytes(self) -> int:
        """Payload: bytes of all parts on the wire."""
        return sum(part.length_bytes for part in self.parts)

    @property
    def blocks(self) -> int:
        """Number of blocks."""
        return len(self.checksums)

    @cached_property
    def digest(self) -> str:
        """32 hexadecimal digits that stand for key, format, tensors and all bytes."""
        return hashlib.blake2b(
            json.dumps(self._essence(), separators=(",", ":")).encode(), digest_size=16
        ).hexdigest()

    def span(self, block: int) -> tuple[int, int]:
        """First byte of a block, and the one after its last."""
        start = block * BLOCK_BYTES
        return start, min(start + BLOCK_BYTES, self.total_bytes)

    def placed(self, place: Place) -> About:
        """The same, with the place where the bytes also lie."""
        return replace(self, place=place)

    def to_json(self) -> bytes:
        """The document that travels."""
        shared = None if self.place is None else {"boot": self.place.boot, "name": self.place.name}
        document = {**self._essence(), "digest": self.digest, "shared": shared}
        return json.dumps(document, separators=(",", ":")).encode()

    @staticmethod
    def from_json(text: bytes) -> About:
        """Read a document.

        Raises:
            TransferError: it is malformed or contradicts itself.
        """
        try:
            document = json.loads(text)
            about = _about(document)
            claimed = (document["format"], document["block_bytes"], document["total_bytes"])
            digest = document["digest"]
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            raise TransferError(f"the description of a snapshot is malformed: {error!r}") from error
        if claimed != (_FORMAT, BLOCK_BYTES, about.total_bytes):
            raise TransferError(
                f"a snapshot of format, block and total bytes {claimed} is announced; "
                f"{(_FORMAT, BLOCK_BYTES, about.total_bytes)} is expected"
            )
        if about.blocks != block_count(about.total_bytes):
            raise TransferError(
                f"{about.blocks} checksums are announced for {about.total_bytes} bytes; "
                f"{block_count(about.total_bytes)} are expected"
            )
        if about.digest != digest:
            raise TransferError("the description of a snapshot does not have the digest it claims")
        return about

    def _essence(self) -> dict[str, object]:
        return {
            "format": _FORMAT,
            "key": self.key,
            "wire": self.wire,
            "parts": [
                [part.name, _short(part.dtype), _short(part.wire_dtype), list(part.shape)]
                for part in self.parts
            ],
            "total_bytes": self.total_bytes,
            "block_bytes": BLOCK_BYTES,
            "checksums": list(self.checksums),
        }


class Flat:
    """The bytes of some tensors as one long array, without a copy.

    Args:
        tensors: contiguous, on the CPU.
    """

    def __init__(self, tensors: Iterable[Tensor]):
        held = [tensor for tensor in tensors if tensor.numel()]
        self._views = [_view(tensor) for tensor in held]
        ends = list(accumulate(len(view) for view in self._views))
        self._starts = [0, *ends[:-1]] if ends else []
        self.length_bytes = ends[-1] if ends else 0

    def pieces(self, start: int, stop: int) -> Iterator[memoryview]:
        """The bytes from ``start`` up to ``stop``, as one writable view per tensor they touch."""
        index = bisect_right(self._starts, start) - 1
        while start < stop:
            view, first = self._views[index], self._starts[index]
            piece = view[start - first : stop - first]
            yield piece
            start += len(piece)
            index += 1

    def checksum(self, start: int, stop: int) -> int:
        """CRC-32 of the bytes from ``start`` up to ``stop``."""
        value = 0
        for piece in self.pieces(start, stop):
            value = zlib.crc32(piece, value)
        return value


def block_count(total_bytes: int) -> int:
    """How many blocks that many bytes have."""
    return -(-total_bytes // BLOCK_BYTES)


def parts_of(tensors: Mapping[str, Tensor], wire: str) -> tuple[Part, ...]:
    """Describe tensors that are to be served.

    Args:
        tensors: dense, contiguous, on the CPU.
        wire: one of :data:`WIRES`.

    Raises:
        UsageError: ``wire`` is unknown.
        TypeError: a tensor is on another device, not contiguous, or of a dtype that cannot travel.
    """
    if wire not in WIRES:
        raise UsageError(f"wire = {wire!r}; it is one of {', '.join(WIRES)}")
    parts: list[Part] = []
    for name, tensor in tensors.items():
        check_tensor(name, tensor)
        rounded = wire == "bf16" and tensor.dtype in (torch.float32, torch.float64)
        wire_dtype = torch.bfloat16 if rounded else tensor.dtype
        parts.append(
            Part(name=name, dtype=tensor.dtype, wire_dtype=wire_dtype, shape=tuple(tensor.shape))
        )
    return tuple(parts)


def check_tensor(name: str, tensor: Tensor) -> None:
    """Raise TypeError unless the tensor's bytes can be sent from, or received, where they lie."""
    if (
        tensor.layout != torch.strided
        or tensor.device.type != "cpu"
        or _short(tensor.dtype) not in DTYPES
        or not tensor.is_contiguous()
        or tensor.is_conj()
        or tensor.is_neg()
    ):
        raise TypeError(
            f"{name} is a {tensor.layout} tensor of {tensor.dtype} on {tensor.device} with strides "
            f"{tensor.stride() if tensor.layout == torch.strided else None}; weights travel from "
            f"dense, contiguous CPU tensors of {', '.join(DTYPES)}; copy it into one first"
        )


def described(key: str, wire: str, parts: Sequence[Part], flat: Flat) -> About:
    """Compute the checksums of a snapshot's bytes."""
    total = flat.length_bytes
    spans = ((start, min(start + BLOCK_BYTES, total)) for start in range(0, total, BLOCK_BYTES))
    checksums = tuple(flat.checksum(start, stop) for start, stop in spans)
    return About(key=key, wire=wire, parts=tuple(parts), checksums=checksums)


def _about(document: Any) -> About:
    """The description a document holds; ValueError, KeyError or TypeError where it is malformed."""
    parts: list[Part] = []
    for name, dtype, wire_dtype, shape in document["parts"]:
        if type(name) is not str or not all(type(size) is int and size >= 0 for size in shape):
            raise ValueError(f"part {name!r} with sizes {shape!r}")
        parts.append(
            Part(name=name, dtype=DTYPES[dtype], wire_dtype=DTYPES[wire_dtype], shape=tuple(shape))
        )
    key, wire, checksums = document["key"], document["wire"], document["checksums"]
    if type(key) is not str or wire not in WIRES or any(type(crc) is not int for crc in checksums):
        raise ValueError("key, wire or checksums")
    if len({part.name for part in parts}) < len(parts):
        raise ValueError("two parts have the same name")
    shared = document["shared"]
    place = None
    if shared is not None:
        place = Place(boot=shared["boot"], name=shared["name"])
        if type(place.boot) is not str or type(place.name) is not str:
            raise ValueError("shared")
    return About(key=key, wire=wire, parts=tuple(parts), checksums=tuple(checksums), place=place)


def _short(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _view(tensor: Tensor) -> memoryview:
    return memoryview(tensor.detach().reshape(-1).view(torch.uint8).numpy())  # pyright: ignore
