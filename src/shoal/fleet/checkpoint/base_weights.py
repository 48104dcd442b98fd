"""Leave out of a state the frozen weights that its reader has already, such as a fine-tuning's base.

The state's ``base_weights`` entry maps each omitted tensor's name to a hash of its values. A worker that
loads the state keeps its own model's values for these tensors.

- A *joiner's* script has loaded them. It reports their digests first, and gets the weights if those differ.
- A *resume* has them if an adapter has declared that every start loads them. A digest that differs is then
  an error.
- A *member* has had its peers' weights since it joined, and so has this worker in an undo. For them, frozen
  weights are left out only if they are large enough to be a base.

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
from shoal._support.trees import read_bytes
from shoal.errors import UsageError
from shoal.fleet.checkpoint.frozen import is_large, list_frozen
from shoal.fleet.checkpoint.frozen_watch import (
    FrozenWatch,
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
        self._is_reloaded = False
        # A buffer may be drawn at each start, as random features are. Checkpoints hold it until another
        # process has loaded the same.
        self._unconfirmed: set[str] = set()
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
                if tensor in buffers:
                    self._unconfirmed.add(name)
                elif isinstance(tensor, nn.Parameter):
                    self._parameters[name] = tensor
        digests = sorted((name, watch.digest) for name, watch in self._watches.items())
        self.identity = hashlib.sha256(repr(digests).encode()).hexdigest()

    def declare(self) -> None:
        """Rely on the script to load its frozen weights at every start, so that checkpoints need none."""
        self._is_reloaded = True
        self.watch()

    def list_unstored(self) -> set[Tensor]:
        """Return the tensors of which checkpoints hold only a digest."""
        state = self._model.state_dict(keep_vars=True) if self._is_reloaded else {}
        return {state[name] for name in self._watches.keys() - self._unconfirmed if name in state}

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
        """Enclose a snapshot for the workers that have these identities.

        One that differs shows that the script does not always load the same weights, as when it draws them
        from a seed per rank. Checkpoints then hold them from now on.
        """
        if all(identity == self.identity for identity in identities):
            self._unconfirmed.clear()
            return self._omitting(self.list_unchanged)
        self._is_reloaded = False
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

    def storing(self) -> AbstractContextManager[None]:
        """Enclose a snapshot for a checkpoint."""
        return self._omitting(self._list_reloaded if self._is_reloaded else None)

    def _list_reloaded(self, weights: Weights) -> list[str]:
        return [name for name in self.list_unchanged(weights) if name not in self._unconfirmed]

    def note_omitted(self, tree: Mapping[str, Any]) -> None:
        """Record that this worker has loaded the same weights as the writer of a state has left out."""
        self._unconfirmed.difference_update(tree.get(_KEY, ()))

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
        omitted = {name: self._watches[name].digest for name in names}
        return tree | {
            "model": {name: value for name, value in weights.items() if name not in omitted},
            "frozen": [name for name in tree["frozen"] if name not in omitted],
            _KEY: omitted,
        }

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
