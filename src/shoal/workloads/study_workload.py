"""What a study trains: a model, a loss, metrics and data, everything measured per sample.

Per sample, because a trial's evaluation may then stop as soon as its result is decided, outcomes can be
resampled jointly over batch sizes, and the loss of a step is the plain mean over whatever batch is asked.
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
from shoal.workloads.user_errors import users_code

Split: TypeAlias = tuple[Tensor, Tensor]
"""Inputs [n, ...] and targets [n, ...] of the same samples."""

PerSample: TypeAlias = Callable[[Tensor, Tensor], Tensor]
"""(output, target) of B samples -> one value for each, shape [B]."""

SPLITS = ("train", "val", "test")
_PROBE_SAMPLES = 2
_COMPARED_SAMPLES = 8


class MapDataset(Protocol):
    """What is taken for a data set: a length, and (input, target) at every index."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> tuple[object, object]: ...


@versioned("cross_entropy", version=1)
def cross_entropy(output: Tensor, target: Tensor) -> Tensor:
    """Cross entropy of each sample.

    Args:
        output: logits, shape (samples, classes).
        target: classes, int64, shape (samples,).

    Returns:
        Shape (samples,), >= 0.
    """
    return nn.functional.cross_entropy(output, target, reduction="none")


@versioned("classification_error", version=1)
def classification_error(output: Tensor, target: Tensor) -> Tensor:
    """1 where the largest logit is not the target's, else 0; shapes as :func:`cross_entropy`."""
    return (output.argmax(1) != target).to(output.dtype)


@dataclass(frozen=True, kw_only=True, eq=False)
class Workload:
    """A model to train and how to judge it; what is tuned and the batch size are not part of it.

    Compare two of them by :attr:`fingerprint`.

    Args:
        name: of the workload; part of its fingerprint.
        model: makes a fresh model. It is called after ``torch.manual_seed`` with the global generator
            forked, so it may draw its weights in any way. The model gets batches of ``x`` and gives
            what ``loss`` and ``metrics`` take.
        loss: (output, target) -> loss of each sample, shape [B]; training minimises its mean over the
            step's batch.
        train: ``(x, y)`` tensors, or a map data set, which is read whole into tensors once.
        val: the same; goals and selection use it.
        test: the same; measured beside, never selected on. None when there is none.
        metrics: by name, each (output, target) -> non-negative values of shape [B], of which the mean is
            reported; the smaller the better. The default is the loss, as ``cross_entropy_error`` beside
            ``classification_error`` when it is :func:`cross_entropy`, else as ``loss``.
        allow_batch_norm: go on with BatchNorm in the model although its statistics, and with them the
            objective, change with the batch size.

    Raises:
        UsageError: splits or shapes that do not fit; a loss or metric that is not per sample.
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
            raise UsageError("workload.name = ''; results are stored under it; give it a name")
        for name in SPLITS:
            given: Split | MapDataset | None = getattr(self, name)
            if given is not None:
                object.__setattr__(self, name, materialised(given, f"workload.{name}"))
        self._check_splits()
        object.__setattr__(self, "metrics", dict(self.metrics) or self._default_metrics())
        for name in self.metrics:
            if not name or "/" in name:
                raise UsageError(
                    f"workload.metrics = {name!r}; shoal puts the split before it (val/{name or 'error'}); "
                    "give a name without a slash"
                )
        self._check_functions()

    def split(self, name: str) -> Split:
        """``(x, y)`` of ``"train"``, ``"val"`` or ``"test"``.

        Raises:
            UsageError: another name, or this workload has no test split.
        """
        data: Split | None = getattr(self, name) if name in SPLITS else None  # pyright: ignore
        if data is None:
            have = ", ".join(split for split in SPLITS if getattr(self, split) is not None)
            raise UsageError(f"split = {name!r}; the workload {self.name} has {have}")
        return data

    def samples(self, name: str) -> int:
        """How many samples a split has."""
        return len(self.split(name)[0])

    def build(self, seed: int) -> nn.Module:
        """A fresh model whose weights are a function of ``seed``; torch's generator is left as it was."""
        with torch.random.fork_rng(devices=[]):
            # What torch.manual_seed does, which takes milliseconds to look for devices.
            torch.default_generator.manual_seed(seed)
            if torch.cuda.is_initialized():
                torch.cuda.manual_seed_all(seed)
            return self.model()

    @cached_property
    def fingerprint(self) -> str:
        """SHA-256 over name, data, architecture, and the source of the model's classes and functions.

        It changes with anything in them, or in what they use of the user's files, that may change what a trial
        of this workload measures; comments, docstrings and empty lines do not, nor do installed packages.
        Source that cannot be read (typed at a prompt) counts by its name.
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
        """Refuse batch sizes that this workload cannot be trained with.

        Args:
            global_batches: the sizes, >= 1.
            allow_batch_norm: as the field; either is enough.

        Raises:
            UsageError: a batch larger than the training data; BatchNorm in the model that was not
                allowed; ghost normalisation whose size does not divide a batch.
        """
        count = self.samples("train")
        for batch in global_batches:
            if batch > count:
                raise UsageError(
                    f"global_batches = {batch}; the training data of {self.name} has {count} samples, and a "
                    f"batch draws each at most once; use at most {count}"
                )
        model = self.build(0)
        for name, module in model.named_modules():
            if isinstance(module, _BatchNorm) and not (allow_batch_norm or self.allow_batch_norm):
                raise UsageError(
                    f"model = has batch normalisation ({name or 'the model itself'}: "
                    f"{type(module).__name__}); its statistics are those of the batch, so every batch size "
                    "trains another objective and steps cannot be compared; normalise in groups of a fixed "
                    "size with shoal.study.ghost_batch_norm(model, ghost_batch=32), or set "
                    "allow_batch_norm = true to go on all the same"
                )
            if isinstance(module, GhostBatchNorm):
                size = module.ghost_batch
                odd = [batch for batch in global_batches if batch % size]
                if odd:
                    raise UsageError(
                        f"global_batches = {odd}; the model normalises in groups of ghost_batch = {size} "
                        f"samples, which must divide every batch; use multiples of {size} or a smaller "
                        "ghost_batch"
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
                    f"workload.{name} = {len(x)} inputs, {len(y)} targets; every sample has one of each and "
                    "there is at least one"
                )
            if x.shape[1:] != shape or x.dtype != dtype:
                raise UsageError(
                    f"workload.{name} = inputs of shape {tuple(x.shape[1:])}, {x.dtype}; those of train are "
                    f"{tuple(shape)}, {dtype}; prepare all splits alike"
                )

    def _check_functions(self) -> None:
        x, y = self.split("train")
        rows = torch.arange(_PROBE_SAMPLES) % len(x)
        with users_code("workload.model"):
            model = self.build(0).eval()
        if not any(p.requires_grad for p in model.parameters()):
            raise UsageError(
                "workload.model = a model without trainable parameters; a study trains them; give one"
            )
        with torch.no_grad():
            with users_code("workload.model, called with a batch of x,"):
                output = model(x[rows])
            _check_output(output)
            with users_code("workload.loss"):
                loss = self.loss(output, y[rows])
            _check_per_sample("loss", loss, output, y[rows])
            if not bool(torch.isfinite(loss).all()):
                raise UsageError(
                    f"workload.loss = {loss.tolist()} for two samples before any training; every trial would "
                    "count as diverged; look for values that are not finite in the data, the model or the loss"
                )
            for name, metric in self.metrics.items():
                with users_code(f"workload.metrics[{name!r}]"):
                    values = metric(output, y[rows])
                _check_per_sample(f"metrics[{name!r}]", values, output, y[rows])
                if bool((values < 0).any()):
                    raise UsageError(
                        f"workload.metrics[{name!r}] = {values.min():g} for a sample; a metric is an error, "
                        "never negative, so that an evaluation may stop early; measure 1 - accuracy instead "
                        "of accuracy"
                    )
            # Far apart: neighbours often have the same target.
            rows = torch.linspace(0, len(x) - 1, min(len(x), _COMPARED_SAMPLES)).long()
            with users_code("workload.model, called with a batch of x,"):
                output = model(x[rows])
            _check_independent("loss", self.loss, output, y[rows])
            for name, metric in self.metrics.items():
                _check_independent(f"metrics[{name!r}]", metric, output, y[rows])


def materialised(data: Split | MapDataset, name: str = "data") -> Split:
    """``(x, y)`` tensors of a split that is either that already or a map data set.

    Args:
        data: as :class:`Workload` takes it.
        name: for error messages.

    Returns:
        The tensors themselves when given; otherwise new ones: float64 becomes float32, and whole targets int64,
        as losses want them.

    Raises:
        UsageError: it is neither, or its samples differ in shape.
    """
    if isinstance(data, tuple):
        if len(data) != 2 or not all(isinstance(part, Tensor) for part in data):
            kinds = ", ".join(type(part).__name__ for part in data)
            raise UsageError(
                f"{name} = ({kinds}); a split is (x, y), two tensors; give these (torch.as_tensor makes one of "
                "an array) or a map data set"
            )
        return data
    try:
        pairs = [data[index] for index in range(len(data))]
        columns = [torch.stack([torch.as_tensor(p[c]) for p in pairs]) for c in (0, 1)]
    except Exception as error:  # The data set is the user's code and may raise anything.
        reason = " ".join(str(error).split()) or type(error).__name__
        raise UsageError(
            f"{name} = {type(data).__name__}, which cannot be read as (input, target) tensors of one shape "
            f"({reason}); give (x, y) tensors or a map data set with a fixed transform"
        ) from error
    x, y = (c.float() if c.dtype == torch.float64 else c for c in columns)
    return x, y.long() if y.dtype in (torch.int8, torch.int16, torch.int32) else y


def _describe_model(
    model: nn.Module, factory: object, describe: Callable[[object], str]
) -> list[str]:
    """What decides the model: its printed structure, its state's shapes, the source of its own classes."""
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
        f"workload.model = gives {what} for {_PROBE_SAMPLES} samples; a study measures one tensor whose first "
        "axis is the samples; wrap the model so that it gives that"
    )


def _check_per_sample(name: str, values: object, output: Tensor, target: Tensor) -> None:
    shape = tuple(values.shape) if isinstance(values, Tensor) else type(values).__name__
    if shape == (_PROBE_SAMPLES,):
        return
    hint = (
        "a single number is the mean (or sum) already; use reduction='none'"
        if shape == ()
        else "reduce everything but the sample axis, for example values.flatten(1).mean(1)"
    )
    if shape == _broadcast(output, target) != tuple(output.shape):
        hint = (
            f"every output {tuple(output.shape)} was held against every target {tuple(target.shape)}; give "
            "both one shape, for example output.squeeze(1)"
        )
    raise UsageError(
        f"workload.{name} = a result of shape {shape} for {_PROBE_SAMPLES} samples; it is needed per sample, "
        f"shape ({_PROBE_SAMPLES},); {hint}"
    )


def _broadcast(output: Tensor, target: Tensor) -> tuple[int, ...] | None:
    """The shape of ``output - target``; None where they do not fit."""
    try:
        return tuple(torch.broadcast_shapes(output.shape, target.shape))
    except RuntimeError:
        return None


def _check_independent(name: str, function: PerSample, output: Tensor, target: Tensor) -> None:
    """Refuse values of a sample that change with the samples beside it."""
    with users_code(f"workload.{name}"):
        together = function(output, target)[:1].double()
        alone = function(output[:1], target[:1]).double()
    if not torch.allclose(alone, together, rtol=1e-3, atol=1e-5, equal_nan=True):
        raise UsageError(
            f"workload.{name} = {float(alone):.4g} for a sample alone, {float(together):.4g} for the same one "
            f"among {len(output)}; each sample's value is its own; look for outputs {tuple(output.shape)} held "
            f"against targets {tuple(target.shape)} of another shape, or a mean over the samples"
        )
