"""Write a DCP checkpoint or one shard's files of it, and read any rows of a checkpoint's tensors.

A DCP checkpoint is a set of *chunks*, each the ``torch.save`` of a block of one tensor, and a ``.metadata``
file that says where they are. ``dcp.save`` gathers that in a collective, which a failure would break. Here
each shard describes its own chunks in a JSON *index*, and ``.metadata`` is derived from the indexes.
A file is hashed while it is written, so it is not read again.
"""

from __future__ import annotations

import enum
import gc
import hashlib
import io
import json
import pickle
import zlib
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.torch_version import TorchVersion

from shoal._support.dtensors import is_packed, is_sharded, pack, span_of
from shoal._support.fs import sync_path
from shoal._support.parallel import map_in_threads
from shoal._support.progress import note_progress
from shoal._support.staged_pages import release_staged_pages
from shoal._support.tensors import is_dense
from shoal._support.torch_internals import describe_dcp_chunk
from shoal._support.trees import map_children, read_bytes, tensor_sha256
from shoal.distributed.control.checkpoint_store import (
    BLOCK_BYTES,
    DAMAGE,
    MANIFEST,
    SHARDED_FORMAT,
    CheckpointDirectory,
    CheckpointStore,
    link_intact,
    list_checkpoints,
    remember_sum,
)
from shoal.distributed.transfer.serialization import build_state, split_state
from shoal.fleet.checkpoint.frozen import PREFIX, FrozenTensor, read_frozen, replace_frozen

_FROZEN_FORMAT = 2
_METADATA = ".metadata"
_PART_MANIFEST = "files.json"
# Older versions of `torch.save` leave a reference cycle, which keeps the staged copy of the whole state.
_SAVE_MAY_KEEP_TENSORS = TorchVersion(torch.__version__) < "2.13"


def name_part(shard: int) -> str:
    return f"shard-{shard}"


def _name_index(shard: int) -> str:
    return f"state-{shard}.json" if shard else "state.json"


# Writing


class _StoreFile:
    """A new file of a draft, which ``torch.save`` can write to.

    Args:
        sha256: that of the content, if it is known.
        uses_crc: whether to compute only a CRC-32, which is several times as fast as SHA-256.
    """

    def __init__(
        self,
        store: CheckpointStore,
        path: str,
        pause: Callable[[], None],
        *,
        sha256: str = "",
        uses_crc: bool = False,
    ) -> None:
        self._sha256 = sha256
        self._crc = 0 if uses_crc else None
        self._places: dict[Hashable, dict[str, int]] = {}
        self._store = store
        self._path = path
        self._pause = pause
        self._digest = hashlib.sha256()
        self._block = bytearray()
        self._error: Exception | None = None
        self.length_bytes = 0

    def append(self, tensor: Tensor) -> dict[str, int]:
        """Write a chunk, and return its place. Tied weights share one, so the tensors must stay alive."""
        if not is_dense(tensor):  # It has no address.
            return self._write_chunk(tensor)
        if (key := _identify(tensor)) not in self._places:
            self._places[key] = self._write_chunk(tensor)
        return self._places[key]

    def _write_chunk(self, tensor: Tensor) -> dict[str, int]:
        tensor = tensor.detach().cpu().resolve_conj().contiguous()
        if tensor.untyped_storage().nbytes() != tensor.nbytes:  # torch.save would write all of it.
            tensor = tensor.clone()
        start = self.length_bytes
        stream: Any = self
        torch.save(tensor, stream)
        release_staged_pages()
        if self._error is not None:
            raise self._error
        return {"start": start, "bytes": self.length_bytes - start}

    def write(self, data: bytes | memoryview) -> int:
        rest = memoryview(data)
        while rest and self._error is None:
            piece = rest[: BLOCK_BYTES - len(self._block)]
            rest = rest[len(piece) :]
            self.length_bytes += len(piece)
            if len(piece) < BLOCK_BYTES:
                self._block += piece
                piece = self._block
            if len(piece) == BLOCK_BYTES:
                try:
                    self._send_block(memoryview(piece))
                except Exception as error:  # torch.save would replace it with one of its own.
                    self._error = error
        return len(data)

    def flush(self) -> None:
        """Keep the block: ``torch.save`` calls this after each tensor, however small."""

    def close(self) -> dict[str, Any]:
        """Write the rest, and return the file's entry in the manifest."""
        if self._error is not None:
            raise self._error
        self._send_block(memoryview(self._block))
        if self._crc is not None:
            return {"bytes": self.length_bytes, "crc32": self._crc}
        return {"bytes": self.length_bytes, "sha256": self._sha256 or self._digest.hexdigest()}

    def _send_block(self, block: memoryview) -> None:
        self._block = bytearray()
        self._store.write(self._path, self.length_bytes - len(block), block)
        if self._crc is not None:
            self._crc = zlib.crc32(block, self._crc)
        elif not self._sha256:
            self._digest.update(block)
        note_progress()
        self._pause()


def _identify(tensor: Tensor) -> Hashable:
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def _write_file(store: CheckpointStore, path: str, content: bytes) -> dict[str, Any]:
    file = _StoreFile(store, path, lambda: None)
    file.write(content)
    return file.close()


def write_checkpoint(
    tree: Mapping[str, Any],
    draft: Path,
    pause: Callable[[], None],
    threads: int,
    *,
    is_provisional: bool = False,
) -> None:
    """Write and sync all files of an unsharded checkpoint. ``pause`` is called between blocks.

    Args:
        threads: each writes one file of tensors.
        is_provisional: leave the syncs and those files' SHA-256 sums to ``complete_manifest``.
    """
    from torch.distributed.checkpoint import metadata as dcp

    store = CheckpointDirectory(draft.parent, syncs_writes=not is_provisional)
    earlier = list_checkpoints(draft.parent)
    files: dict[str, Any] = {}
    frozen: dict[str, Any] = {}
    for name, value in read_frozen(tree).items():
        if isinstance(value, FrozenTensor):
            file = PREFIX + value.sha256
            if file not in files:
                files[file] = _store_raw(value, draft / file, earlier, pause)
            dtype = str(value.tensor.dtype).removeprefix("torch.")
            frozen[name] = {"tensor": file, "dtype": dtype, "shape": list(value.tensor.shape)}
            pause()
    skeleton, tensors = split_state(replace_frozen(tree, dict.fromkeys(frozen)))
    shares = _divide_tensors(tensors, threads)
    chunks: dict[str, dict[str, Any]] = {}

    def write_share(number: int) -> None:
        data_name = f"__0_{number}.distcp"
        data = _StoreFile(store, f"{draft.name}/{data_name}", pause, uses_crc=is_provisional)
        for name, tensor in shares[number].items():
            chunks[name] = {"file": data_name, **data.append(tensor)}
        files[data_name] = data.close()

    map_in_threads(write_share, range(threads), threads)
    if _SAVE_MAY_KEEP_TENSORS:
        gc.collect()
    metadata = dcp.Metadata({}, planner_data={}, storage_data={}, version="1.0.0")
    for name, tensor in tensors.items():
        _describe_tensor(metadata, name, tensor.dtype, tensor.shape, [chunks[name]])
    index = json.dumps({"tree": skeleton, "frozen": frozen}).encode()
    for name, content in (_METADATA, pickle.dumps(metadata)), (_name_index(0), index):
        files[name] = _write_file(store, f"{draft.name}/{name}", content)
    manifest = {"format": _FROZEN_FORMAT if frozen else 1, "files": dict(sorted(files.items()))}
    (draft / MANIFEST).write_text(json.dumps(manifest, indent=1))
    if not is_provisional:
        for path in (*draft.iterdir(), draft):
            sync_path(path)
            note_progress()
            pause()


def _divide_tensors(tensors: Mapping[str, Tensor], count: int) -> list[dict[str, Tensor]]:
    """Return ``count`` shares of about equal size. Tied weights are in the same one."""
    shares: list[dict[str, Tensor]] = [{} for _ in range(count)]
    sizes = [0] * count
    numbers: dict[Hashable, int] = {}
    for name, tensor in tensors.items():
        key = _identify(tensor) if is_dense(tensor) else name
        if key not in numbers:
            numbers[key] = sizes.index(min(sizes))
            sizes[numbers[key]] += tensor.nbytes if is_dense(tensor) else 0
        shares[numbers[key]][name] = tensor
    return shares


def _store_raw(
    frozen: FrozenTensor, path: Path, earlier: Sequence[Path], pause: Callable[[], None]
) -> dict[str, Any]:
    """Link an intact file of an ``earlier`` checkpoint or write a new one. Return the manifest's entry."""
    entry = {"bytes": frozen.tensor.nbytes, "sha256": frozen.sha256}
    for checkpoint in reversed(earlier):
        with suppress(*DAMAGE):  # Some file systems have no hard links.
            link_intact(checkpoint / path.name, path, entry)
            break
    else:
        store = CheckpointDirectory(path.parents[1])
        file = _StoreFile(store, f"{path.parent.name}/{path.name}", pause, sha256=frozen.sha256)
        file.write(read_bytes(frozen.read()))
        file.close()
        remember_sum(path, frozen.sha256)
    release_staged_pages()
    note_progress()
    return entry


def _describe_tensor(
    metadata: Any,
    name: str,
    dtype: torch.dtype,
    shape: Sequence[int],
    chunks: Sequence[Mapping[str, Any]],
) -> None:
    """Add a tensor to DCP's metadata."""
    from torch.distributed.checkpoint import metadata as dcp

    blocks = []
    for number, chunk in enumerate(chunks):
        block = _find_block(shape, chunk.get("dim"), number, len(chunks))
        if number and not all(block):
            continue
        offsets = torch.Size(span.start for span in block)
        blocks.append(dcp.ChunkStorageMetadata(offsets, torch.Size(map(len, block))))
        place = describe_dcp_chunk(chunk["file"], chunk["start"], chunk["bytes"])
        metadata.storage_data[dcp.MetadataIndex(name, offsets)] = place
    metadata.planner_data[name] = (name,)
    metadata.state_dict_metadata[name] = dcp.TensorStorageMetadata(
        dcp.TensorProperties(dtype), torch.Size(shape), blocks
    )


class PartWriter:
    """Writes one shard's part into a ``draft``. ``pause`` is called between blocks."""

    def __init__(
        self, store: CheckpointStore, draft: str, shard: int, pause: Callable[[], None]
    ) -> None:
        self._store = store
        self._draft = draft
        self._shard = shard
        self._pause = pause
        self._data_name = f"__{shard}_0.distcp"
        self._data = _StoreFile(store, f"{draft}/{self._data_name}", pause)
        self._files: dict[str, dict[str, Any]] = {}

    def write(self, tree: Mapping[str, Any]) -> None:
        """Write a state. Its DTensors may be packed, and any tensor may be a ``FrozenTensor``."""
        chunks: list[dict[str, Any]] = []

        def store_leaves(node: Any) -> Any:
            node = pack(node) if is_sharded(node) else node
            value = node["local"] if is_packed(node) else node
            if isinstance(value, FrozenTensor):
                tensor, chunk = value.tensor, self._write_frozen(value)
            elif isinstance(value, Tensor):
                tensor, chunk = value, self._write_tensor(value)
            else:
                return map_children(store_leaves, node)
            if is_packed(node):
                chunks.append({**chunk, "dim": node["dim"]})
                return torch.empty(node["shard_of"], dtype=tensor.dtype, device="meta")
            sha256 = value.sha256 if isinstance(value, FrozenTensor) else tensor_sha256(tensor)
            chunks.append({**chunk, "sha256": sha256})
            return torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")

        skeleton, names = split_state(store_leaves(tree))
        self._files[self._data_name] = self._data.close()
        index = {"tree": skeleton, "chunks": dict(zip(names, chunks, strict=True))}
        index_name = _name_index(self._shard)
        self._files[index_name] = self._write_json(index_name, index)
        self._write_json(_PART_MANIFEST, self._files)

    def _write_json(self, name: str, document: object) -> dict[str, Any]:
        return _write_file(self._store, f"{self._draft}/{name}", json.dumps(document).encode())

    def _write_tensor(self, tensor: Tensor) -> dict[str, Any]:
        return {"file": self._data_name, **self._data.append(tensor)}

    def _write_frozen(self, frozen: FrozenTensor) -> dict[str, Any]:
        tensor = frozen.tensor
        # Unlike raw bytes, a chunk includes its dtype and shape.
        content = f"{frozen.sha256} {tensor.dtype} {list(tensor.shape)}"
        name = f"{PREFIX}{hashlib.sha256(content.encode()).hexdigest()}.distcp"
        entry = self._files.get(name) or self._store.reuse(self._draft, name)
        if entry is None:
            file = _StoreFile(self._store, f"{self._draft}/{name}", self._pause)
            file.append(frozen.read())
            entry = file.close()
        release_staged_pages()
        note_progress()
        self._files[name] = entry
        self._pause()
        return {"file": name, "start": 0, "bytes": entry["bytes"]}


def describe_whole(
    store: CheckpointStore, pending: str, draft: str, shards: int, history: Mapping[str, Any]
) -> None:
    """Write the ``.metadata`` and the manifest of a pending checkpoint whose parts are all finished."""
    files: dict[str, Any] = {}
    for shard in sorted(map(name_part, range(shards))):  # in the order in which they are moved
        files |= _read_json(store, f"{pending}/{shard}/{_PART_MANIFEST}")
    metadata = ShardedFiles.from_pending(store, pending, shards).build_metadata()
    files[_METADATA] = _write_file(store, f"{draft}/{_METADATA}", pickle.dumps(metadata))
    manifest = {"format": SHARDED_FORMAT, "shards": shards, "history": history, "files": files}
    _write_file(store, f"{draft}/{MANIFEST}", json.dumps(manifest, indent=1).encode())


# Reading


@dataclass(frozen=True, eq=False)
class StoredTensor:
    """A tensor of a checkpoint that has not been read yet.

    Attributes:
        chunks: The functions that read its chunks, in order.
        dim: The dimension along which it is split into those, as by ``torch.chunk``. None for one chunk.
        was_distributed: Whether it was a DTensor.
        sha256: That of its bytes, if it was a plain tensor of a sharded run.
    """

    dtype: torch.dtype
    shape: tuple[int, ...]
    chunks: Sequence[Callable[[], Tensor]]
    dim: int | None = None
    was_distributed: bool = False
    sha256: str = ""

    def read(self, dim: int | None = None, shard: int = 0, shards: int = 1) -> Tensor:
        """Return one of ``shards`` pieces along ``dim``, from only the chunks that overlap it."""
        wanted = _find_block(self.shape, dim, shard, shards)
        result = torch.empty(list(map(len, wanted)), dtype=self.dtype, device="cpu")
        for number, read_chunk in enumerate(self.chunks):
            held = _find_block(self.shape, self.dim, number, len(self.chunks))
            overlap = [
                range(max(ours.start, theirs.start), min(ours.stop, theirs.stop))
                for ours, theirs in zip(wanted, held, strict=True)
            ]
            if all(overlap):
                chunk = read_chunk()
                if list(chunk.shape) != list(map(len, held)):
                    raise ValueError(f"a chunk of a tensor of {self.shape} has {chunk.shape}")
                result[_slice(overlap, within=wanted)] = chunk[_slice(overlap, within=held)]
        return result


def _find_block(shape: Sequence[int], dim: int | None, shard: int, shards: int) -> list[range]:
    return [span_of(n, shard, shards) if i == dim else range(n) for i, n in enumerate(shape)]


def _slice(block: list[range], *, within: list[range]) -> tuple[slice, ...]:
    pairs = zip(block, within, strict=True)
    return tuple(slice(span.start - outer.start, span.stop - outer.start) for span, outer in pairs)


class ShardedFiles:
    """The indexes of all shards. ``directories`` has the place of each one's files."""

    def __init__(self, store: CheckpointStore, directories: Sequence[str]) -> None:
        self._store = store
        self._directories = directories
        self._indexes = [
            _read_json(store, f"{directory}/{_name_index(shard)}")
            for shard, directory in enumerate(directories)
        ]

    @classmethod
    def from_pending(cls, store: CheckpointStore, pending: str, shards: int) -> ShardedFiles:
        return cls(store, [f"{pending}/{name_part(shard)}" for shard in range(shards)])

    def open_state(self, shard: int) -> dict[str, Any]:
        """Return the state as one shard saw it, with a :class:`StoredTensor` for each tensor."""

        def open_tensor(name: str, dtype: torch.dtype, shape: list[int]) -> StoredTensor:
            own = self._indexes[shard]["chunks"][name]
            chunks = [partial(self._read, name, each) for each in self._list_holders(name, shard)]
            return StoredTensor(
                dtype, tuple(shape), chunks, own.get("dim"), "dim" in own, own.get("sha256", "")
            )

        return build_state(self._indexes[shard]["tree"], open_tensor)

    def build_metadata(self) -> Any:
        """Describe the tensors to DCP. Those that are not split are shard 0's."""
        from torch.distributed.checkpoint import metadata as dcp

        result = dcp.Metadata({}, planner_data={}, storage_data={}, version="1.0.0")

        def describe(name: str, dtype: torch.dtype, shape: list[int]) -> None:
            holders = self._list_holders(name, 0)
            chunks = [self._indexes[shard]["chunks"][name] for shard in holders]
            _describe_tensor(result, name, dtype, shape, chunks)

        for shard in range(len(self._indexes)):
            if odd := self._list_split(shard) ^ self._list_split(0):
                raise ValueError(f"shards 0 and {shard} do not split {min(odd)[0]} in the same way")
        build_state(self._indexes[0]["tree"], describe)
        return result

    def _list_split(self, shard: int) -> set[tuple[str, int]]:
        chunks = self._indexes[shard]["chunks"].items()
        return {(name, chunk["dim"]) for name, chunk in chunks if chunk.get("dim") is not None}

    def _list_holders(self, name: str, shard: int) -> Sequence[int]:
        is_split = self._indexes[shard]["chunks"][name].get("dim") is not None
        return range(len(self._indexes)) if is_split else [shard]

    def _read(self, name: str, shard: int) -> Tensor:
        chunk = self._indexes[shard]["chunks"][name]
        path = f"{self._directories[shard]}/{chunk['file']}"
        return _read_chunk(self._store, path, chunk["start"], chunk["bytes"])


def open_checkpoint(store: CheckpointStore, name: str) -> list[dict[str, Any]]:
    """Return the state of each shard that wrote a checkpoint of any format. No tensor is read yet."""
    manifest = _read_json(store, f"{name}/{MANIFEST}")
    if manifest.get("format") != SHARDED_FORMAT:
        return [_open_unsharded(store, name)]
    files = ShardedFiles(store, [name] * manifest["shards"])
    return [files.open_state(shard) for shard in range(manifest["shards"])]


def _open_unsharded(store: CheckpointStore, directory: str) -> dict[str, Any]:
    index = _read_json(store, f"{directory}/{_name_index(0)}")
    metadata = _MetadataUnpickler(io.BytesIO(_read_file(store, f"{directory}/{_METADATA}"))).load()
    places = {key.fqn: place for key, place in metadata.storage_data.items()}

    def open_tensor(name: str, dtype: torch.dtype, shape: list[int]) -> StoredTensor:
        place = places[name]
        path = f"{directory}/{place.relative_path}"
        read = partial(_read_chunk, store, path, place.offset, place.length)
        return StoredTensor(dtype, tuple(shape), [read])

    def open_frozen(name: str, dtype: torch.dtype, shape: list[int]) -> StoredTensor:
        def read() -> Tensor:
            tensor = torch.empty(shape, dtype=dtype, device="cpu")
            _read_into(store, f"{directory}/{name}", 0, read_bytes(tensor))
            return tensor

        return StoredTensor(dtype, tuple(shape), [read])

    frozen = {key: build_state(node, open_frozen) for key, node in index.get("frozen", {}).items()}
    return replace_frozen(build_state(index["tree"], open_tensor), frozen)


def _read_chunk(store: CheckpointStore, path: str, start: int, length: int) -> Tensor:
    stream = io.BytesIO(bytes(length))
    with stream.getbuffer() as view:
        _read_into(store, path, start, view)
    return torch.load(stream, map_location="cpu", weights_only=True)


def _read_into(store: CheckpointStore, path: str, start: int, view: memoryview) -> None:
    for offset in range(0, len(view), BLOCK_BYTES):
        length = min(BLOCK_BYTES, len(view) - offset)
        block = store.read(path, start + offset, length)
        if len(block) != length:
            raise OSError(f"{path} is truncated")
        view[offset : offset + length] = block
        note_progress()


def _read_file(store: CheckpointStore, path: str) -> bytes:
    blocks = [store.read(path, 0, BLOCK_BYTES)]
    while len(blocks[-1]) == BLOCK_BYTES:
        blocks.append(store.read(path, len(blocks) * BLOCK_BYTES, BLOCK_BYTES))
    return b"".join(blocks)


def _read_json(store: CheckpointStore, path: str) -> Any:
    return json.loads(_read_file(store, path))


def _get_enum_member(owner: object, name: str) -> object:
    if not isinstance(owner, enum.EnumType) or name not in owner.__members__:
        raise pickle.UnpicklingError(f".metadata refers to the unexpected attribute {name}")
    return owner[name]


class _MetadataUnpickler(pickle.Unpickler):
    """Rejects a metadata file that refers to anything but the types that DCP stores there."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("builtins", "getattr"):
            # Early releases of Python 3.11 pickle an enum's member this way.
            return _get_enum_member
        if module in ("torch", "torch.distributed.checkpoint.metadata") and "." not in name:
            found = super().find_class(module, name)
            is_dcp_type = isinstance(found, type) and found.__module__ == module != "torch"
            if is_dcp_type or isinstance(found, torch.dtype) or found is torch.Size:
                return found
        if (module.removesuffix("._local"), name) in (
            ("torch.distributed.checkpoint.filesystem", "_StorageInfo"),
            ("torch.serialization", "_get_layout"),
            ("pathlib", "PosixPath"),
            ("pathlib", "WindowsPath"),
        ):
            return super().find_class(module, name)
        raise pickle.UnpicklingError(f".metadata refers to the unexpected {module}.{name}")
