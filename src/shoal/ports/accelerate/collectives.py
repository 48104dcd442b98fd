"""Accelerate's collectives and ranks on a run's workers.

The collectives of ``accelerate.utils`` read Accelerate's shared state, which sees one process, and would
return their argument. A script may have imported them under any name, so :func:`redirect_functions` gives
each function object another body.
"""

from __future__ import annotations

import copy
import inspect
import logging
import math
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial, wraps
from types import FunctionType, SimpleNamespace
from typing import Any

import accelerate
import accelerate.accelerator
import accelerate.data_loader
import accelerate.utils
import torch
from accelerate.utils import concatenate, find_device, recursively_apply, send_to_device
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from shoal._support.patches import Patch, list_active
from shoal._support.torch_internals import tree_leaves
from shoal.distributed.control.setup_client import releasing_turn
from shoal.fleet import default_group
from shoal.frameworks.attributes import patching, read_own_attributes
from shoal.frameworks.start import count_start_workers, read_start_rank, taking_turns
from shoal.ports.accelerate.workers import Workers, from_bytes, to_bytes

_log = logging.getLogger(__name__)


_SCALER = Patch(
    "`Accelerator.scaler`",
    active="With fp16 under shoal's `Accelerator`, except in a checkpoint's save or load",
    purpose="The fleet scales the loss, so that all workers skip the same steps.",
)


# The method as Accelerate has it. A worker's ``PartialState`` calls that of ``Collectives``.
_SPLIT = accelerate.PartialState.split_between_processes


class Collectives:
    """Cover a fleet's workers during training, and those of the launcher before and after it.

    Attributes:
        workers: set while a fleet trains.
        is_local: whether code outside training has all of the data, so that its own value is the result.
        has_read_whole: whether this worker has read the latest prepared loader undivided.
        is_in_pass: whether the script is in a loop over that loader, outside training.
    """

    # Class attributes, because Accelerate's constructor may read them.
    workers: Workers | None = None
    is_local = False
    has_read_whole = False
    is_in_pass = False
    device: Any = None
    _rank: int | None = None

    @property
    def rank(self) -> int:
        """This worker's rank; 0 on the primary."""
        return read_start_rank() if self._rank is None else self._rank

    def set_rank(self, rank: int) -> None:
        self._rank = rank

    @property
    def has_peers(self) -> bool:
        """Whether a collective covers other workers here."""
        if self.workers is not None:
            return bool(self.workers.shares) and self.workers.can_gather
        return not self.is_local and count_start_workers() > 1

    def count_processes(self) -> int:
        """Count the workers that a collective would cover here."""
        if self.workers is not None:
            return self.workers.share_position[1]
        return default_group.outside_peers().position()[1] if self.has_peers else 1

    @property
    def _is_in_whole_pass(self) -> bool:
        return self.has_read_whole and self.is_in_pass and self.workers is None

    def gather_values(
        self, value: Any, call: str = "gather()", *, is_per_sample: bool = False
    ) -> list[Any]:
        """Return every worker's value, in rank order.

        Args:
            is_per_sample: the caller wants each sample's result once, as this worker has them after
                reading a whole loader.
        """
        if self.workers is not None:
            with releasing_turn():
                return self.workers.gather_shares(value)
        is_whole = self.has_read_whole and call == "gather()"
        if not self.has_peers:
            return [value]
        if not (is_whole and self.is_in_pass):
            # Only some workers may have read the loader, and all must take the same branch.
            parts = default_group.outside_peers().gather(call, to_bytes((is_whole, value)))
            are_whole, values = zip(*map(from_bytes, parts), strict=True)
            if not all(are_whole):
                return list(values)
        if not is_per_sample:
            _log.warning(
                "Before and after training every worker reads the whole of a prepared loader. A gather "
                "or a sum in or after that loop therefore returns this worker's own value."
            )
        return [value]

    def wait_for_everyone(self) -> None:
        if self.workers is None and self.has_peers:
            default_group.outside_peers().gather("barrier()", b"")
        else:
            self.gather_values(None)

    @contextmanager
    def going_first(self, *, is_first: bool) -> Iterator[None]:
        """Run a block on the first workers, and then on the others. During training, all run it at once.

        A later worker passes the recorded barrier, so a lock also admits one worker at a time.
        """
        if self.workers is not None:
            yield
            return
        if not is_first:
            Collectives.wait_for_everyone(self)
        with taking_turns():
            yield
        if is_first:
            Collectives.wait_for_everyone(self)

    def gather(self, tensor: Any) -> Any:
        """Concatenate the workers' tensors, which may differ in length."""
        return concatenate_gathered(self, tensor, self.gather_values)

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        def reduce_one(value: Tensor) -> Tensor:
            parts = torch.stack(self.gather_values(value.detach())).to(value.device)
            if reduction == "max":
                return parts.amax(0)
            return parts.sum(0) / len(parts) if reduction == "mean" else parts.sum(0)

        return recursively_apply(reduce_one, tensor, error_on_other_type=True)

    def pad_across_processes(
        self, tensor: Any, dim: int = 0, pad_index: int = 0, pad_first: bool = False
    ) -> Any:
        def pad(value: Tensor) -> Tensor:
            if not -value.dim() <= dim < value.dim():
                return value
            shape = list(value.shape)
            shape[dim] = max(self.gather_values(value.shape[dim])) - value.shape[dim]
            padding = torch.as_tensor(pad_index).to(value).expand(shape)  # It may be a whole row.
            return torch.cat([padding, value] if pad_first else [value, padding], dim)

        if not self.has_peers or self._is_in_whole_pass:
            return tensor
        return recursively_apply(pad, tensor, error_on_other_type=True)

    @contextmanager
    def split_between_processes(self, inputs: Any, apply_padding: bool = False) -> Iterator[Any]:
        """Divide ``inputs`` between the workers that a gather would cover here."""
        if not self.has_peers:
            yield inputs
            return
        self.has_read_whole = False
        outside = default_group.outside_peers
        rank, size = outside().position() if self.workers is None else self.workers.share_position
        state: Any = SimpleNamespace(num_processes=size, process_index=rank, device=self.device)
        # Accelerate changes a dict.
        own = copy.copy(inputs) if isinstance(inputs, dict) else inputs
        with _SPLIT(state, own, apply_padding) as share:
            yield _pad_tensors(share, inputs, size) if apply_padding else share


class FleetAccelerator(Collectives, accelerate.Accelerator):  # pyright: ignore[reportIncompatibleMethodOverride]
    """Accelerate's shared state keeps seeing one process, so it wraps and shards nothing."""

    device = accelerate.Accelerator.device
    processes: int
    _hidden_scaler: GradScaler | None = None
    _is_scaler_handed_over = False

    def __copy__(self) -> FleetAccelerator:
        twin = object.__new__(type(self))
        vars(twin).update(vars(self))
        return twin

    def __deepcopy__(self, memo: dict[int, Any]) -> FleetAccelerator:
        memo[id(self)] = twin = object.__new__(type(self))
        vars(twin).update(copy.deepcopy(read_own_attributes(self, ["workers"]), memo))
        return twin

    @property
    def process_index(self) -> int:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self.rank

    @property
    def is_main_process(self) -> bool:
        return self.rank == 0

    is_local_main_process = is_main_process  # pyright: ignore[reportIncompatibleMethodOverride]

    @property
    def _loss_scaler(self) -> GradScaler | None:
        """Accelerate's, also while ``scaler`` hides it."""
        return self.scaler or self._hidden_scaler

    def hand_over_scaler(self) -> GradScaler | None:
        """Turn off Accelerate's loss scaler, and return it. The fleet scales the loss by its state."""
        if (scaler := self._loss_scaler) is not None:
            self._hidden_scaler, self._is_scaler_handed_over = scaler, True
            _SCALER.set(self, "scaler", None)
        return scaler

    @contextmanager
    def showing_scaler(self, *, is_shown: bool = True) -> Iterator[None]:
        """Let a checkpoint's save or load find the scaler, or not. Its hooks may open the fleet."""
        scaler = self._hidden_scaler = self._loss_scaler
        self.scaler = scaler if is_shown else None
        try:
            yield
        finally:
            self.scaler = None if self._is_scaler_handed_over else scaler

    def unscale_gradients(self, optimizer: Any = None) -> None:
        """Do nothing if the fleet scales the loss, since it unscales after the last backward pass."""
        if self.scaler is not None:
            super().unscale_gradients(optimizer)

    def print(self, *args: Any, **kwargs: Any) -> None:
        if self.is_main_process:
            print(*args, **kwargs)

    def on_main_process(self, function: Any = None) -> Callable[..., Any]:
        return self._run_if(lambda: self.is_main_process, function)

    @staticmethod
    def _run_if(condition: Callable[[], bool], function: Any) -> Callable[..., Any]:
        """Decide at each call, since ranks change."""

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **kwargs) if condition() else None

        return call

    on_local_main_process = on_main_process

    def as_primary(self) -> AbstractContextManager[None]:
        return patching(self, _rank=0)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        if not self.has_peers:
            return super().gather_for_metrics(input_data, use_gather_object)
        gather = partial(self.gather_values, is_per_sample=True)
        return concatenate_gathered(self, input_data, gather, as_objects=use_gather_object)


def concatenate_gathered(
    peers: Collectives, value: Any, gather: Callable[[Any], list[Any]], *, as_objects: bool = False
) -> Any:
    """Join the parts that ``gather`` returns for ``value``, as Accelerate joins those of its ranks."""
    if as_objects or not all(isinstance(leaf, Tensor) for leaf in tree_leaves(_plain(value))):
        parts = gather(value)
        return parts[0] if len(parts) == 1 else [item for part in parts for item in part]
    parts = gather(recursively_apply(Tensor.detach, _plain(value)))
    device = peers.device or find_device(_plain(value))
    if not parts:  # Only repeated batches have arrived.
        return recursively_apply(lambda leaf: torch.atleast_1d(leaf)[:0], value)
    if len(parts) == 1 and not peers.has_peers:
        return send_to_device(parts[0], device)
    return send_to_device(concatenate(recursively_apply(torch.atleast_1d, parts)), device)


def _pad_tensors(share: Any, whole: Any, workers: int) -> Any:
    """Repeat the last row up to the longest share. Accelerate needs a process group for that."""
    if isinstance(share, dict):
        return {key: _pad_tensors(value, whole[key], workers) for key, value in share.items()}
    if not isinstance(share, Tensor):
        return share
    missing = math.ceil(len(whole) / workers) - len(share)
    return torch.cat([share, *[whole[-1:].to(share.device)] * missing])


def _plain(value: Any) -> Any:
    """Turn a mapping such as ``BatchEncoding`` into a dict."""
    return dict(value) if hasattr(value, "keys") else value


_FUNCTIONS = Patch(
    "The collectives of `accelerate.utils`, such as `gather_object` and `broadcast`",
    active="From the import of `shoal.integrations.accelerate` on",
    purpose="Accelerate's shared state sees one process, so they would return their argument.",
)
_current = threading.local()


def _receive(peers: Collectives, value: Any, source: int) -> Any:
    """Return the value of the rank ``source``, or of the first one if that is idle or lost."""
    values = dict(peers.gather_values((peers.rank, value), f"broadcast(src={source})"))
    return values.get(source, next(iter(values.values()), value))


def _broadcast(peers: Collectives, tensor: Any, from_process: int = 0) -> Any:
    def copy(own: Any) -> Any:
        own.detach().copy_(_receive(peers, own.detach(), from_process))
        return own

    return recursively_apply(copy, tensor, error_on_other_type=True)


def _broadcast_object_list(
    peers: Collectives, object_list: list[Any], from_process: int = 0
) -> list[Any]:
    object_list[:] = _receive(peers, list(object_list), from_process)
    return object_list


def _gather_object(peers: Collectives, object: Any) -> Any:
    return [item for part in peers.gather_values(object, "gather()") for item in part]


def _reduce(peers: Collectives, tensor: Any, reduction: str = "mean", scale: float = 1.0) -> Any:
    return peers.reduce(tensor, reduction, scale)


def _synchronize_rng_state(peers: Collectives, rng_type: Any, generator: Any = None) -> None:
    kind = getattr(rng_type, "value", rng_type)
    if kind == "generator":
        generator.set_state(_receive(peers, generator.get_state(), 0))
    else:
        module: Any = torch if kind == "torch" else torch.get_device_module(kind)
        module.set_rng_state(_receive(peers, module.get_rng_state(), 0))


_COLLECTIVES: dict[str, Callable[..., Any]] = {
    "broadcast": _broadcast,
    "broadcast_object_list": _broadcast_object_list,
    "gather": lambda peers, tensor: peers.gather(tensor),
    "gather_object": _gather_object,
    "pad_across_processes": Collectives.pad_across_processes,
    "reduce": _reduce,
    "synchronize_rng_state": _synchronize_rng_state,
    "wait_for_everyone": lambda peers: peers.wait_for_everyone(),
}


def find_collectives() -> Collectives:
    """Return this thread's latest accelerator, or else the workers that the run started with."""
    return getattr(_current, "peers", lambda: None)() or Collectives()


def _call(collective: Any, original: Any, *args: Any, **kwargs: Any) -> Any:
    peers = find_collectives()
    return collective(peers, *args, **kwargs) if peers.has_peers else original(*args, **kwargs)


def _forward(*args: Any, shoal_call: Any, **kwargs: Any) -> Any:
    # This code runs with Accelerate's globals, so it gets its target as a default argument.
    return shoal_call(*args, **kwargs)


def _set_body(function: Any, code: Any, defaults: Any, keyword_defaults: Any) -> None:
    function.__code__ = code
    function.__defaults__ = defaults
    function.__kwdefaults__ = keyword_defaults


def redirect_functions(peers: Collectives | None = None) -> None:
    """Send this thread's calls to ``peers``, or to the workers that the run started with."""
    if peers is not None:
        _current.peers = weakref.ref(peers)
    if _FUNCTIONS in list_active():
        return
    for name, collective in _COLLECTIVES.items():
        function = inspect.unwrap(getattr(accelerate.utils, name))
        body = function.__code__, function.__defaults__, function.__kwdefaults__
        original = FunctionType(function.__code__, function.__globals__)
        _set_body(original, *body)
        _FUNCTIONS.track(partial(_set_body, function, *body))
        call = partial(_call, collective, original)
        _set_body(function, _forward.__code__, None, {"shoal_call": call})
        # Accelerate's own calls are written for the one process that it sees.
        for module in (accelerate.accelerator, accelerate.data_loader):
            if hasattr(module, name):
                _FUNCTIONS.set(module, name, original)
    _FUNCTIONS.set(accelerate.data_loader, "synchronize_rng_states", lambda *_, **__: None)
    _FUNCTIONS.set(accelerate.accelerator, "pad_across_processes", lambda tensor, **_: tensor)
