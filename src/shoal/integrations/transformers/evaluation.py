"""Divide a ``Trainer``'s evaluation between the workers, with the result of one process."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import reduce
from typing import Any, cast

import numpy as np
import torch
from transformers.trainer_pt_utils import find_batch_size, nested_concat
from transformers.trainer_utils import EvalLoopOutput, EvalPrediction, denumpify_detensorize

from shoal._support.torch_internals import tree_map_only
from shoal.frameworks.attributes import patching
from shoal.integrations.shared.loaders import count_batches
from shoal.integrations.shared.shared_pass import SharedPass

# These packages keep nothing from one evaluation batch to the next, except TRL's `_metrics`.
_KNOWN_PACKAGES = ("transformers.", "trl.", "shoal.")


def can_split(trainer: Any, split_validation: bool | None) -> bool:
    """Whether the result does not depend on which worker evaluates a batch."""
    if trainer.args.batch_eval_metrics:  # compute_metrics accumulates by itself.
        return False
    if split_validation is not None:
        return split_validation
    methods = (trainer.compute_loss, trainer.prediction_step, trainer.evaluation_loop)
    return all(getattr(m, "__module__", "").startswith(_KNOWN_PACKAGES) for m in methods)


def describe_ddp_difference(trainer: Any, loader: Any, ranks: int) -> str | None:
    """Say what makes the figures of that many ranks other than those of one process, if anything does."""
    counts_items = trainer.model_accepts_loss_kwargs or trainer.compute_loss_func is not None
    if counts_items and trainer.args.average_tokens_across_devices:
        return "whose loss is scaled by the ranks' numbers of labels and by the world size"
    samples = count_batches(getattr(loader, "dataset", loader))
    if samples < math.inf and samples % (trainer.args.eval_batch_size * ranks):
        return "which repeats samples to fill the ranks' last batches"
    return None


def evaluate_shares(
    trainer: Any, shared: SharedPass, loop: Callable[[Any], EvalLoopOutput], prefix: str
) -> EvalLoopOutput:
    """Run ``loop`` over this worker's batches, and compute the metrics from everyone's predictions."""
    args, predict = trainer.args, trainer.prediction_step
    batch_metrics = getattr(trainer, "_metrics", {}).get("eval", {})
    blocks: list[dict[str, Any]] = []
    metrics: dict[str, Any] = {}

    def record_loss(model: Any, inputs: Any, *rest: Any, **options: Any) -> Any:
        size = find_batch_size(inputs) or args.eval_batch_size
        result = predict(model, inputs, *rest, **options)
        if result[0] is not None:
            blocks[-1]["losses"].append(result[0].detach().float().cpu().repeat(size))
        return result

    def record_inputs(prediction: EvalPrediction) -> dict[str, Any]:
        blocks[-1]["inputs"] = prediction.inputs
        return {}

    def report() -> Any:
        return tree_map_only(np.ndarray, torch.from_numpy, [blocks, dict(batch_metrics)])

    recorder = trainer.compute_metrics and record_inputs
    with patching(trainer, prediction_step=record_loss, compute_metrics=recorder):
        for start, loader in shared.blocks(report):
            blocks.append({"start": start, "losses": [], "inputs": None})
            output = loop(loader)
            blocks[-1].update(predictions=output.predictions, labels=output.label_ids)
            metrics = dict(output.metrics or {})
    batch_metrics.clear()
    for _, values in shared.reports:
        for name, items in values.items():
            batch_metrics[name] = batch_metrics.get(name, []) + items
    everyone = sorted((b for own, _ in shared.reports for b in own), key=lambda b: b["start"])
    losses = [loss for block in everyone for loss in block["losses"]]
    losses = torch.cat(losses).numpy() if losses else None
    predictions, labels, inputs = (
        _concatenate([block[key] for block in everyone], args.eval_do_concat_batches)
        for key in ("predictions", "labels", "inputs")
    )
    if trainer.compute_metrics is not None and predictions is not None and labels is not None:
        wanted = losses if "loss" in args.include_for_metrics else None
        scores = trainer.compute_metrics(EvalPrediction(predictions, labels, inputs, wanted))
        for name, value in cast(Any, denumpify_detensorize(scores)).items():
            metrics[name if name.startswith(f"{prefix}_") else f"{prefix}_{name}"] = value
    if losses is not None:
        is_finite = np.isfinite(losses)
        is_filtered = args.logging_nan_inf_filter and is_finite.any()
        metrics[f"{prefix}_loss"] = (losses[is_finite] if is_filtered else losses).mean().item()
    return EvalLoopOutput(cast(Any, predictions), labels, metrics, shared.samples)


def _concatenate(parts: list[Any], is_joined: bool) -> Any:
    if parts[0] is None:
        return None
    parts = tree_map_only(torch.Tensor, torch.Tensor.numpy, parts)
    return reduce(nested_concat, parts) if is_joined else [x for part in parts for x in part]
