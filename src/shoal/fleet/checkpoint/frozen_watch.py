"""Find out whether a large frozen tensor has changed, without a copy of it."""

from __future__ import annotations

import hashlib
from collections.abc import Hashable, Iterable
from typing import Any

from torch import Tensor, nn

from shoal._support.dtensors import local_part
from shoal._support.progress import note_progress
from shoal._support.tensors import is_dense
from shoal._support.torch_internals import version_of
from shoal.fleet.checkpoint.frozen import fingerprint, is_large

BASE_FACTOR = 2
"""Frozen tensors are a *base* if they have more than this many times the bytes of the trained ones."""
REVIEW_EVERY_STEPS = 256


class FrozenWatch:
    """Remembers one tensor's values by their digest.

    A write in place raises torch's version counter, which costs nothing to read. A write through ``.data``
    or from a custom kernel does not, so only a new digest finds it.

    Attributes:
        digest: That of the values with which the watch began.
    """

    def __init__(self, tensor: Tensor) -> None:
        self.digest = compute_digest(tensor)
        self.shape = tensor.shape
        self.dtype = tensor.dtype
        self.device = tensor.device
        self._stamp = _read_stamp(tensor)

    def is_unwritten(self, value: Any) -> bool:
        """Whether torch has counted no write since the values were last found unchanged."""
        return is_dense(value) and _read_stamp(value) == self._stamp

    def is_unchanged(self, value: Any, *, is_thorough: bool) -> bool:
        """Compare the digest if there was a counted write, and in any case with ``is_thorough``."""
        if self.is_unwritten(value) and not is_thorough:
            return True
        if not has_digest(value, self.digest):
            return False
        self.ignore_writes(value)
        return True

    def ignore_writes(self, tensor: Tensor) -> None:
        """Record that the writes so far have left the values as they were."""
        self._stamp = _read_stamp(tensor)


def _read_stamp(tensor: Tensor) -> Hashable:
    version = 0 if tensor.is_inference() else version_of(tensor)
    return tensor.data_ptr(), version, tensor.shape, tensor.dtype


def is_review_step(step: int) -> bool:
    """Whether all digests are computed again: in steps 1, 2, 4, ..., and then periodically."""
    return step & (step - 1) == 0 or step % REVIEW_EVERY_STEPS == 0


def is_base(frozen: Iterable[Tensor], model: nn.Module) -> bool:
    """Whether these tensors are too large to copy as a precaution. A moving average of the model is not."""
    trained = (local_part(p) for p in model.parameters() if p.requires_grad)
    trained_bytes = sum(tensor.nbytes for tensor in trained if is_dense(tensor))
    return sum(tensor.nbytes for tensor in frozen) > BASE_FACTOR * trained_bytes


def has_digest(value: Any, digest: str) -> bool:
    return is_large(value) and compute_digest(value) == digest


def compute_digest(tensor: Tensor) -> str:
    """Checkpoints store the result, so it must not change between releases or devices."""
    form = f"{tensor.dtype} {list(tensor.shape)} ".encode()
    digest = hashlib.sha256(form + fingerprint(tensor)).hexdigest()
    note_progress()
    return digest
