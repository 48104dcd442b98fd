"""Combine a model and a data set with their task's loss and metrics.

Studies minimize their metrics, so a score such as mAP is reported as ``map_error``, 1 - mAP.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Subset

from shoal._support.config import ConfigTable, suggest
from shoal.errors import UsageError
from shoal.papers.recipes.data import IGNORED, READERS
from shoal.papers.recipes.libraries import require
from shoal.papers.recipes.models import MODELS
from shoal.study.workloads.batches import stack_pairs
from shoal.study.workloads.ghost_norm import ghost_batch_norm
from shoal.study.workloads.metrics import SetMetric, WeightedMean
from shoal.study.workloads.workload import Workload, classification_error, cross_entropy


def build_workload(
    *,
    model: str,
    dataset: str,
    data: str,
    train_samples: int | None = None,
    val_samples: int | None = None,
    ghost_batch: int | None = None,
    micro_batch: int | None = None,
    **options: Any,
) -> Workload:
    """Build a workload from a key of ``MODELS``, a key of ``READERS`` and a data directory.

    Args:
        train_samples: Keep a fixed random subset of this size. Likewise ``val_samples``.
        ghost_batch: Replace BatchNorm with ghost BatchNorm.
        options: Arguments of the model, the reader or the loss.
    """
    for kind, name, known in (("model", model, MODELS), ("dataset", dataset, READERS)):
        if name not in known:
            raise UsageError(f"Unknown {kind} {name!r}. {suggest(name, known)}")
    loss, describe_task = TASKS.get(dataset, (cross_entropy, _classification))
    loss = inception_loss if model == "inception3" and loss is cross_entropy else loss
    table = ConfigTable(options, "workload_parameters")
    accepted = [_list_option_types(f) for f in (MODELS[model], READERS[dataset], loss)]
    table.check_keys(name for types in accepted for name in types)
    for_model, for_reader, for_loss = (table.pick(**types) for types in accepted)
    classes, splits = READERS[dataset](Path(data).expanduser(), **for_reader)
    for split, count in (("train", train_samples), ("val", val_samples)):
        if count is not None:
            splits[split] = _subsample(splits[split], count, split)
    bind = _ChannelsLast if dataset in ("cifar10", "imagenet", "open_images") else partial
    factory = bind(MODELS[model], classes, **for_model)
    if ghost_batch:
        signature = inspect.signature(factory)
        factory = partial(_build_with_ghost_norm, factory, ghost_batch)
        vars(factory)["__signature__"] = signature  # The model's options stay tunable.
    return Workload(
        name=f"{model}_{dataset}",
        model=factory,
        loss=partial(loss, **for_loss) if for_loss else loss,
        micro_batch=micro_batch,
        **splits,
        **describe_task(classes),
        **({"collate": _collate_scenes, "forward": _segment} if dataset == "ade20k" else {}),
    )


class _ChannelsLast(partial[nn.Module]):
    """Builds a model that converts its input to ``channels_last``, in which CPU convolutions are faster.

    Weights keep their layout. To a study's fingerprint this is the plain factory.
    """

    def __call__(self, /, *arguments: Any, **options: Any) -> nn.Module:
        model = super().__call__(*arguments, **options)
        model.register_forward_pre_hook(_to_channels_last)
        return model


def _to_channels_last(model: nn.Module, inputs: tuple[Tensor, ...]) -> Tensor | None:
    if len(inputs) != 1 or inputs[0].dim() != 4 or not inputs[0].is_cpu:
        return None
    # Unlike contiguous(memory_format=...), this also works under vmap.
    return inputs[0].permute(0, 2, 3, 1).contiguous().permute(0, 3, 1, 2)


def _list_option_types(function: Callable[..., Any]) -> dict[str, type]:
    in_toml: dict[type, type] = {tuple: list, type(None): str}
    options = [
        p for p in inspect.signature(function).parameters.values() if p.default is not p.empty
    ]
    return {p.name: in_toml.get(type(p.default), type(p.default)) for p in options}


def _build_with_ghost_norm(
    factory: Callable[..., nn.Module], size: int, **options: Any
) -> nn.Module:
    return ghost_batch_norm(factory(**options), ghost_batch=size)


def _subsample(data: Any, count: int, split: str) -> Any:
    total = len(data[0] if isinstance(data, tuple) else data)
    if not 1 <= count <= total:
        raise UsageError(f"{split}_samples must be from 1 to {total}, got {count}.")
    rows = torch.randperm(total, generator=torch.Generator().manual_seed(0))[:count]
    return tuple(c[rows] for c in data) if isinstance(data, tuple) else Subset(data, rows.tolist())


def _complement(score: Tensor) -> Tensor:
    return 1 - score


def inception_loss(
    output: Any, target: Tensor, label_smoothing: float = 0.0, aux_weight: float = 0.4
) -> Tensor:
    """Return the per-sample cross entropy, plus that of the auxiliary head in training."""
    if isinstance(output, Tensor):
        return cross_entropy(output, target, label_smoothing)
    main, auxiliary = (cross_entropy(logits, target, label_smoothing) for logits in output)
    return main + aux_weight * auxiliary


def _top5_error(output: Tensor, target: Tensor) -> Tensor:
    return (output.topk(min(5, output.shape[1])).indices != target[:, None]).all(1).to(output.dtype)


def _classification(classes: int) -> dict[str, Any]:
    metrics = {"classification_error": classification_error, "cross_entropy_error": cross_entropy}
    return {"metrics": metrics | {"top5_error": _top5_error}}


def _multilabel_loss(output: Tensor, target: Tensor) -> Tensor:
    return nn.functional.binary_cross_entropy_with_logits(output, target, reduction="none").sum(1)


def _multilabel(classes: int) -> dict[str, Any]:
    precision = require("shoal.papers.recipes.average_precision").PooledAveragePrecision()
    error = SetMetric(precision, lambda output, target: (output, target.long()), _complement)
    return {"metrics": {"average_precision_error": error}}


def _detection_loss(output: dict[str, Tensor], target: Any) -> Tensor:
    return torch.stack(list(output.values())).sum()


def _collate_lists(samples: list[Any]) -> tuple[list[Any], ...]:
    return tuple(map(list, zip(*samples, strict=True)))


def _detection(classes: int) -> dict[str, Any]:
    precision = require("torchmetrics.detection").MeanAveragePrecision()
    precision.warn_on_many_detections = False
    return {
        "collate": _collate_lists,
        "forward": lambda model, batch: (model(*batch), batch[1]),
        "loss_weight": len,
        "metrics": {"map_error": SetMetric(precision, value=lambda result: 1 - result["map"])},
    }


def _count_labeled(target: Tensor) -> Tensor:
    return (target != IGNORED).sum()


def _labeled_cross_entropy(logits: Tensor, target: Tensor, smoothing: float = 0.0) -> Tensor:
    total = nn.functional.cross_entropy(
        logits, target, ignore_index=IGNORED, reduction="sum", label_smoothing=smoothing
    )
    return total / _count_labeled(target).clamp(min=1)


def _segmentation_loss(
    output: dict[str, Tensor], target: Tensor, aux_weight: float = 0.5
) -> Tensor:
    main, auxiliary = (_labeled_cross_entropy(output[head], target) for head in ("out", "aux"))
    return main + aux_weight * auxiliary


def _predict_pixels(output: dict[str, Tensor], target: Tensor) -> tuple[Tensor, Tensor]:
    return output["out"].argmax(1), target


def _collate_scenes(samples: list[Any]) -> Any:
    """Stack crops. Whole images of different sizes stay in lists, since padding would change scores."""
    is_uniform = len({image.shape for image, _ in samples}) == 1
    return stack_pairs(samples) if is_uniform else _collate_lists(samples)


def _segment(model: nn.Module, batch: Any) -> tuple[dict[str, Tensor], Tensor]:
    """For lists, return all pixels as one row: logits [1, classes, pixels] and targets [1, pixels]."""
    images, masks = batch
    if isinstance(images, Tensor):
        return model(images), masks
    outputs = [model(image[None]) for image in images]
    heads = {head: torch.cat([out[head].flatten(2) for out in outputs], 2) for head in outputs[0]}
    return heads, torch.cat([mask.flatten() for mask in masks])[None]


def _segmentation(classes: int) -> dict[str, Any]:
    library = require("torchmetrics.classification")
    accuracy = library.MulticlassAccuracy(classes, average="micro", ignore_index=IGNORED)
    # As in ADE20K's development kit, a class that never occurs counts with an IoU of 0.
    ious = library.MulticlassJaccardIndex(classes, average="none", ignore_index=IGNORED)
    metrics = {
        "pixel_error": SetMetric(accuracy, _predict_pixels, _complement),
        "miou_error": SetMetric(ious, _predict_pixels, lambda each: 1 - each.mean()),
    }
    return {"loss_weight": _count_labeled, "metrics": metrics}


def _token_loss(output: Tensor, target: Tensor, label_smoothing: float = 0.0) -> Tensor:
    return _labeled_cross_entropy(output.flatten(0, 1), target.flatten(), label_smoothing)


def _collate_tokens(samples: list[Tensor]) -> tuple[Tensor, Tensor]:
    ids = pad_sequence(samples, batch_first=True, padding_value=IGNORED)
    return ids[:, :-1].clamp(min=0), ids[:, 1:]


def _language_modeling(tokens: int) -> dict[str, Any]:
    metrics = {
        "cross_entropy_error": WeightedMean(_token_loss, _count_labeled),
        "perplexity": SetMetric(require("torchmetrics.text").Perplexity(ignore_index=IGNORED)),
    }
    return {"collate": _collate_tokens, "loss_weight": _count_labeled, "metrics": metrics}


TASKS: dict[str, tuple[Callable[..., Tensor], Callable[[int], dict[str, Any]]]] = {
    "open_images": (_multilabel_loss, _multilabel),
    "coco": (_detection_loss, _detection),
    "ade20k": (_segmentation_loss, _segmentation),
    "lm1b": (_token_loss, _language_modeling),
    "common_crawl": (_token_loss, _language_modeling),
}
