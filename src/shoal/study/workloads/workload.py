"""The model, loss, metrics and data that runs, studies and simulations train with.

Tensor data with per-sample losses and metrics can use the stacked engines. Everything else trains
in an eager loop over :meth:`Workload.batches`.
"""

from __future__ import annotations

import copy
import hashlib
import inspect
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from shoal._support.tensors import byte_view
from shoal._support.torch_internals import BatchNormBase
from shoal._support.user_code import wrap_user_errors
from shoal.data.randomness import SampleRandomness
from shoal.errors import UsageError
from shoal.study.trials.space import cast_like
from shoal.study.workloads.batches import (
    GeneratorStates,
    collate_samples,
    hash_batch,
    holds_fixed_pairs,
    move_batch,
    read_batch,
    stack_pairs,
)
from shoal.study.workloads.fingerprint import describe_code, versioned
from shoal.study.workloads.ghost_norm import GhostBatchNorm
from shoal.study.workloads.metrics import MetricAccumulator, SetMetric, WeightedMean, is_torchmetric

type Split = tuple[Tensor, Tensor]
"""Inputs [n, ...] and targets [n, ...] of the same samples."""

type PerSample = Callable[[Tensor, Tensor], Tensor]
"""Maps (output, target) for B samples to a tensor of shape [B]."""

SPLITS = ("train", "val", "test")
_PROBE_SAMPLES = 2
_COMPARED_SAMPLES = 8
_HASHED_SAMPLES = 32
EVALUATION_BATCH = 128
LAZY_PREFIX = "lazy-"
"""Starts the fingerprint of a workload that reads its data on demand."""


class MapDataset(Protocol):
    """A map-style dataset."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> Any: ...


@versioned("cross_entropy", version=1)
def cross_entropy(output: Tensor, target: Tensor, label_smoothing: float = 0.0) -> Tensor:
    """Return the per-sample cross entropy of logits (samples, classes) and int64 targets."""
    return nn.functional.cross_entropy(
        output, target, reduction="none", label_smoothing=label_smoothing
    )


@versioned("classification_error", version=1)
def classification_error(output: Tensor, target: Tensor) -> Tensor:
    """Return 1 for each misclassified sample and 0 for the others."""
    return (output.argmax(1) != target).to(output.dtype)


@dataclass(frozen=True, kw_only=True, eq=False)
class Workload:
    """A model with its loss, metrics and data. Compare workloads by :attr:`fingerprint`.

    Args:
        model: Builds a new model. It runs with torch's global generator forked and seeded.
        loss: Maps (output, target) to losses of shape [B]. Training minimizes their mean. With
            ``loss_weight`` it returns one mean for the batch.
        train: ``(x, y)`` tensors, or a map-style dataset. A dataset is read on demand, with fresh
            augmentation in every epoch; see also :meth:`read_once`.
        val: Like ``train``. Goals and selection use this split.
        test: Like ``train``. It is reported but never used for selection.
        metrics: Functions like ``loss`` with non-negative values, where smaller is better. With
            ``shoal.study.cross_entropy`` the defaults are ``cross_entropy_error`` and
            ``classification_error``; otherwise the default is ``loss``. A torchmetrics object, a
            ``SetMetric`` or a function that returns one number is computed on the whole split.
        collate: DataLoader's ``collate_fn``.
        forward: Maps (model, batch) to (output, target). By default a pair gives
            ``(model(x), y)`` and a mapping gives ``(model(**batch), batch)``.
        loss_weight: Maps a target to the number of items, such as tokens, that ``loss`` averages
            over. Micro-batches are weighted by it.
        micro_batch: The most samples per forward pass. Larger batches accumulate gradients.
        allow_batch_norm: Accept BatchNorm, although it makes the objective depend on the batch
            size.

    Raises:
        UsageError: The splits are inconsistent, or a loss or metric has the wrong shape.

    Note:
        - The fingerprint covers the name, the data, ``repr(model)``, the state's shapes and your own
          source, including config objects, so keep timestamps out of those. Installed packages count
          only by name, and lazy data by its length and 32 samples. Other changes to those go unnoticed.
        - Trials train faster when they are stacked in one tensor program. That needs tensors in memory,
          a plain ``loss(model(x), y)``, and SGD or AdamW without groups, clipping or tuned parameters
          of the model or loss.
    """

    name: str
    model: Callable[..., nn.Module]
    loss: Callable[..., Tensor]
    train: Split | MapDataset
    val: Split | MapDataset
    test: Split | MapDataset | None = None
    metrics: Mapping[str, Any] = field(default_factory=dict[str, Any])
    allow_batch_norm: bool = False
    collate: Callable[[list[Any]], Any] | None = None
    forward: Callable[..., tuple[Any, Any]] | None = None
    loss_weight: Callable[[Any], Any] | None = None
    micro_batch: int | None = None

    def __post_init__(self) -> None:
        if not self.name:
            raise UsageError("workload.name must not be empty.")
        size = self.micro_batch
        if size is not None and (type(size) is not int or size < 1):
            raise UsageError(
                f"workload.micro_batch must be an integer of at least 1, got {size!r}."
            )
        for name, given in self._datasets.items():
            is_dataset = hasattr(given, "__len__") and hasattr(given, "__getitem__")
            is_fixed = self.collate is None and self.forward is None and holds_fixed_pairs(given)
            if isinstance(given, tuple) or is_fixed or not is_dataset:
                object.__setattr__(self, name, materialize(given, f"workload.{name}"))
        if self.is_lazy:
            vars(self)["_generators"] = GeneratorStates(self._datasets.values())
        self._check_splits()
        object.__setattr__(self, "metrics", dict(self.metrics) or self._default_metrics())
        for name in self.metrics:
            if not name or "/" in name:
                raise UsageError(
                    f"Invalid metric name {name!r}. Use a non-empty name without a slash; shoal "
                    "adds the split as a prefix."
                )
        self._check_functions()

    @property
    def _datasets(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in SPLITS if getattr(self, name) is not None}

    @property
    def is_lazy(self) -> bool:
        """Whether any split is read on demand."""
        return not all(isinstance(data, tuple) for data in self._datasets.values())

    @property
    def is_stackable(self) -> bool:
        """Whether a step is ``loss(model(x), y).mean()`` on tensors, as stacked engines require."""
        return not (self.is_lazy or self._options) and vars(self)["_has_tensor_output"]

    @property
    def has_tensor_metrics(self) -> bool:
        """Whether the workload is stackable and all its metrics are per sample."""
        return self.is_stackable and all(map(callable, self.metrics.values()))

    @property
    def has_eval_loss(self) -> bool:
        """Whether the loss works in eval mode. Detection models, for example, return no loss there."""
        return vars(self)["_has_eval_loss"]

    @property
    def _options(self) -> dict[str, Any]:
        names = ("collate", "forward", "loss_weight", "micro_batch")
        return {name: getattr(self, name) for name in names if getattr(self, name) is not None}

    @property
    def collate_fn(self) -> Callable[[list[Any]], Any]:
        """``collate`` or its default."""
        return self.collate or (collate_samples if self.forward is None else default_collate)

    def dataset(self, name: str) -> Any:
        """Return "train", "val" or "test" without reading it; raise ``UsageError`` if it is missing."""
        if name not in self._datasets:
            have = ", ".join(self._datasets)
            raise UsageError(f"Unknown split {name!r}. The workload {self.name} has {have}.")
        return getattr(self, name)

    def split(self, name: str) -> Split:
        """Return a split as ``(x, y)``. For a dataset, this calls :meth:`read_once`."""
        data = self.dataset(name)
        return data if isinstance(data, tuple) else self.read_once().split(name)

    def samples(self, name: str) -> int:
        """Return the size of a split."""
        data = self.dataset(name)
        return len(data[0] if isinstance(data, tuple) else data)

    def read_once(self) -> Workload:
        """Return this workload with its datasets read into tensors.

        That allows the stacked engines, but freezes any augmentation.

        Raises:
            UsageError: The samples are not (input, target) pairs of one shape.
        """
        if self.is_lazy and "_in_memory" not in vars(self):
            with vars(self)["_generators"].replay():
                splits = {n: materialize(d, f"workload.{n}") for n, d in self._datasets.items()}
            vars(self)["_in_memory"] = replace(self, **splits)
        return vars(self).get("_in_memory", self)

    @property
    def tunable(self) -> list[str]:
        """The optional arguments of ``model``, ``loss`` and ``forward``."""
        return sorted({n for f in (self.model, self.loss, self.forward) for n in _list_options(f)})

    def tuned(self, values: Mapping[str, Any]) -> Workload:
        """Pass each value to those of ``model``, ``loss`` and ``forward`` that have that argument.

        The metrics stay the same, so that trials remain comparable.

        Raises:
            UsageError: A name is not in :attr:`tunable`.
        """
        if not values:
            return self
        if unknown := sorted(values.keys() - self.tunable):
            raise UsageError(
                f"Unknown parameter {unknown[0]!r}. The workload {self.name} takes "
                f"{', '.join(self.tunable) or 'none'}. To tune a value, make it an argument of the "
                "model or loss function and give it a default."
            )
        tuned = copy.copy(self)
        for cached in ("fingerprint", "_in_memory"):
            vars(tuned).pop(cached, None)
        for name in ("model", "loss", "forward"):
            defaults = _list_options(getattr(self, name))
            if given := {k: cast_like(defaults[k], v) for k, v in values.items() if k in defaults}:
                vars(tuned)[name] = partial(getattr(self, name), **given)
        return tuned

    def batches(
        self,
        split: str,
        rows: npt.ArrayLike | None = None,
        *,
        seed: int = 0,
        epochs: npt.ArrayLike = 0,
        size: int | None = None,
    ) -> Iterator[Any]:
        """Read ``rows`` (default: all) in batches of ``micro_batch``, else ``size``, else as one.

        A sample's augmentation depends only on ``seed``, its epoch and its index.
        """
        data = self.dataset(split)
        indices = np.arange(self.samples(split)) if rows is None else np.array(rows)
        epochs = np.broadcast_to(epochs, indices.shape)
        size = self.micro_batch or size or len(indices)
        for start in range(0, len(indices), size):
            part = indices[start : start + size]
            if isinstance(data, tuple) and self.collate is None:
                yield tuple(c.index_select(0, torch.as_tensor(part, device=c.device)) for c in data)
            else:
                samples = zip(epochs[start : start + size].tolist(), part.tolist(), strict=True)
                yield read_batch(data, f"workload.{split}", samples, seed, self.collate_fn)

    def predict(self, model: Callable[..., Any], batch: Any) -> tuple[Any, Any]:
        """Return the (output, target) that the loss and metrics take."""
        if self.forward is not None:
            return self.forward(model, batch)
        if isinstance(batch, Mapping):
            return model(**batch), batch
        if not isinstance(batch, list | tuple) or len(batch) != 2:
            raise UsageError(
                f"A batch ({type(batch).__name__}) is neither a pair nor a mapping. Set "
                "workload.forward to a function from (model, batch) to (output, target)."
            )
        return model(batch[0]), batch[1]

    def batch_loss(self, model: Callable[..., Any], batch: Any) -> tuple[Tensor, float]:
        """Return a batch's mean loss and its weight, as ``Fleet.backward`` takes them."""
        output, target = self.predict(model, batch)
        loss = self.loss(output, target)
        if self.loss_weight is None:
            return loss.mean(), len(loss)
        return loss, float(self.loss_weight(target))

    def backward(self, model: nn.Module, batches: Iterable[Any]) -> tuple[Tensor, float]:
        """Set the gradients of the weighted mean loss over ``batches``. Return it and its weight."""
        device = next(model.parameters()).device
        model.zero_grad(set_to_none=True)
        total, first, weights = torch.zeros((), device=device), 0.0, 0.0
        for batch in batches:
            loss, weight = self.batch_loss(model, move_batch(batch, device))
            if weight:
                # Weights are relative to the first, so a single batch is not rescaled at all.
                first = first or weight
                loss = loss * (weight / first)
                loss.backward()
                total, weights = total + loss.detach(), weights + weight
        if weights != first:
            for tensor in (total, *(p.grad for p in model.parameters() if p.grad is not None)):
                tensor.mul_(first / weights)
        return total, weights

    @torch.no_grad()
    def accumulate(
        self,
        model: nn.Module,
        split: str,
        rows: npt.ArrayLike | None = None,
        *,
        metrics: Mapping[str, Any] | None = None,
        until: Callable[[MetricAccumulator], bool] | None = None,
    ) -> MetricAccumulator:
        """Run a model in its current mode over a split. ``until`` can stop after any batch."""
        device = next(model.parameters()).device
        accumulator = MetricAccumulator(metrics or self.metrics, device)
        with SampleRandomness(0, 0) as randomness:
            randomness.at(0)  # Some models draw random numbers in eval mode too.
            for batch in self.batches(split, rows, size=EVALUATION_BATCH):
                accumulator.update(*self.predict(model, move_batch(batch, device)))
                if until is not None and until(accumulator):
                    break
        return accumulator

    def evaluate(
        self, model: nn.Module, split: str = "val", rows: npt.ArrayLike | None = None
    ) -> dict[str, float]:
        """Compute every metric in this process, in eval mode. The model's modes are restored."""
        modes = [(module, module.training) for module in model.modules()]
        try:
            return self.accumulate(model.eval(), split, rows).compute()
        finally:
            for module, mode in modes:
                module.training = mode

    def mean_loss(self, model: nn.Module, split: str, rows: npt.ArrayLike | None = None) -> float:
        """Return the loss of a model in eval mode, or of a copy in training mode if it has none."""
        model = model if self.has_eval_loss else copy.deepcopy(model).train()
        return self.accumulate(model, split, rows, metrics=self.loss_metric).compute()["loss"]

    @property
    def loss_metric(self) -> dict[str, Any]:
        """The loss as the metric ``loss``."""
        return {
            "loss": WeightedMean(self.loss, self.loss_weight) if self.loss_weight else self.loss
        }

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
        Installed packages and code without readable source count by name. A dataset that is read on
        demand counts by its length and 32 evenly spaced samples.
        """
        return self.compute_fingerprint()

    def compute_fingerprint(self, *, by_source: bool = False, as_generated: bool = False) -> str:
        """Compute :attr:`fingerprint`, or the form that a stored study has recorded in its place."""
        describe = partial(describe_code, by_source=by_source, as_generated=as_generated)
        digest = hashlib.sha256()
        for part in [self.name, *_describe_model(self.build(0), self.model, describe)]:
            digest.update(part.encode() + b"\0")
        functions = {"loss": self.loss, **self.metrics}
        if not by_source and functions["loss"] is not self.loss:
            functions["train/loss"] = self.loss
        for name, function in functions.items():
            digest.update(f"{name}\0{describe(function)}\0".encode())
        for name, option in self._options.items():
            digest.update(f"{name}\0{describe(option) if callable(option) else option}\0".encode())
        for name, data in self._datasets.items():
            if not isinstance(data, tuple):
                digest.update(f"{name}\0{len(data)}\0{self._describe_samples(name)}\0".encode())
                continue
            for tensor in data:
                digest.update(f"{name}\0{tensor.dtype}\0{tuple(tensor.shape)}\0".encode())
                digest.update(byte_view(tensor.cpu()).numpy().data)
        return (LAZY_PREFIX if self.is_lazy else "") + digest.hexdigest()

    def _describe_samples(self, split: str) -> str:
        rows = self.spread_rows(split, _HASHED_SAMPLES)
        first, again = (
            " ".join(map(hash_batch, self.batches(split, rows, size=4))) for _ in range(2)
        )
        # A dataset with a generator of its own does not repeat its samples.
        return first if first == again else describe_code(type(self.dataset(split)))

    def spread_rows(self, split: str, count: int) -> npt.NDArray[np.int64]:
        """Return at most ``count`` evenly spaced indices, including the first and last."""
        samples = self.samples(split)
        return np.linspace(0, samples - 1, min(samples, count)).astype(np.int64)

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
            if isinstance(module, BatchNormBase) and not (
                allow_batch_norm or self.allow_batch_norm
            ):
                raise UsageError(
                    f"The model has batch normalization ({name or 'the model itself'}: "
                    f"{type(module).__name__}), so its objective depends on the batch size and "
                    "steps are not comparable. Use shoal.study.ghost_batch_norm(model, "
                    "ghost_batch=32), or set allow_batch_norm = true."
                )
            if isinstance(module, GhostBatchNorm):
                size = module.ghost_batch
                if (self.micro_batch or size) % size:
                    raise UsageError(
                        f"micro_batch must be a multiple of ghost_batch = {size}, got {self.micro_batch}."
                    )
                odd = [batch for batch in global_batches if batch % size]
                if odd:
                    raise UsageError(
                        f"The global batches {odd} are not multiples of ghost_batch = {size}. Change "
                        "the batch sizes or ghost_batch."
                    )

    def _default_metrics(self) -> dict[str, Any]:
        if self.loss is cross_entropy:
            return {
                "classification_error": classification_error,
                "cross_entropy_error": cross_entropy,
            }
        return self.loss_metric

    def _check_splits(self) -> None:
        shape, dtype = (), None
        for name, data in self._datasets.items():
            if not isinstance(data, tuple):
                if len(data) == 0:
                    raise UsageError(f"workload.{name} has no samples. Check its path and filters.")
                next(self.batches(name, self.spread_rows(name, _PROBE_SAMPLES)))
                continue
            x, y = data
            if name == "train":
                shape, dtype = x.shape[1:], x.dtype
            if len(x) != len(y) or len(x) == 0:
                raise UsageError(
                    f"workload.{name} has {len(x)} inputs and {len(y)} targets. The counts must "
                    "be equal and at least 1."
                )
            if dtype is not None and (x.shape[1:] != shape or x.dtype != dtype):
                raise UsageError(
                    f"workload.{name} has inputs of shape {tuple(x.shape[1:])}, {x.dtype}, but "
                    f"train has {tuple(shape)}, {dtype}. Preprocess all splits the same way."
                )

    def _probe(self, model: nn.Module, rows: Iterable[int]) -> tuple[Any, Any]:
        samples = [(0, int(row)) for row in rows]
        is_tensors = isinstance(self.train, tuple) and self.collate is None
        collate = default_collate if is_tensors else self.collate_fn
        batch = read_batch(self.train, "workload.train", samples, 0, collate)
        with wrap_user_errors("workload.model, called with a batch of x,"):
            return self.predict(model, batch)

    def _check_functions(self) -> None:
        rows = np.arange(_PROBE_SAMPLES) % self.samples("train")
        with wrap_user_errors("workload.model"):
            model = self.build(0).eval()
        if not any(p.requires_grad for p in model.parameters()):
            raise UsageError("workload.model returned a model without trainable parameters.")
        with torch.no_grad():
            output, target = self._probe(model, rows)
            vars(self).update(_has_tensor_output=isinstance(output, Tensor), _has_eval_loss=True)
            if self.is_stackable:
                _check_output(output)
            try:
                self._check_loss(output, target)
            except UsageError:
                if self.is_stackable:
                    raise
                vars(self)["_has_eval_loss"] = False
                self._check_loss(*self._probe(self.build(0).train(), rows))
            vars(self)["metrics"] = {
                name: self._check_metric(name, metric, output, target)
                for name, metric in self.metrics.items()
            }
            if self.forward or self.loss_weight or not isinstance(output, Tensor):
                return
            # Spread the samples out, since neighbors often share a target.
            count = min(self.micro_batch or _COMPARED_SAMPLES, _COMPARED_SAMPLES)
            output, target = self._probe(model, self.spread_rows("train", count))
            if self.has_eval_loss and isinstance(target, Tensor) and len(target) == len(output):
                _check_independent("loss", self.loss, output, target)
                for name, metric in self.metrics.items():
                    if not isinstance(metric, SetMetric | WeightedMean):
                        _check_independent(f"metrics[{name!r}]", metric, output, target)

    def _check_loss(self, output: Any, target: Any) -> None:
        with wrap_user_errors("workload.loss"):
            loss = self.loss(output, target)
        with wrap_user_errors("workload.loss_weight"):
            weight = float(self.loss_weight(target)) if self.loss_weight else 1.0
        if self.loss_weight is None:
            _check_per_sample("loss", loss, output, target)
        elif not isinstance(loss, Tensor) or loss.dim():
            raise UsageError(
                "With loss_weight, workload.loss must return the mean as a scalar tensor."
            )
        if weight and not bool(torch.isfinite(loss).all()):
            raise UsageError(
                f"workload.loss returned {loss.tolist()} before any training, so every trial "
                "would count as diverged. Check the data, model and loss for values that are "
                "not finite."
            )

    def _check_metric(self, name: str, metric: Any, output: Any, target: Any) -> Any:
        """Return the metric as a per-sample function, a ``SetMetric`` or a ``WeightedMean``."""
        if metric is self.loss:
            metric = self.loss_metric["loss"]
        with wrap_user_errors(f"workload.metrics[{name!r}]"), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Two samples are too few for many metrics.
            metric = SetMetric(metric) if is_torchmetric(metric) else metric
            if isinstance(metric, SetMetric | WeightedMean):
                accumulator = MetricAccumulator({name: metric})
                accumulator.update(output, target)
                return metric
            values = metric(output, target)
        if isinstance(values, float) or getattr(values, "ndim", None) == 0:
            return SetMetric(metric)
        _check_per_sample(f"metrics[{name!r}]", values, output, target)
        if bool((values < 0).any()):
            raise UsageError(
                f"workload.metrics[{name!r}] returned {values.min():g} for a sample. Metrics "
                "must be non-negative errors, such as 1 - accuracy, so that evaluation can "
                "stop early."
            )
        return metric


def _list_options(function: Any) -> dict[str, Any]:
    """Return the defaults of a callable's optional arguments."""
    try:
        arguments = inspect.signature(function).parameters
    except (TypeError, ValueError):
        return {}
    return {name: a.default for name, a in arguments.items() if a.default is not a.empty}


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
        return stack_pairs([data[index] for index in range(len(data))])
    except Exception as error:  # A user's dataset may raise anything.
        reason = " ".join(str(error).split()) or type(error).__name__
        raise UsageError(
            f"{name} ({type(data).__name__}) cannot be read as (input, target) tensors of one "
            f"shape: {reason}. Pass (x, y) tensors or a map-style dataset, and set "
            "workload.collate if shapes vary."
        ) from error


def _describe_model(
    model: nn.Module, factory: object, describe: Callable[[object], str]
) -> list[str]:
    facts = [repr(model), describe(factory)]
    for name, tensor in model.state_dict().items():
        facts.append(f"{name} {tensor.dtype} {tuple(tensor.shape)}")
    own = {type(m) for m in model.modules() if not type(m).__module__.startswith("torch.")}
    facts += [describe(kind) for kind in sorted(own, key=lambda k: k.__qualname__)]
    return facts


def _check_output(output: Tensor) -> None:
    if output.shape[:1] != (_PROBE_SAMPLES,):
        raise UsageError(
            f"workload.model returned a tensor of shape {tuple(output.shape)} for {_PROBE_SAMPLES} "
            "samples. Wrap it to return one tensor with the batch on the first axis."
        )


def _check_per_sample(name: str, values: object, output: Tensor, target: Tensor) -> None:
    shape = tuple(values.shape) if isinstance(values, Tensor) else type(values).__name__
    if shape == (_PROBE_SAMPLES,):
        return
    hint = (
        "Use reduction='none', or set loss_weight to count the items in the mean."
        if shape == ()
        else "Reduce all but the batch axis, for example with values.flatten(1).mean(1)."
    )
    are_tensors = isinstance(output, Tensor) and isinstance(target, Tensor)
    if are_tensors and shape == _broadcast(output, target) != tuple(output.shape):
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
