"""The model, loss, metrics and data that a study trains with.

Losses and metrics are per sample. That allows validation to stop early, outcomes to be resampled
across batch sizes, and the training loss to be a plain mean at any batch size.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Protocol, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from shoal.errors import UsageError
from shoal.workloads.fingerprint import describe_code, versioned
from shoal.workloads.study_ghost_norm import GhostBatchNorm
from shoal.workloads.user_errors import wrap_user_errors

Split: TypeAlias = tuple[Tensor, Tensor]
"""Inputs [n, ...] and targets [n, ...] of the same samples."""

PerSample: TypeAlias = Callable[[Tensor, Tensor], Tensor]
"""Maps (output, target) for B samples to a tensor of shape [B]."""

SPLITS = ("train", "val", "test")
_PROBE_SAMPLES = 2
_COMPARED_SAMPLES = 8


class MapDataset(Protocol):
    """A map-style dataset of (input, target) pairs."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> tuple[object, object]: ...


@versioned("cross_entropy", version=1)
def cross_entropy(output: Tensor, target: Tensor) -> Tensor:
    """Return the per-sample cross entropy of logits (samples, classes) and int64 targets."""
    return nn.functional.cross_entropy(output, target, reduction="none")


@versioned("classification_error", version=1)
def classification_error(output: Tensor, target: Tensor) -> Tensor:
    """Return 1 for each misclassified sample and 0 for the others."""
    return (output.argmax(1) != target).to(output.dtype)


@dataclass(frozen=True, kw_only=True, eq=False)
class Workload:
    """A model with its loss, metrics and data. Compare workloads by :attr:`fingerprint`.

    Args:
        model: Builds a new model. It runs with torch's global generator forked and seeded.
        loss: Maps (output, target) to losses of shape [B]. Training minimizes their mean.
        train: ``(x, y)`` tensors, or a map-style dataset that is read into tensors once.
        val: Like ``train``. Goals and selection use this split.
        test: Like ``train``. It is reported but never used for selection.
        metrics: Functions like ``loss`` with non-negative values, where smaller is better. With
            :func:`cross_entropy` the defaults are ``cross_entropy_error`` and
            ``classification_error``; otherwise the default is ``loss``.
        allow_batch_norm: Accept BatchNorm, although it makes the objective depend on the batch
            size.

    Raises:
        UsageError: The splits are inconsistent, or a loss or metric is not per sample.
    """

    name: str
    model: Callable[[], nn.Module]
    loss: PerSample
    train: Split | MapDataset
    val: Split | MapDataset
    test: Split | MapDataset | None = None
    metrics: Mapping[str, PerSample] = field(default_factory=dict[str, PerSample])
    allow_batch_norm: bool = False

    def __post_init__(self) -> None:
        if not self.name:
            raise UsageError("workload.name must not be empty.")
        for name in SPLITS:
            given: Split | MapDataset | None = getattr(self, name)
            if given is not None:
                object.__setattr__(self, name, materialize(given, f"workload.{name}"))
        self._check_splits()
        object.__setattr__(self, "metrics", dict(self.metrics) or self._default_metrics())
        for name in self.metrics:
            if not name or "/" in name:
                raise UsageError(
                    f"Invalid metric name {name!r}. Use a non-empty name without a slash; shoal "
                    "adds the split as a prefix."
                )
        self._check_functions()

    def split(self, name: str) -> Split:
        """Return ``(x, y)`` for "train", "val" or "test"; raise ``UsageError`` if it is missing."""
        data: Split | None = getattr(self, name) if name in SPLITS else None  # pyright: ignore
        if data is None:
            have = ", ".join(split for split in SPLITS if getattr(self, split) is not None)
            raise UsageError(f"Unknown split {name!r}. The workload {self.name} has {have}.")
        return data

    def samples(self, name: str) -> int:
        """Return the size of a split."""
        return len(self.split(name)[0])

    def build(self, seed: int) -> nn.Module:
        """Build a model from ``seed`` without changing torch's CPU generator."""
        with torch.random.fork_rng(devices=[]):
            # Avoid torch.manual_seed, which spends milliseconds looking for devices.
            torch.default_generator.manual_seed(seed)
            if torch.cuda.is_initialized():
                torch.cuda.manual_seed_all(seed)
            return self.model()

    @cached_property
    def fingerprint(self) -> str:
        """The SHA-256 of the name, data, architecture and the user's model, loss and metric code.

        Comments, docstrings and blank lines are ignored. shoal's components count by version.
        Installed packages and code without readable source count by name.
        """
        return self._hash(legacy=False)

    @cached_property
    def legacy_fingerprint(self) -> str:
        """The fingerprint of shoal 0.1.0, which also hashed the source of installed packages."""
        return self._hash(legacy=True)

    def _hash(self, *, legacy: bool) -> str:
        describe = partial(describe_code, legacy=legacy)
        digest = hashlib.sha256()
        for part in [self.name, *_describe_model(self.build(0), self.model, describe)]:
            digest.update(part.encode() + b"\0")
        for name, function in {"loss": self.loss, **self.metrics}.items():
            digest.update(f"{name}\0{describe(function)}\0".encode())
        for name in SPLITS:
            if getattr(self, name) is not None:
                for tensor in self.split(name):
                    digest.update(f"{name}\0{tensor.dtype}\0{tuple(tensor.shape)}\0".encode())
                    flat = tensor.detach().cpu().contiguous().view(-1)
                    digest.update(flat.view(torch.uint8).numpy().data)
        return digest.hexdigest()

    def check_batches(
        self, global_batches: Sequence[int], *, allow_batch_norm: bool = False
    ) -> None:
        """Check that the workload can train at these batch sizes.

        Raises:
            UsageError: A batch exceeds the training set or is not a multiple of a ghost batch, or
                the model has BatchNorm and neither the argument nor the field allows it.
        """
        count = self.samples("train")
        for batch in global_batches:
            if batch > count:
                raise UsageError(
                    f"The global batch {batch} is too large: the training set of {self.name} has "
                    f"{count} samples, drawn without replacement. Use at most {count}."
                )
        model = self.build(0)
        for name, module in model.named_modules():
            if isinstance(module, _BatchNorm) and not (allow_batch_norm or self.allow_batch_norm):
                raise UsageError(
                    f"The model has batch normalization ({name or 'the model itself'}: "
                    f"{type(module).__name__}), so its objective depends on the batch size and "
                    "steps are not comparable. Use shoal.study.ghost_batch_norm(model, "
                    "ghost_batch=32), or set allow_batch_norm = true."
                )
            if isinstance(module, GhostBatchNorm):
                size = module.ghost_batch
                odd = [batch for batch in global_batches if batch % size]
                if odd:
                    raise UsageError(
                        f"The global batches {odd} are not multiples of ghost_batch = {size}. Change "
                        "the batch sizes or ghost_batch."
                    )

    def _default_metrics(self) -> dict[str, PerSample]:
        if self.loss is cross_entropy:
            return {
                "classification_error": classification_error,
                "cross_entropy_error": cross_entropy,
            }
        return {"loss": self.loss}

    def _check_splits(self) -> None:
        shape, dtype = self.split("train")[0].shape[1:], self.split("train")[0].dtype
        for name in SPLITS:
            if getattr(self, name) is None:
                continue
            x, y = self.split(name)
            if len(x) != len(y) or len(x) == 0:
                raise UsageError(
                    f"workload.{name} has {len(x)} inputs and {len(y)} targets. The counts must "
                    "be equal and at least 1."
                )
            if x.shape[1:] != shape or x.dtype != dtype:
                raise UsageError(
                    f"workload.{name} has inputs of shape {tuple(x.shape[1:])}, {x.dtype}, but "
                    f"train has {tuple(shape)}, {dtype}. Preprocess all splits the same way."
                )

    def _check_functions(self) -> None:
        x, y = self.split("train")
        rows = torch.arange(_PROBE_SAMPLES) % len(x)
        with wrap_user_errors("workload.model"):
            model = self.build(0).eval()
        if not any(p.requires_grad for p in model.parameters()):
            raise UsageError("workload.model returned a model without trainable parameters.")
        with torch.no_grad():
            with wrap_user_errors("workload.model, called with a batch of x,"):
                output = model(x[rows])
            _check_output(output)
            with wrap_user_errors("workload.loss"):
                loss = self.loss(output, y[rows])
            _check_per_sample("loss", loss, output, y[rows])
            if not bool(torch.isfinite(loss).all()):
                raise UsageError(
                    f"workload.loss returned {loss.tolist()} before any training, so every trial "
                    "would count as diverged. Check the data, model and loss for values that are "
                    "not finite."
                )
            for name, metric in self.metrics.items():
                with wrap_user_errors(f"workload.metrics[{name!r}]"):
                    values = metric(output, y[rows])
                _check_per_sample(f"metrics[{name!r}]", values, output, y[rows])
                if bool((values < 0).any()):
                    raise UsageError(
                        f"workload.metrics[{name!r}] returned {values.min():g} for a sample. Metrics "
                        "must be non-negative errors, such as 1 - accuracy, so that evaluation can "
                        "stop early."
                    )
            # Spread the samples out, since neighbors often share a target.
            rows = torch.linspace(0, len(x) - 1, min(len(x), _COMPARED_SAMPLES)).long()
            with wrap_user_errors("workload.model, called with a batch of x,"):
                output = model(x[rows])
            _check_independent("loss", self.loss, output, y[rows])
            for name, metric in self.metrics.items():
                _check_independent(f"metrics[{name!r}]", metric, output, y[rows])


def materialize(data: Split | MapDataset, name: str = "data") -> Split:
    """Read a map-style dataset into ``(x, y)`` tensors. A tensor pair is returned as is.

    A dataset's float64 values become float32, and its signed integer targets int64.

    Raises:
        UsageError: The data has another type, or its samples differ in shape.
    """
    if isinstance(data, tuple):
        if len(data) != 2 or not all(isinstance(part, Tensor) for part in data):
            kinds = ", ".join(type(part).__name__ for part in data)
            raise UsageError(
                f"{name} must be two tensors (x, y) or a map-style dataset, got ({kinds}). "
                "Convert arrays with torch.as_tensor."
            )
        return data
    try:
        pairs = [data[index] for index in range(len(data))]
        columns = [torch.stack([torch.as_tensor(p[c]) for p in pairs]) for c in (0, 1)]
    except Exception as error:  # A user's dataset may raise anything.
        reason = " ".join(str(error).split()) or type(error).__name__
        raise UsageError(
            f"{name} ({type(data).__name__}) cannot be read as (input, target) tensors of one "
            f"shape: {reason}. Pass (x, y) tensors or a map-style dataset with a fixed transform."
        ) from error
    x, y = (c.float() if c.dtype == torch.float64 else c for c in columns)
    return x, y.long() if y.dtype in (torch.int8, torch.int16, torch.int32) else y


def _describe_model(
    model: nn.Module, factory: object, describe: Callable[[object], str]
) -> list[str]:
    facts = [repr(model), describe(factory)]
    for name, tensor in model.state_dict().items():
        facts.append(f"{name} {tensor.dtype} {tuple(tensor.shape)}")
    own = {type(m) for m in model.modules() if not type(m).__module__.startswith("torch.")}
    facts += [describe(kind) for kind in sorted(own, key=lambda k: k.__qualname__)]
    return facts


def _check_output(output: object) -> None:
    if isinstance(output, Tensor) and output.dim() and len(output) == _PROBE_SAMPLES:
        return
    what = (
        f"a tensor of shape {tuple(output.shape)}"
        if isinstance(output, Tensor)
        else type(output).__name__
    )
    raise UsageError(
        f"workload.model returned {what} for {_PROBE_SAMPLES} samples. Wrap it to return one "
        "tensor with the batch on the first axis."
    )


def _check_per_sample(name: str, values: object, output: Tensor, target: Tensor) -> None:
    shape = tuple(values.shape) if isinstance(values, Tensor) else type(values).__name__
    if shape == (_PROBE_SAMPLES,):
        return
    hint = (
        "Use reduction='none'."
        if shape == ()
        else "Reduce all but the batch axis, for example with values.flatten(1).mean(1)."
    )
    if shape == _broadcast(output, target) != tuple(output.shape):
        hint = (
            f"The output {tuple(output.shape)} was broadcast against the target "
            f"{tuple(target.shape)}. Match their shapes, for example with output.squeeze(1)."
        )
    raise UsageError(
        f"workload.{name} returned shape {shape} for {_PROBE_SAMPLES} samples. Expected one value "
        f"per sample, shape ({_PROBE_SAMPLES},). {hint}"
    )


def _broadcast(output: Tensor, target: Tensor) -> tuple[int, ...] | None:
    try:
        return tuple(torch.broadcast_shapes(output.shape, target.shape))
    except RuntimeError:
        return None


def _check_independent(name: str, function: PerSample, output: Tensor, target: Tensor) -> None:
    """Reject a function whose value for a sample depends on the rest of the batch."""
    with wrap_user_errors(f"workload.{name}"):
        together = function(output, target)[:1].double()
        alone = function(output[:1], target[:1]).double()
    if not torch.allclose(alone, together, rtol=1e-3, atol=1e-5, equal_nan=True):
        raise UsageError(
            f"workload.{name} returned {float(alone):.4g} for a sample alone but "
            f"{float(together):.4g} for the same sample in a batch of {len(output)}. Check for a "
            f"mean over the batch, or for broadcasting between outputs {tuple(output.shape)} and "
            f"targets {tuple(target.shape)}."
        )
