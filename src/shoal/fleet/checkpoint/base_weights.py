"""Leave out of a state the frozen weights that the script loads at every start, such as a fine-tuning's base.

The state's ``base_weights`` entry maps each omitted parameter's name to a hash of its values. A worker that
loads the state keeps its own model's values for these parameters, and raises an error if a hash differs.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from shoal._support.progress import note_progress
from shoal._support.tensors import is_dense
from shoal.errors import UsageError
from shoal.fleet.checkpoint.frozen import MIN_BYTES, fingerprint
from shoal.fleet.state.wrapper_names import WrapperNames

_KEY = "base_weights"


class BaseWeights:
    """The large frozen parameters of a model, as this worker's script has loaded them.

    Attributes:
        identity: Equal on workers that have loaded the same ones. Empty until :meth:`declare`.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._digests: dict[str, str] = {}
        self._is_sending = False
        self.identity = ""

    def declare(self) -> None:
        """Rely on the script to load its frozen parameters again. Call this before the worker joins."""
        self._digests = {
            name: _compute_digest(value)
            for name, value in self._model.state_dict(keep_vars=True).items()
            if isinstance(value, nn.Parameter) and not value.requires_grad and _is_large(value)
        }
        if self._digests:
            self.identity = hashlib.sha256(repr(sorted(self._digests.items())).encode()).hexdigest()

    def list_parameters(self) -> set[Tensor]:
        state = self._model.state_dict(keep_vars=True)
        return {state[name] for name in self._digests if name in state}

    @contextmanager
    def sending_to(self, identities: Iterable[str]) -> Iterator[None]:
        """Enclose a snapshot for the workers that have these identities.

        One that differs shows that the script does not always load the same weights, as when it draws them
        from a seed per rank. All states then hold them from now on.
        """
        if any(identity != self.identity for identity in identities):
            self._digests = {}
        self._is_sending = True
        try:
            yield
        finally:
            self._is_sending = False

    def omit(self, tree: dict[str, Any], *, for_checkpoint: bool) -> dict[str, Any]:
        """Replace the weights that training has not changed, if the state's reader loads them itself."""
        if not (self._digests and (for_checkpoint or self._is_sending)):
            return tree
        weights = tree["model"]
        omitted = {
            name: digest
            for name, digest in self._digests.items()
            if _has_digest(weights.get(name), digest)
        }
        return tree | {
            "model": {name: value for name, value in weights.items() if name not in omitted},
            "frozen": [name for name in tree["frozen"] if name not in omitted],
            _KEY: omitted,
        }


def fill_base_weights(tree: Mapping[str, Any], model: nn.Module) -> dict[str, Any]:
    """Return a state with the model's own tensors in place of the digests.

    Raises:
        UsageError: The model has other weights.
    """
    omitted: Mapping[str, str] = tree.get(_KEY, {})
    if not omitted:
        return dict(tree)
    # Loading a parameter into itself writes nothing, so one that is mapped from a file stays shared.
    own = model.state_dict(keep_vars=True)
    names = WrapperNames([*tree["model"], *omitted], own)
    filled = {name: own.get(names.rename(name)) for name in omitted}
    if different := [name for name in omitted if not _has_digest(filled[name], omitted[name])]:
        raise UsageError(
            "The model's frozen weights differ from those that the run has trained with "
            f"({len(different)} of {len(omitted)}, such as {different[0]}). It has stored only their "
            "digests. Load the same base model in the same precision, or start a new run directory."
        )
    return {**tree, "model": {**tree["model"], **filled}, _KEY: {}}


def _is_large(value: Any) -> bool:
    return is_dense(value) and value.nbytes >= MIN_BYTES


def _has_digest(value: Any, digest: str) -> bool:
    return _is_large(value) and _compute_digest(value) == digest


def _compute_digest(tensor: Tensor) -> str:
    """Checkpoints store the result, so it must not change between releases or devices."""
    form = f"{tensor.dtype} {list(tensor.shape)} ".encode()
    digest = hashlib.sha256(form + fingerprint(tensor)).hexdigest()
    note_progress()
    return digest
