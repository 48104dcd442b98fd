"""Read a file of any usual format as a tree of mappings, lists, scalars and arrays."""

from __future__ import annotations

import csv
import enum
import hashlib
import io
import json
import struct
import zipfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

import numpy as np
import torch

from shoal.check.files.pickles import is_pickle, load_pickles, load_stream, load_tensors
from shoal.check.files.values import convert

EVENT_FILE = "events.out.tfevents."


class Format(enum.Enum):
    VALUES = enum.auto()
    """Tensors, pickled objects, JSON or YAML."""
    ROWS = enum.auto()
    """A table or a log of records."""
    TEXT = enum.auto()
    BYTES = enum.auto()
    """An unknown format, or a file that is too large to parse. The tree is its size and hash."""


@dataclass(frozen=True, repr=False)
class Content:
    """What a file holds.

    Attributes:
        shoal_names: the classes and functions of shoal that loading it would import.
        error: why it could not be read in the format that its name or its start suggests. The tree then
            has its lines or its hash.
    """

    format: Format
    tree: Any
    shoal_names: Sequence[str] = ()
    error: str = ""

    def __repr__(self) -> str:
        return "a file"


@dataclass(frozen=True, kw_only=True)
class FileReader:
    """Reads files without running or importing anything that they name.

    With both limits, neither the result nor the memory that reading takes grows with a model: checkpoints
    are mapped or read one tensor at a time.

    Attributes:
        most_elements: a larger array is folded into this many elements.
        most_bytes: a larger file of a format that must be parsed as a whole is only hashed.
    """

    most_elements: int | None = None
    most_bytes: int | None = None

    def read(self, paths: Sequence[Path]) -> Content:
        """Read one file, or all TensorBoard files of a directory as one log."""
        try:
            return self._parse(paths)
        except Exception as error:  # Each format's library has its own errors.
            is_text = len(paths) == 1 and paths[0].is_file() and self._fits(paths)
            plain = _read_lines(paths[0]) if is_text else Content(Format.BYTES, _hash(paths))
            return replace(plain, error=f"{type(error).__name__}: {error}")

    def _parse(self, paths: Sequence[Path]) -> Content:
        path = paths[0]
        suffix = path.suffix.lower()
        names: set[str] = set()
        if path.name == ".metadata" and any(path.parent.glob("*.distcp")):
            loaded = self._read_distributed_checkpoint(path, names)
        elif suffix == ".safetensors":
            loaded = self._read_safetensors(path)
        elif suffix in (".npy", ".npz"):
            loaded = self._read_numpy(path, names)
        elif is_pickle(path) and (zipfile.is_zipfile(path) or self._fits(paths)):
            objects = load_pickles(path, names)
            loaded = objects[0] if len(objects) == 1 else objects
        elif not self._fits(paths):
            return Content(Format.BYTES, _hash(paths))
        elif path.name.startswith(EVENT_FILE):
            return Content(Format.ROWS, [row for each in paths for row in _read_events(each)])
        else:
            return _read_text(path)
        shoal_names = sorted(name for name in names if name.startswith("shoal."))
        return Content(Format.VALUES, self._convert(loaded), shoal_names)

    def _fits(self, paths: Sequence[Path]) -> bool:
        size = sum(path.stat().st_size for path in paths)
        return self.most_bytes is None or size <= self.most_bytes

    def _convert(self, value: Any) -> Any:
        return convert(value, self.most_elements)

    def _read_safetensors(self, path: Path) -> dict[str, Any]:
        from safetensors import safe_open

        with safe_open(path, "pt") as file:
            names = file.keys()
            tensors = {name: self._convert(file.get_tensor(name)) for name in names}
            return {"__metadata__": file.metadata(), **tensors}

    def _read_numpy(self, path: Path, names: set[str]) -> Any:
        if not zipfile.is_zipfile(path):
            with path.open("rb") as file:
                return _read_array(file, names, lambda: np.load(path, mmap_mode="r"))
        arrays: dict[str, Any] = {}
        with zipfile.ZipFile(path) as archive, np.load(path) as loaded:
            for name in archive.namelist():
                with archive.open(name) as file:
                    array = _read_array(file, names, lambda name=name: loaded[name])
                arrays[name.removesuffix(".npy")] = self._convert(array)
        return arrays

    def _read_distributed_checkpoint(self, path: Path, names: set[str]) -> dict[Any, Any]:
        """Return the whole tensors, which do not depend on the number of ranks that wrote them."""
        (metadata,) = (each.fields for each in load_pickles(path, names))
        places: dict[str, list[tuple[Any, dict[str, Any]]]] = {}
        for index, place in metadata["storage_data"].items():
            offsets = index.fields.get("offset")
            places.setdefault(index.fields["fqn"], []).append((offsets, place.fields))

        def load_chunk(place: dict[str, Any]) -> Any:
            with path.with_name(place["relative_path"]).open("rb") as file:
                file.seek(place["offset"])
                return load_tensors(io.BytesIO(file.read(place["length"])), names)

        tree: dict[Any, Any] = {}
        for name, entry in metadata["state_dict_metadata"].items():
            value: Any = None
            for offsets, place in places.get(name, ()):
                chunk = load_chunk(place)
                if "size" not in entry.fields:  # It is no tensor.
                    value = chunk
                    continue
                if value is None:
                    value = torch.zeros(entry.fields["size"], dtype=chunk.dtype, device="cpu")
                spans = zip(offsets, chunk.shape, strict=True)
                value[tuple(slice(start, start + length) for start, length in spans)] = chunk
            *parents, last = (metadata.get("planner_data") or {}).get(name, [name])
            branch = tree
            for key in parents:
                branch = branch.setdefault(key, {})
            branch[last] = self._convert(value)
        return tree


def _hash(paths: Sequence[Path]) -> str:
    size = 0
    digest = hashlib.sha256()
    for path in paths:
        try:
            with path.open("rb") as file:
                digest.update(hashlib.file_digest(file, "sha256").digest())
                size += file.tell()
        except OSError as error:  # such as a link to nothing
            return str(error.strerror)
    return f"{size} bytes with the hash {digest.hexdigest()[:16]}"


def _read_array(file: IO[bytes], names: set[str], load_numbers: Callable[[], Any]) -> Any:
    """NumPy's own reader would unpickle an array of objects."""
    if np.lib.format.read_magic(file) == (1, 0):
        *_, dtype = np.lib.format.read_array_header_1_0(file)
    else:
        *_, dtype = np.lib.format.read_array_header_2_0(file)
    return load_stream(file, names) if dtype.hasobject else load_numbers()


def _read_text(path: Path) -> Content:
    data = path.read_bytes()
    suffix = path.suffix.lower()
    if suffix in (".csv", ".tsv"):
        text = data.decode("utf-8-sig", errors="backslashreplace")
        return Content(Format.ROWS, _parse_table(text))
    if suffix in (".yaml", ".yml"):
        return Content(Format.VALUES, convert(_parse_yaml(data)))
    if suffix == ".json":
        with suppress(
            json.JSONDecodeError
        ):  # Some tools write one value per line under this suffix.
            return Content(Format.VALUES, json.loads(data))
    if suffix in (".json", ".jsonl"):
        return Content(
            Format.ROWS, [json.loads(line) for line in data.splitlines() if line.strip()]
        )
    return _read_lines(path)


def _read_lines(path: Path) -> Content:
    try:
        return Content(Format.TEXT, path.read_text(encoding="utf-8").splitlines())
    except (UnicodeDecodeError, OSError):
        return Content(Format.BYTES, _hash([path]))


def _read_events(path: Path) -> Iterator[dict[str, Any]]:
    from google.protobuf.json_format import MessageToDict
    from tensorboard.compat.proto.event_pb2 import Event  # pyright: ignore
    from tensorboard.plugins.hparams.plugin_data_pb2 import HParamsPluginData  # pyright: ignore
    from tensorboard.util.tensor_util import make_ndarray

    data, offset = path.read_bytes(), 0
    while offset < len(data):  # A record has a length, its checksum, an event and another checksum.
        (length,) = struct.unpack_from("<Q", data, offset)
        event = Event.FromString(data[offset + 12 : offset + 12 + length])
        offset += length + 16
        for summary in event.summary.value:
            if summary.HasField("simple_value"):
                value = summary.simple_value
            elif summary.HasField("tensor") and summary.metadata.plugin_data.plugin_name == "text":
                value = _parse_text(b"\n".join(summary.tensor.string_val).decode())
            elif summary.HasField("tensor"):
                value = convert(make_ndarray(summary.tensor))
            elif summary.metadata.plugin_data.plugin_name == "hparams":  # Its bytes have any order.
                content = summary.metadata.plugin_data.content
                value = MessageToDict(HParamsPluginData.FromString(content))
            else:
                value = MessageToDict(summary)
            yield {"step": event.step, "tag": summary.tag, summary.tag: value}


def _parse_text(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return text.splitlines()


def _parse_yaml(data: bytes) -> Any:
    import yaml

    def construct_tagged(loader: Any, tag: str, node: Any) -> Any:
        if isinstance(node, yaml.MappingNode):
            return {"__class__": tag, **loader.construct_mapping(node, deep=True)}
        if isinstance(node, yaml.SequenceNode):
            return [tag, *loader.construct_sequence(node, deep=True)]
        return f"{tag} {node.value}"

    class Loader(yaml.SafeLoader):
        """Reads the Python objects in Lightning's ``hparams.yaml`` without importing them."""

    Loader.add_multi_constructor("", construct_tagged)
    documents = list(yaml.load_all(data, Loader))
    return documents[0] if len(documents) == 1 else documents


def _parse_cell(text: str) -> Any:
    for parse in (int, float):
        with suppress(ValueError):
            return parse(text)
    return text


def _parse_table(text: str) -> list[Any]:
    """Return the header, and then each row by its columns' names, without its empty cells."""
    delimiter = max(",\t;", key=text.partition("\n")[0].count)
    lines = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter)
    rows = [[_parse_cell(cell) for cell in line] for line in lines if line]
    header = rows[0] if rows else []
    has_names = all(isinstance(cell, str) for cell in header) and len(set(header)) == len(header)
    if not has_names:
        return rows
    named = [
        {header[i] if i < len(header) else i: cell for i, cell in enumerate(row) if cell != ""}
        for row in rows[1:]
    ]
    return [header, *named]
