"""How a state travels between workers: a JSON skeleton and the tensors' raw bytes.

    8 bytes   b"SHOALST1"
    8 bytes   length of the skeleton, little-endian
    ...       skeleton, JSON: {"tensors": [[dtype, [sizes]], ...], "tree": ...}
    ...       the bytes of each tensor, in that order, contiguous, without padding

In the tree ``["x", i]`` is tensor i, ``["l", ...]`` a list, ``["t", ...]`` a tuple and
``["d", [key, value], ...]`` a dict, whose integer keys thus stay integers. Nothing is unpickled, and
all lengths are checked against the skeleton before memory is taken. Bytes are in the machine's
order, which is the same on all workers of a run (the elastic world checks it).
"""

from __future__ import annotations

import hashlib
import json
import re
import zlib
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from io import BytesIO
from itertools import accumulate
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor

from shoal.errors import ShoalError, UsageError

Tree = (
    Tensor
    | int
    | float
    | str
    | bool
    | None
    | Sequence["Tree"]
    | Mapping[str, "Tree"]
    | Mapping[int, "Tree"]
)


_MAGIC = b"SHOALST1"
_PREFIX_BYTES = 16
_HEAD = "head"
# A skeleton has some tens of bytes per tensor: this admits millions of them and no absurd claim.
_SKELETON_LIMIT_BYTES = 256 * 2**20

DTYPES: dict[str, torch.dtype] = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in (
        torch.float16,
        torch.bfloat16,
        torch.float32,
        torch.float64,
        torch.float8_e4m3fn,
        torch.float8_e5m2,
        torch.int8,
        torch.int16,
        torch.int32,
        torch.int64,
        torch.uint8,
        torch.uint16,
        torch.uint32,
        torch.uint64,
        torch.bool,
        torch.complex64,
        torch.complex128,
    )
}
"""The dtypes that travel, by the names that they travel under."""

# Fills a buffer's beginning and returns how many bytes it wrote; 0 means that no more will come.
ReadInto = Callable[[memoryview], int]


class TransferError(ShoalError):
    """A state that was cut off, malformed, refused or unreachable; nothing of it is used."""


@dataclass(frozen=True, kw_only=True)
class Payload:
    """A tree made ready to be sent; it refers to the tree's tensors and copies none of them.

    Args:
        head: prefix and skeleton.
        tensors: what follows, in order.
        length_bytes: length of the whole.
    """

    head: bytes
    tensors: tuple[Tensor, ...]
    length_bytes: int

    def chunks(self) -> Iterator[bytes | memoryview]:
        """The bytes to send, piece by piece.

        A tensor on another device, or not contiguous, is copied when its turn comes and freed
        before the next one.
        """
        yield self.head
        for tensor in self.tensors:
            if tensor.numel():
                yield _view(tensor.detach().to("cpu").contiguous())

    def parts(self) -> dict[str, Tensor]:
        """The same bytes as named tensors, contiguous and on the CPU; :func:`joined` is the inverse."""
        head = torch.frombuffer(bytearray(self.head), dtype=torch.uint8)
        tensors = (tensor.detach().to("cpu").contiguous() for tensor in self.tensors)
        return {_HEAD: head, **{str(i): tensor for i, tensor in enumerate(tensors)}}


def encode(tree: Tree) -> Payload:
    """Make ``tree`` ready to be sent.

    Args:
        tree: tensors, numbers, strings, None, and lists, tuples and dicts of them; keys are strings
            or integers.

    Returns:
        The payload; changing a tensor of the tree before it is sent changes what is sent.

    Raises:
        TypeError: something else is in the tree; the text says where.
    """
    tensors: list[Tensor] = []
    packed = _pack(tree, tensors, "state")
    described = [[str(t.dtype).removeprefix("torch."), list(t.shape)] for t in tensors]
    skeleton = json.dumps({"tensors": described, "tree": packed}, separators=(",", ":")).encode()
    head = _MAGIC + len(skeleton).to_bytes(8, "little") + skeleton
    raw = sum(t.numel() * t.element_size() for t in tensors)
    return Payload(head=head, tensors=tuple(tensors), length_bytes=len(head) + raw)


def decode(read_into: ReadInto, length_bytes: int) -> Tree:
    """Read one payload.

    Args:
        read_into: where its bytes come from.
        length_bytes: the length the sender announced.

    Returns:
        The tree; its tensors are on the CPU, writable and own their memory.

    Raises:
        TransferError: the bytes ended early, or contradict the skeleton or the length announced.
    """
    described, packed, size = _read_head(read_into, length_bytes)
    raw = sum(prod(shape) * dtype.itemsize for dtype, shape in described)
    if size + raw != length_bytes:
        raise TransferError(f"the skeleton announces {size + raw} bytes, the sender {length_bytes}")
    tensors: list[Tensor] = []
    for dtype, shape in described:
        tensor = torch.empty(shape, dtype=dtype)
        if tensor.numel():
            _fill(read_into, _view(tensor))
        tensors.append(tensor)
    return _tree(packed, tensors)


def joined(parts: Mapping[str, Tensor]) -> Tree:
    """The tree of which these are the parts; its tensors are those given.

    Args:
        parts: as :meth:`Payload.parts` gives them.

    Raises:
        TransferError: they do not belong together.
    """
    head = parts.get(_HEAD)
    if head is None or head.dtype != torch.uint8 or not head.numel():
        raise TransferError("a state came without its skeleton")
    described, packed, size = _read_head(BytesIO(_view(head)).readinto, head.numel())
    tensors = [parts[name] for name in map(str, range(len(parts) - 1)) if name in parts]
    if size != head.numel() or described != [(t.dtype, list(t.shape)) for t in tensors]:
        raise TransferError("a state's tensors are not those that its skeleton announces")
    return _tree(packed, tensors)


def _read_head(
    read_into: ReadInto, length_bytes: int
) -> tuple[list[tuple[torch.dtype, list[int]]], object, int]:
    """Dtype and shape of each tensor, the packed tree, and how long prefix and skeleton are."""
    if length_bytes < _PREFIX_BYTES:
        raise TransferError(f"a state of {length_bytes} bytes is announced; it has at least 16")
    prefix = _take(read_into, _PREFIX_BYTES)
    if prefix[:8] != _MAGIC:
        raise TransferError(f"a state begins with {bytes(prefix[:8])!r}; {_MAGIC!r} is expected")
    size = int.from_bytes(prefix[8:], "little")
    if size > min(length_bytes - _PREFIX_BYTES, _SKELETON_LIMIT_BYTES):
        raise TransferError(f"a skeleton of {size} bytes does not fit into {length_bytes} bytes")
    return *_skeleton(bytes(_take(read_into, size))), _PREFIX_BYTES + size


def _tree(packed: object, received: Sequence[Tensor]) -> Tree:
    """The tree with its tensors, each of which it mentions once."""
    tensors: list[Tensor | None] = list(received)
    tree = _unpack(packed, tensors)
    if any(tensor is not None for tensor in tensors):
        raise TransferError("the state holds tensors that its tree does not mention")
    return tree


def state_hash(tree: Tree) -> str:
    """A digest of a tree: equal exactly when structure, dtypes, shapes and all bytes are equal.

    Args:
        tree: as for :func:`encode`. The order of a dict's keys counts.

    Returns:
        32 hexadecimal digits (BLAKE2b, 128 bits).
    """
    digest = hashlib.blake2b(digest_size=16)
    for chunk in encode(tree).chunks():
        digest.update(chunk)
    return digest.hexdigest()


def _pack(tree: Tree, tensors: list[Tensor], where: str) -> object:
    """The JSON form of a tree; its tensors are appended to ``tensors``."""
    if tree is None or type(tree) in (bool, int, float, str):
        return tree
    if isinstance(tree, Tensor):
        if tree.layout != torch.strided or str(tree.dtype).removeprefix("torch.") not in DTYPES:
            raise TypeError(
                f"{where} is a {tree.layout} tensor of {tree.dtype}; a state holds dense tensors "
                f"of {', '.join(DTYPES)}; convert it before registering it"
            )
        tensors.append(tree.resolve_conj().resolve_neg())
        return ["x", len(tensors) - 1]
    if isinstance(tree, Mapping):
        pairs: list[object] = ["d"]
        for key, value in tree.items():
            if type(key) not in (str, int):
                raise TypeError(
                    f"{where} has the key {key!r}; keys of a state are strings or integers"
                )
            pairs.append([key, _pack(value, tensors, f"{where}[{key!r}]")])
        return pairs
    if isinstance(tree, Sequence) and not isinstance(tree, (str, bytes, bytearray, memoryview)):
        mark = "t" if isinstance(tree, tuple) else "l"
        return [mark, *(_pack(item, tensors, f"{where}[{i}]") for i, item in enumerate(tree))]
    raise TypeError(
        f"{where} is a {type(tree).__name__}; a state holds tensors, numbers, strings, None, and "
        "lists and dicts of them; convert it (NumPy arrays: torch.from_numpy, scalars: .item())"
    )


def _unpack(packed: object, tensors: list[Tensor | None]) -> Tree:
    """The tree of a JSON form; each tensor is handed out once."""
    if packed is None or isinstance(packed, (bool, int, float, str)):
        return packed
    match packed:
        case ["x", int(index)] if 0 <= index < len(tensors):
            tensor, tensors[index] = tensors[index], None
            if tensor is not None:
                return tensor
        case ["l", *items]:
            return [_unpack(item, tensors) for item in items]
        case ["t", *items]:
            return tuple(_unpack(item, tensors) for item in items)
        case ["d", *pairs]:
            unpacked: dict[str | int, Tree] = {}
            for pair in pairs:
                match pair:
                    case [str() | int() as key, value]:
                        unpacked[key] = _unpack(value, tensors)
                    case _:
                        raise TransferError("the skeleton of a state has a malformed dict")
            return unpacked  # pyright: ignore[reportReturnType] - keys of one kind in practice
        case _:
            pass
    raise TransferError("the skeleton of a state is malformed")


def _skeleton(text: bytes) -> tuple[list[tuple[torch.dtype, list[int]]], object]:
    """Dtype and shape of each tensor, and the packed tree."""
    try:
        document = json.loads(text)
        described: list[tuple[torch.dtype, list[int]]] = []
        for name, shape in document["tensors"]:
            if not all(type(size) is int and size >= 0 for size in shape):
                raise ValueError(f"shape {shape}")
            described.append((DTYPES[name], shape))
        return described, document["tree"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise TransferError(f"the skeleton of a state is malformed: {error}") from error


def _take(read_into: ReadInto, size: int) -> bytearray:
    buffer = bytearray(size)
    _fill(read_into, memoryview(buffer))
    return buffer


def _fill(read_into: ReadInto, view: memoryview) -> None:
    """Fill ``view`` to its end, or raise TransferError."""
    done = 0
    while done < len(view):
        got = read_into(view[done:])
        if got <= 0:
            raise TransferError(f"a state was cut off {len(view) - done} bytes too early")
        done += got


def flatten_state(state: object) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Split a state into a JSON skeleton and its tensors, named by their paths.

    The tensors are detached, contiguous and on the CPU, and are copied only where that requires it.
    NumPy scalars and subclasses of int, float and str become plain values.

    Raises:
        UsageError: The state holds an unsupported value. The message gives its path.
    """
    tensors: dict[str, Tensor] = {}
    skeleton = _flatten(state, "", tensors)
    return skeleton, {name: tensor.cpu().contiguous() for name, tensor in tensors.items()}


def unflatten_state(skeleton: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> Any:
    """Invert :func:`flatten_state` without copying the tensors.

    Raises:
        ValueError: The skeleton is malformed or does not match the tensors.
    """

    def look_up(name: str, dtype: torch.dtype, shape: list[int]) -> Tensor:
        tensor = tensors.get(name)
        if tensor is None or (tensor.dtype, list(tensor.shape)) != (dtype, shape):
            raise ValueError(f"Expected a {dtype} tensor of shape {shape} at {name!r}.")
        return tensor

    return _unflatten(skeleton, look_up)


def allocate_tensors(skeleton: Mapping[str, Any]) -> dict[str, Tensor]:
    """Allocate an uninitialized CPU tensor for each tensor of a skeleton."""
    tensors: dict[str, Tensor] = {}

    def allocate(name: str, dtype: torch.dtype, shape: list[int]) -> Tensor:
        return tensors.setdefault(name, torch.empty(shape, dtype=dtype, device="cpu"))

    _unflatten(skeleton, allocate)
    return tensors


def copy_to_host(state: object, name: str = "") -> Any:
    """Deep-copy a state into contiguous CPU tensors and plain values.

    Raises:
        UsageError: As for :func:`flatten_state`. The path in the message starts with ``name``.
    """
    tensors: dict[str, Tensor] = {}
    return _unflatten(
        _flatten(state, name, tensors),
        lambda path, *_: tensors[path].to("cpu", copy=True, memory_format=torch.contiguous_format),
    )


def _flatten(value: Any, path: str, tensors: dict[str, Tensor]) -> dict[str, Any]:
    if isinstance(value, Tensor):
        if value.layout != torch.strided:
            raise UsageError(
                f"State entry {path!r} has layout {value.layout}, but only dense tensors can be "
                "saved. Convert it with to_dense(), or register the buffer with persistent=False."
            )
        while path in tensors:
            path += "'"
        tensors[path] = value.detach().resolve_conj().resolve_neg()
        dtype = str(value.dtype).removeprefix("torch.")
        return {"tensor": path, "dtype": dtype, "shape": list(value.shape)}
    if isinstance(value, Mapping):
        items = []
        for original, item in value.items():
            key = _to_scalar(original)
            if not isinstance(key, str | int):
                raise UsageError(
                    f"State entry {path!r} has the key {original!r}, but keys must be strings or "
                    "integers. Convert it in state_dict()."
                )
            items.append([key, _flatten(item, f"{path}.{key}" if path else str(key), tensors)])
        return {"dict": items}
    if isinstance(value, list | tuple):
        node = {"list": [_flatten(item, f"{path}.{i}", tensors) for i, item in enumerate(value)]}
        return {**node, "tuple": True} if isinstance(value, tuple) else node
    scalar = _to_scalar(value)
    if scalar is None and value is not None:
        raise UsageError(
            f"State entry {path!r} has type {type(value).__name__}. A state can hold tensors, "
            "numbers, strings, None, and lists, tuples and dicts of them. Convert it in state_dict()."
        )
    return {"value": scalar}


def _to_scalar(value: object) -> bool | int | float | str | None:
    if isinstance(value, np.generic):
        value = value.item()
    for kind in (bool, int, float):
        if isinstance(value, kind):
            return kind(value)
    return str.__str__(value) if isinstance(value, str) else None


def _unflatten(node: Any, get_tensor: Callable[[str, torch.dtype, list[int]], Tensor]) -> Any:
    match node:
        case {"tensor": str(name), "dtype": str(dtype), "shape": list(shape)} if isinstance(
            vars(torch).get(dtype), torch.dtype
        ):
            return get_tensor(name, getattr(torch, dtype), shape)
        case {"dict": list(pairs)} if all(_is_pair(pair) for pair in pairs):
            return {key: _unflatten(item, get_tensor) for key, item in pairs}
        case {"list": list(items)}:
            values = [_unflatten(item, get_tensor) for item in items]
            return tuple(values) if node.get("tuple") else values
        case {"value": value}:
            return value
        case _:
            raise ValueError(f"Malformed state skeleton: {node!r:.80}")


def _is_pair(pair: object) -> bool:
    return isinstance(pair, list) and len(pair) == 2 and not isinstance(pair[0], list | dict)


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


def build_manifest(key: str, wire: str, parts: Sequence[Part], flat: Flat) -> About:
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
