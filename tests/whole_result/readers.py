"""Read a file of any usual format as a tree of mappings, lists, scalars and arrays."""

from __future__ import annotations

import csv
import hashlib
import json
import struct
import tempfile
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from tests.whole_result.differences import Array
from tests.whole_result.pickles import PickledObject, is_pickle, load_pickles

EVENT_FILE = "events.out.tfevents."


@dataclass(frozen=True)
class Content:
    """What a file holds, and the classes and functions of shoal that loading it would import."""

    tree: Any
    shoal_names: Sequence[str] = ()


def read_content(paths: Sequence[Path]) -> Content:
    """Read one file, or all TensorBoard files of a directory as one log. A damaged file raises."""
    path = paths[0]
    if path.name.startswith(EVENT_FILE):
        return Content([row for each in paths for row in _read_events(each)])
    if path.name == ".metadata" and any(path.parent.glob("*.distcp")):
        return _read_distributed_checkpoint(path.parent)
    if reader := _READERS.get(path.suffix):
        return Content(convert(reader(path)))
    if is_pickle(path):
        return _read_pickle(path)
    try:
        return Content(path.read_text(encoding="utf-8").splitlines())
    except UnicodeDecodeError:
        with path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        return Content(f"{path.stat().st_size} bytes with SHA-256 {digest}")


def _group_totals(fields: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Put what a torchmetrics object has counted under one key, apart from its settings."""
    if not {"_defaults", "_update_count"} <= fields.keys():
        return fields
    names = {*fields["_defaults"], "_update_count", "_forward_cache", "_computed"}
    totals = {name: value for name, value in fields.items() if name in names}
    settings = {name: value for name, value in fields.items() if name not in names}
    return settings | {"metric totals": totals}


def convert(value: Any, converted: dict[int, tuple[Any, Any]] | None = None) -> Any:
    """Return a loaded value as a tree. A container that occurs twice, as in a cycle, is converted once."""
    converted = {} if converted is None else converted
    if id(value) in converted:
        return converted[id(value)][1]
    if isinstance(value, torch.Tensor):
        return _convert_tensor(value)
    if isinstance(value, np.ndarray):
        if value.dtype.hasobject:
            return convert(value.tolist(), converted)
        return Array(str(value.dtype), value)
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, Mapping | PickledObject):
        fields = _group_totals(value.fields) if isinstance(value, PickledObject) else value
        mapping: dict[Any, Any] = {}
        converted[id(value)] = value, mapping
        for key, each in fields.items():
            name = key if isinstance(key, str | int) else str(convert(key, converted))
            while name in mapping:  # Two objects, such as an optimizer's parameters, look alike.
                name = f"{name}'"
            mapping[name] = convert(each, converted)
        return mapping
    if isinstance(value, list | tuple | deque):
        elements: list[Any] = []
        converted[id(value)] = value, elements
        elements.extend(convert(each, converted) for each in value)
        return elements
    if isinstance(value, set | frozenset):
        return sorted((convert(each, converted) for each in value), key=repr)
    if isinstance(value, type) and issubclass(value, PickledObject):
        return value.name
    if callable(value):
        return value.__qualname__
    return value if isinstance(value, str | bytes | int | float | None) else str(value)


def _convert_tensor(tensor: torch.Tensor) -> Array | str:
    dtype = str(tensor.dtype).removeprefix("torch.")
    if tensor.is_meta:
        return f"{dtype}{list(tensor.shape)} without data"
    tensor = tensor.detach().to_dense()
    if tensor.is_floating_point() and tensor.element_size() < 4:
        tensor = tensor.float()
    return Array(dtype, tensor.numpy())


def _read_pickle(path: Path) -> Content:
    names: set[str] = set()
    objects = load_pickles(path, names)
    tree = convert(objects[0] if len(objects) == 1 else objects)
    return Content(tree, sorted(name for name in names if name.startswith("shoal.")))


def _read_distributed_checkpoint(directory: Path) -> Content:
    """Return the whole tensors, which do not depend on the number of ranks that wrote them."""
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    with tempfile.NamedTemporaryFile() as file, warnings.catch_warnings(action="ignore"):
        dcp_to_torch_save(directory, file.name)
        content = _read_pickle(Path(file.name))
    names = {*content.shoal_names, *_read_pickle(directory / ".metadata").shoal_names}
    return Content(content.tree, sorted(names))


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


def _read_json(path: Path) -> Any:
    try:
        return json.loads(path.read_bytes())
    except json.JSONDecodeError:  # Some tools write one value per line under this suffix.
        return _read_json_lines(path)


def _read_json_lines(path: Path) -> list[Any]:
    return [json.loads(line) for line in path.read_bytes().splitlines() if line.strip()]


def _read_yaml(path: Path) -> Any:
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
    documents = list(yaml.load_all(path.read_bytes(), Loader))
    return documents[0] if len(documents) == 1 else documents


def _parse_cell(text: str) -> Any:
    for parse in (int, float):
        with suppress(ValueError):
            return parse(text)
    return text


def _read_table(path: Path) -> list[Any]:
    """Return the header, and then each row by its columns' names, without its empty cells."""
    with path.open(newline="", encoding="utf-8-sig", errors="backslashreplace") as file:
        lines = csv.reader(file, delimiter="\t" if path.suffix == ".tsv" else ",")
        rows = [[_parse_cell(cell) for cell in line] for line in lines]
    header = rows[0] if rows else []
    has_names = all(isinstance(cell, str) for cell in header) and len(set(header)) == len(header)
    if not has_names:
        return rows
    named = [
        {header[i] if i < len(header) else i: cell for i, cell in enumerate(row) if cell != ""}
        for row in rows[1:]
    ]
    return [header, *named]


def _read_safetensors(path: Path) -> dict[str, Any]:
    from safetensors import safe_open

    with safe_open(path, "pt") as file:
        names = file.keys()
        return {"__metadata__": file.metadata(), **{name: file.get_tensor(name) for name in names}}


def _read_numpy(path: Path) -> Any:
    loaded = np.load(path, allow_pickle=True)
    if isinstance(loaded, np.ndarray):
        return loaded
    with loaded:
        return dict(loaded)


_READERS: dict[str, Callable[[Path], Any]] = {
    ".json": _read_json,
    ".jsonl": _read_json_lines,
    ".yaml": _read_yaml,
    ".yml": _read_yaml,
    ".csv": _read_table,
    ".tsv": _read_table,
    ".safetensors": _read_safetensors,
    ".npy": _read_numpy,
    ".npz": _read_numpy,
}
