"""Combine what the workers have logged over their shares of an epoch."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn
from torchmetrics import Metric

from shoal._support.torch_internals import tree_leaves
from shoal.fleet.evaluation.metrics import MetricMerger
from shoal.frameworks.attributes import patching
from shoal.integrations.shared.workers import Workers


def find_metrics(module: nn.Module) -> dict[str, Metric]:
    return {name: child for name, child in module.named_modules() if isinstance(child, Metric)}


def copy_totals(results: Any, metrics: Collection[Metric]) -> Callable[[], None]:
    """Return a function that takes back what is added to the epoch's logged values and to these metrics."""

    def list_logged() -> list[Metric]:
        return [item for item in results.values() if item.meta.on_epoch]

    def copy_states(states: dict[str, Any]) -> dict[str, Any]:
        return {k: list(v) if isinstance(v, list) else v.clone() for k, v in states.items()}

    # Lightning replaces the tensors of a logged value, and torchmetrics adds to its own.
    saved = {id(item): item.metric_state for item in list_logged()}
    saved |= {id(metric): copy_states(metric.metric_state) for metric in metrics}
    update_counts = [metric.update_count for metric in metrics]

    def restore() -> None:
        for metric in (*list_logged(), *metrics):
            for name, state in copy_states(saved.get(id(metric)) or metric._defaults).items():
                setattr(metric, name, state)
            metric._computed = None
        for metric, count in zip(metrics, update_counts, strict=True):
            metric._update_count = count

    return restore


def report_logged(results: Any, module: nn.Module) -> dict[str, Any]:
    """Return this worker's totals of the values that ``self.log`` reduces over an epoch."""
    report = {}
    for key, item in results.valid_items():
        if item.meta.on_epoch:
            report[key] = {
                "names": [item.meta.name, item.meta.forked_name(False)],
                "attribute": None if item.is_tensor else item.meta.metric_attribute,
                "value": item.value if item.is_tensor else MetricMerger(item.value).state(),
                "count": getattr(item, "cumulated_batch_size", None),
                "op": item.meta.reduce_fx.__name__,
            }
    return report


def merge_logged(results: Any, module: nn.Module, reports: Sequence[Any]) -> dict[str, Any]:
    """Make ``results`` give the values over all ``reports``. Return those that only others have logged."""
    items, others = dict(results.valid_items()), {}
    for key in sorted({key for report in reports for key in report}):
        parts = [report[key] for report in reports if key in report]
        first, values = parts[0], [part["value"] for part in parts]
        if first["attribute"] is not None:
            merger = MetricMerger(_copy_metric(module.get_submodule(first["attribute"])))
            (value,) = merger.merge(values).values()
        elif first["op"] == "mean":
            value = torch.stack(values).sum() / sum(part["count"] for part in parts)
        else:
            reduce = {"sum": torch.sum, "max": torch.max, "min": torch.min}[first["op"]]
            value = reduce(torch.stack(values))
        if key in items:
            items[key]._computed = value
        else:
            others |= dict.fromkeys(first["names"], value)
    return others


def _copy_metric(metric: nn.Module) -> nn.Module:
    """Copy a metric, whose states and cached values may still belong to an autograd graph."""
    leaves = tree_leaves([vars(child) for child in metric.modules()])
    attached = [one for one in leaves if isinstance(one, torch.Tensor) and not one.is_leaf]
    return copy.deepcopy(metric, {id(one): one.detach().clone() for one in attached})


@contextmanager
def synchronizing(
    module: nn.Module,
    workers: Workers | None,
    complete: Collection[str] = (),
    is_whole: Callable[[], bool] = lambda: True,
) -> Iterator[None]:
    """Make ``compute()`` cover all workers, as under DDP, except for metrics that are ``complete``.

    Without ``workers`` all are, where ``is_whole()``. A default process group would count their
    samples once per worker.
    """

    def gather(tensor: torch.Tensor, group: Any = None) -> list[torch.Tensor]:
        assert workers is not None
        return [part.to(tensor.device) for part in workers.gather(tensor)]

    with ExitStack() as stack:
        for name, metric in find_metrics(module).items():
            hooks: dict[str, Any] = {
                "distributed_available_fn": lambda: False,
                "has_all_samples": is_whole,
            }
            if workers and workers.can_gather and name not in complete:
                hooks["dist_sync_fn"] = metric.dist_sync_fn or gather
                hooks["distributed_available_fn"] = lambda: workers.shares
            stack.enter_context(patching(metric, **hooks))
        yield
