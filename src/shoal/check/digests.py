"""Reduce batches, training state and written files to a few numbers that runs can be compared by."""

from __future__ import annotations

import contextlib
import enum
import functools
import random
import re
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from numbers import Real
from operator import itemgetter
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from shoal._support.dtensors import local_part
from shoal._support.trees import Children, attributes_of, checksum, list_children, walk
from shoal.check.trace import FRAMEWORK, RANK, RUNNING_STATISTICS, Row
from shoal.data.randomness import GlobalRandomState
from shoal.fleet.optim.combined import split
from shoal.fleet.optim.schedulers import unwrap_scheduler
from shoal.fleet.recovery.worker_state import PLAIN_LOOP
from shoal.fleet.session import WorkerSession
from shoal.fleet.state.codec import PICKLE, comparing
from shoal.fleet.state.parts import Origin, Ownership, Part
from shoal.fleet.state.plain_values import KEPT
from shoal.fleet.state.scheduler_state import SchedulerState
from shoal.fleet.state.weights import unwrap_compiled
from shoal.fleet.variables import objects
from shoal.fleet.variables.objects import MISSING, Kind
from shoal.fleet.variables.watch import ScriptVariables

_MAX_DEPTH = 8
_MAX_ENTRIES = 4096
_SHOWN_CHARACTERS = 40
_FOLD_WIDTH = 4093
_PROJECTIONS = 3
_REPEATED_READS = 12
_WORKER = re.compile(r"(?<![A-Za-z0-9])w(\d+)(?![A-Za-z0-9])")


def leaves(tree: Any) -> Iterator[tuple[str, Any]]:
    """Yield the named leaves of nested containers and plain objects, which may refer to each other."""
    return ((name, leaf) for name, (leaf, _) in walk((tree, _MAX_DEPTH), _list_parts))


def _list_parts(node: tuple[Any, int]) -> Children:
    """Return a value's parts, each with the depth that remains below it."""
    value, depth = node
    if (attributes := attributes_of(value)) is not None:
        value = attributes
    elif _is_record(value):
        value = vars(value)
    items = list_children(value)
    return None if items is None else [(key, (item, depth - 1)) for key, item in items if depth]


def _is_record(value: object) -> bool:
    is_leaf = isinstance(value, Tensor | Real | str | PurePath) or hasattr(value, "tobytes")
    is_container = list_children(value) is not None
    return hasattr(value, "__dict__") and not (is_leaf or is_container or callable(value))


def digest_batch(batch: Any) -> int:
    """Checksum a batch's tensors, arrays, numbers, strings and whole paths."""
    return checksum([_simplify(leaf) for _, leaf in sorted(leaves(batch), key=itemgetter(0))])


def _simplify(leaf: Any) -> Any:
    """Convert what a checksum would skip, shorten or fail to read."""
    if isinstance(leaf, Tensor):
        return _dense(leaf)
    if isinstance(leaf, Real | str | PurePath):
        return repr(leaf)
    is_buffer = hasattr(leaf, "tobytes") and not isinstance(leaf, np.ndarray)  # such as a PIL image
    return leaf.tobytes() if is_buffer else leaf


def _dense(tensor: Tensor) -> Tensor:
    tensor = local_part(tensor).detach()
    if tensor.is_nested:
        return torch.cat([part.reshape(-1) for part in tensor.unbind()])
    if tensor.is_quantized or hasattr(tensor, "__tensor_flatten__"):
        return tensor.dequantize()
    return tensor.as_subclass(Tensor).to_dense().resolve_conj()


@functools.cache
def _directions(rows: int, columns: int) -> Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randn(rows, columns, generator=generator, dtype=torch.float32, device="cpu")


def sketch(value: Tensor | Real | float) -> dict[str, Any]:
    """Return a value's ``type``, and as ``numbers`` its norm and some random projections.

    The projections of two tensors differ by about the norm of their difference. Unlike a hash, they
    can therefore be compared with a tolerance.
    """
    if not isinstance(value, Tensor):
        return {"type": "number", "numbers": [abs(float(value)), float(value)]}
    dense = _dense(value)
    flat = (torch.view_as_real(dense) if dense.is_complex() else dense).reshape(-1).float()
    flat = flat.nan_to_num(1.0, 2.0, 3.0).clamp_(-1e12, 1e12)  # masks hold infinities
    rows = nn.functional.pad(flat, (0, -len(flat) % _FOLD_WIDTH)).view(-1, _FOLD_WIDTH)
    with torch.autocast(rows.device.type, enabled=False):
        folded = _directions(1, len(rows)).to(rows.device).sign() @ rows
        projections = folded @ _directions(_FOLD_WIDTH, _PROJECTIONS).to(rows.device)
    kind = f"{str(value.dtype).removeprefix('torch.')} {list(value.shape)}"
    return {"type": kind, "numbers": [float(flat.norm()), *projections[0].tolist()]}


def sketch_buffers(model: nn.Module) -> dict[str, Any]:
    """Sketch the buffers other than running statistics, which shoal averages over micro-batches."""
    return {
        f"buffer {name}": sketch(buffer)
        for prefix, module in unwrap_compiled(model).named_modules()
        if not hasattr(module, "track_running_stats")
        for name, buffer in module.named_buffers(prefix, recurse=False)
    }


def sketch_statistics(model: nn.Module) -> dict[str, Any]:
    buffers = unwrap_compiled(model).named_buffers()
    return {name: sketch(buffer) for name, buffer in buffers if name.endswith(RUNNING_STATISTICS)}


def sketch_state(session: WorkerSession) -> dict[str, Any]:
    """Sketch every tensor and number of the model, the optimizer and the registered objects."""
    model = unwrap_compiled(session.executor.model)
    names: dict[Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
    optimizers = split(session.executor.optimizer)
    # An adapter's state has logs, timers and paths. Accelerate steps a scheduler once per worker, so
    # schedulers are compared by the rates that they set.
    with comparing():
        registered = {
            part.name: part.save()
            for part in session.worker_state.parts.list_shared(Origin.SCRIPT)
            if not part.runs_hooks
            if not (_is_torch_scheduler(part.source) or _is_per_rank(part, session))
        }
    if PLAIN_LOOP in registered:
        # A retry starts from the gradients and counts of its backward pass. Wrong ones change the weights.
        registered[PLAIN_LOOP] = {"scaler": registered[PLAIN_LOOP]["scaler"]}
    parts = {
        "parameter": {name: parameter for parameter, name in names.items()},
        "buffer": dict(model.named_buffers()),
        "optimizer state": {
            names[p]: state for one in optimizers for p, state in one.state.items() if p in names
        },
        "registered state": dict(walk(registered)),  # Nodes would count toward the depth limit.
    }
    return {
        f"{kind} {name}": sketch(leaf)
        for kind, part in parts.items()
        for name, leaf in leaves(part)
        if isinstance(leaf, Tensor | Real) and KEPT not in name and PICKLE not in name
    }


def _is_torch_scheduler(source: object) -> bool:
    if not isinstance(source, SchedulerState):
        return False
    return isinstance(unwrap_scheduler(source.scheduler), LRScheduler)


def _is_per_rank(part: Part, session: WorkerSession) -> bool:
    """With ``per_rank="auto"``, a shared part is the source of another, which holds the rank's value."""
    is_auto = any(other.source is part for other in session.worker_state.parts)
    return is_auto or part.ownership is Ownership.RANK


def sketch_rank_state(session: WorkerSession) -> dict[str, Any]:
    """Sketch the parts that belong to this worker's rank, and its state in a framework."""
    sketches: dict[str, Any] = {}
    for part in session.worker_state.parts:
        if part.inspect is not None:
            # A framework's paths name a new log directory after its own resume too.
            entries = sketch_value(part.inspect()).items()
            sketches |= {f"{FRAMEWORK} state {k}": v for k, v in entries if v["numbers"]}
        elif _is_per_rank(part, session) and part.origin is Origin.SCRIPT:
            entries = sketch_value({part.name: part.save()}).items()
            sketches |= {f"{RANK} state {k}": v for k, v in entries if KEPT not in k}
    return sketches


def sketch_variables(variables: ScriptVariables | None, also: Mapping[str, str]) -> dict[str, Row]:
    """Sketch what training has changed among the objects that the script can reach, by name."""
    if variables is None:
        return {}
    return {
        name: {
            "entries": sketch_value(variable.value, variables.is_covered),
            "holder": variable.holder,
            "is_in_epoch": variable.is_in_epoch,
            "wraps_state": variable.wraps_state,
        }
        for name, variable in variables.list_state(also).items()
    }


def sketch_value(root: Any, is_covered: Callable[[Any], bool] | None = None) -> dict[str, Any]:
    """Sketch any of the script's objects by entry, without running its code.

    Args:
        is_covered: whether an object is compared elsewhere.
    """
    sketches: dict[str, Any] = {}
    pending: deque[tuple[str, Any, tuple[int, ...]]] = deque([("", root, ())])
    for _ in range(_MAX_ENTRIES):
        if not pending:
            break
        path, value, parents = pending.popleft()
        if (leaf := _sketch_leaf(value)) is not None:
            sketches[path] = leaf
        elif id(value) in parents or len(parents) >= _MAX_DEPTH:
            continue
        elif not (parents and is_covered and is_covered(value)):
            for key, item in _list_entries(value):
                pending.append((f"{path}.{key}" if path else key, item, (*parents, id(value))))
    return sketches


def _sketch_leaf(value: Any) -> dict[str, Any] | None:
    """Return None for a value that has entries, or cannot be read."""
    layout = objects.layout_of(value)
    if value is MISSING:
        return {"type": "missing", "numbers": []}
    if _is_number(value):
        return sketch(float(value))
    if objects.is_scalar(value) or issubclass(type(value), PurePath | enum.Enum):
        return _sketch_text(repr(value))
    if layout.kind in (Kind.RANDOM, Kind.ITERATOR):
        position = zlib.crc32(repr(objects.digest_content(value)).encode())
        return {"type": f"at position #{position:08x}", "numbers": []}
    if layout.container in (list, tuple, deque, set):
        items = objects.list_items(value)
        if all(map(_is_number, items)):
            numbers = [*map(float, sorted(items) if layout.container is set else items)]
            return {**sketch(torch.tensor(numbers)), "type": f"{len(items)} numbers long"}
        if layout.container is set:
            return _sketch_text(repr(sorted(map(repr, filter(objects.is_scalar, items)))))
    # Torch has no dtype for some arrays, and some tensors have no data.
    with contextlib.suppress(TypeError, ValueError, RuntimeError):
        if layout.kind is Kind.ARRAY:
            return sketch(torch.from_numpy(value.copy()))
        if issubclass(type(value), Tensor):
            return sketch(value)
    return None


def _is_number(value: Any) -> bool:
    is_real = objects.is_scalar(value) and isinstance(value, Real | np.bool_)
    return is_real and not (type(value) is int and value.bit_length() > 64)


def _sketch_text(text: str) -> dict[str, Any]:
    text = _WORKER.sub("WORKER", text)
    if len(text) > _SHOWN_CHARACTERS:
        text = f"{text[:_SHOWN_CHARACTERS]}... #{zlib.crc32(text.encode()):08x}"
    return {"type": text, "numbers": []}


def _list_entries(value: Any) -> list[tuple[str, Any]]:
    layout = objects.layout_of(value)
    if layout.kind in (Kind.CLASS, Kind.OPAQUE):
        return []
    entries = [(str(name), item) for (_, name), item in objects.read_fields(value).items()]
    if layout.kind is Kind.DICT and objects.has_item_fields(value):
        return entries
    if layout.container is not None:
        entries.append(("length", objects.count_items(value)))
        entries += [(str(index), item) for index, item in objects.select_items(value)]
    return entries


def _digest_and_reseed(sample: Any) -> int:
    random.seed(0)
    np.random.seed(0)
    torch.default_generator.manual_seed(0)
    return digest_batch(sample)


def has_own_randomness(dataset: Any, num_workers: int, worker_init_fn: Any) -> bool:
    """Return whether reading one sample gives different values from equal global generators."""
    state = GlobalRandomState()
    loader = DataLoader(
        dataset,
        batch_size=None,
        sampler=[0] * _REPEATED_READS,
        collate_fn=_digest_and_reseed,
        num_workers=min(1, num_workers),
        worker_init_fn=worker_init_fn,
    )
    try:
        return len(set(list(loader)[1:])) > 1
    except Exception:  # its sampler may yield other keys than integers
        return False
    finally:
        state.restore()
