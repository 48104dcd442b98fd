"""Leave out of a state the frozen weights that its reader has already, such as a fine-tuning's base.

The state's ``base_weights`` entry maps each omitted tensor's name to a hash of its values. A worker that
loads the state keeps its own model's values for these tensors.

- A *joiner's* script has loaded them. It reports their digests first, and gets the weights if those differ.
- A *member* has had its peers' weights since it joined, and so has this worker in an undo. For them, frozen
  weights are left out only if they are large enough to be a base.

At the run's start, the same entry stands for the large trainable weights (:class:`InitialWeights`).

A checkpoint holds all weights, except one that :mod:`shoal.migrate.trainers` reads.
A tensor that has once been found changed or trainable is an ordinary part of every state from then on.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from shoal._support.tensors import byte_view, is_dense
from shoal._support.torch_internals import version_of
from shoal._support.trees import read_bytes
from shoal.errors import UsageError
from shoal.fleet.checkpoint.frozen import is_large, list_frozen
from shoal.fleet.checkpoint.frozen_watch import (
    FrozenWatch,
    compute_digest,
    has_digest,
    is_base,
    is_review_step,
)
from shoal.fleet.state.wrapper_names import WrapperNames

_KEY = "base_weights"
_SAMPLED_BYTES = 256

Weights = Mapping[str, Any]


class BaseWeights:
    """The large frozen tensors of a model that still have the values with which the script loaded them.

    Args:
        list_frozen_buffers: Returns the buffers that count as frozen, each with its watch.

    Attributes:
        identity: Equal on workers that have loaded the same ones. Empty until :meth:`watch`.
        found_late: The tensors whose change only a review has shown, so that earlier steps may have missed it.
    """

    def __init__(
        self,
        model: nn.Module,
        list_frozen_buffers: Callable[[], Mapping[Tensor, FrozenWatch]] = dict,
    ) -> None:
        self._model = model
        self._list_frozen_buffers = list_frozen_buffers
        self._watches: dict[str, FrozenWatch] = {}
        self._trained_at_init = {p for p in model.parameters() if p.requires_grad}
        self._parameters: dict[str, Tensor] = {}
        self._is_watching = False
        # Chooses what the snapshot that is being taken leaves out.
        self._select: Callable[[Weights], list[str]] | None = None
        # The last step of `list_unchanged_in_step`, and some bytes of each tensor at its last review.
        self._checked_step: int | None = None
        self._sample = b""
        self.identity = ""
        self.found_late: list[str] = []

    def watch(self) -> None:
        """Take the digests, unless that has been done. Call this before the worker joins."""
        if self._is_watching:
            return
        self._is_watching = True
        buffers = self._list_frozen_buffers()
        watches = dict(buffers)
        if not (
            watches or any(is_large(p) for p in self._model.parameters() if not p.requires_grad)
        ):
            return
        state = self._model.state_dict(keep_vars=True)
        for name in list_frozen(self._model, buffers=buffers):
            if is_large(tensor := state[name]) and tensor not in self._trained_at_init:
                if tensor not in watches:  # Tied weights have several names.
                    watches[tensor] = FrozenWatch(tensor)
                self._watches[name] = watches[tensor]
                if isinstance(tensor, nn.Parameter) and tensor not in buffers:
                    self._parameters[name] = tensor
        self.identity = _identify({name: watch.digest for name, watch in self._watches.items()})

    def list_unchanged(self, weights: Weights, *, is_thorough: bool = True) -> list[str]:
        """Name those of the model's ``weights`` that have not changed, and forget the others."""
        unfrozen = {name for name, parameter in self._parameters.items() if parameter.requires_grad}
        self._watches = {
            name: watch
            for name, watch in self._watches.items()
            if name not in unfrozen
            if watch.is_unchanged(weights.get(name), is_thorough=is_thorough)
        }
        return list(self._watches)

    def list_constant(self, weights: Weights, step: int) -> list[str]:
        """As :meth:`list_unchanged_in_step`, but nothing unless those weights are a base."""
        names = self.list_unchanged_in_step(weights, step)
        return names if names and is_base((weights[n] for n in names), self._model) else []

    def list_unchanged_in_step(self, weights: Weights, step: int) -> list[str]:
        """As :meth:`list_unchanged`, but cheap enough for every step.

        While it is called in every step, it reads all values only in a review step. In the others it relies
        on the version counters, and on a sample that shows a write to most elements, such as an average's.
        """
        if not self._watches:
            return []
        is_repeated = step == self._checked_step
        is_next = step - 1 == self._checked_step and not is_review_step(step)
        watched = len(self._watches)
        is_sample_equal = self._read_sample(weights) == self._sample
        names = self.list_unchanged(weights, is_thorough=not is_sample_equal)
        if is_sample_equal and not (is_repeated or is_next):
            unnoticed, names = names, self.list_unchanged(weights)
            if self._checked_step == step - 1:
                self.found_late += sorted(set(unnoticed).difference(names))
        self._checked_step = step
        if not is_sample_equal or len(names) < watched:
            self._sample = self._read_sample(weights)
        return names

    def _read_sample(self, weights: Weights) -> bytes:
        parts: dict[torch.device, list[Tensor]] = defaultdict(list)
        for name in self._watches:
            if is_dense(tensor := weights.get(name)):
                data = byte_view(tensor)
                # An odd distance reaches every byte of an element.
                parts[data.device].append(data[:: len(data) // _SAMPLED_BYTES | 1].contiguous())
        return b"".join(read_bytes(torch.cat(each)) for each in parts.values())

    def sending_to(self, identities: Iterable[str]) -> AbstractContextManager[None]:
        """Enclose a snapshot for the workers that have these identities."""
        if all(identity == self.identity for identity in identities):
            return self._omitting(self.list_unchanged)
        return self._omitting(None)

    def sending_to_members(self, step: int, *, has_run_body: bool) -> AbstractContextManager[None]:
        """Enclose a snapshot that only workers load which have joined already.

        Args:
            has_run_body: whether the script may have written to the weights since the last such snapshot.
                All their values are then read, because the readers would never get a write that was missed.
        """

        def select(weights: Weights) -> list[str]:
            if has_run_body:
                self._checked_step = None
            return self.list_constant(weights, step)

        return self._omitting(select)

    @contextmanager
    def _omitting(self, select: Callable[[Weights], list[str]] | None) -> Iterator[None]:
        outer, self._select = self._select, select
        try:
            yield
        finally:
            self._select = outer

    def omit(self, tree: dict[str, Any]) -> dict[str, Any]:
        """Replace by digests what the reader of the snapshot that is being taken has itself."""
        weights = tree["model"]
        if self._select is None or not (names := self._select(weights)):
            return tree
        return replace_by_digests(tree, {name: self._watches[name].digest for name in names})

    @contextmanager
    def loading(self, weights: Weights) -> Iterator[None]:
        """Enclose the loading of ``weights``. torch counts it as a write if a tensor is loaded into itself."""
        own = self._model.state_dict() if self._watches else {}
        kept = [
            name
            for name, watch in self._watches.items()
            if watch.is_unwritten(own.get(name))
            and watch.is_unwritten(weights.get(name, own[name]))
        ]
        yield
        for name in kept:
            self._watches[name].ignore_writes(own[name])


class InitialWeights:
    """The large trainable parameters before the run's first step.

    After DDP's broadcast, or with one seed, all workers have the same. Each new worker reports their
    identity, and the sender leaves them out if its own have that identity at the time of the snapshot.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._versions: list[int] | None = None
        self._identity = ""

    def identify(self) -> str:
        """Return the identity, or "" without such parameters. A repeated request to join reads no values."""
        versions = list(map(version_of, self._list_parameters()))
        if versions != self._versions:
            self._versions = versions
            digests = self._compute_digests()
            self._identity = _identify(digests) if digests else ""
        return self._identity

    def find_shared(self, identities: Iterable[str]) -> dict[str, str]:
        """Return the digests by name if the workers with these identities all have the same weights."""
        distinct = set(identities)
        if len(distinct) != 1 or "" in distinct:
            return {}
        digests = self._compute_digests()
        return digests if _identify(digests) in distinct else {}

    def _list_parameters(self) -> list[Tensor]:
        return [p for p in self._model.parameters() if p.requires_grad and is_large(p)]

    def _compute_digests(self) -> dict[str, str]:
        digests = {id(p): compute_digest(p) for p in self._list_parameters()}
        # A tensor that a module's own `state_dict` derives from a parameter is always sent.
        state = self._model.state_dict(keep_vars=True) if digests else {}
        return {name: digests[id(value)] for name, value in state.items() if id(value) in digests}


def _identify(digests: Mapping[str, str]) -> str:
    return hashlib.sha256(repr(sorted(digests.items())).encode()).hexdigest()


def replace_by_digests(tree: dict[str, Any], digests: Mapping[str, str]) -> dict[str, Any]:
    """Return a state without the weights that ``digests`` names. :func:`fill_base_weights` inverts this."""
    if not digests:
        return tree
    return tree | {
        "model": {name: value for name, value in tree["model"].items() if name not in digests},
        "frozen": [name for name in tree["frozen"] if name not in digests],
        _KEY: {**tree.get(_KEY, {}), **digests},
    }


def fill_base_weights(
    tree: Mapping[str, Any], model: nn.Module, *, is_member: bool = False
) -> dict[str, Any]:
    """Return a state with the model's own tensors in place of the digests.

    Args:
        is_member: whether this worker has joined before. Its weights were compared or replaced then.

    Raises:
        UsageError: The model has other weights.
    """
    omitted: Mapping[str, str] = tree.get(_KEY, {})
    if not omitted:
        return dict(tree)
    # Loading a tensor into itself writes nothing, so one that is mapped from a file stays shared.
    own = model.state_dict(keep_vars=True)
    names = WrapperNames([*tree["model"], *omitted], own)
    filled = {name: own.get(names.rename(name)) for name in omitted}
    different = [
        name
        for name, value in filled.items()
        if not (is_large(value) if is_member else has_digest(value, omitted[name]))
    ]
    if different:
        raise UsageError(
            "The model's frozen weights differ from those that the run has trained with "
            f"({len(different)} of {len(omitted)}, such as {different[0]}). It has stored only their "
            "digests. Load the same base model in the same precision, or start a new run directory."
        )
    return {**tree, "model": {**tree["model"], **filled}, _KEY: {}}
