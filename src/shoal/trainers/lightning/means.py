"""The running results of an epoch: those of ``self.log``, and the totals of torchmetrics' metrics."""

from __future__ import annotations

import copy
import importlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torchmetrics import Metric

from shoal.trainers import pickles
from shoal.trainers.attributes import Attributes
from shoal.trainers.marks import Mark
from shoal.trainers.objects import ScriptObjects
from shoal.trainers.peers import Peers

_STATE = (
    "value",
    "cumulated_batch_size",
    "has_reset",
    "_forward_cache",
    "_computed",
    "_update_count",
)
_EXTREMES: dict[str, Callable[..., Tensor]] = {"max": torch.amax, "min": torch.amin}


class LoggedResults:
    """What the training loop has collected from ``self.log``."""

    def __init__(self, trainer: Any, package: Any, objects: ScriptObjects) -> None:
        self._trainer = trainer
        self._objects = objects
        self._results = trainer.fit_loop.epoch_loop._results
        name = f"{package.__name__}.trainer.connectors.logger_connector.result"
        self._classes = importlib.import_module(name)

    def read(self) -> dict[str, bytes]:
        return {key: self._dump(result) for key, result in self._results.items()}

    def _dump(self, result: Any) -> bytes:
        meta = result.meta
        options = {n: v for n, v in vars(meta).items() if n != "_sync"}
        options["reduce_fx"] = meta.reduce_fx.__name__
        sync = {"_should": meta.sync.should, "rank_zero_only": meta.sync.rank_zero_only}
        state = {name: getattr(result, name) for name in _STATE if hasattr(result, name)}
        return pickles.dump((options, sync, result.is_tensor, state), "", self._objects, ()).data

    def write(self, ranks: list[dict[str, bytes]], rank: int, size: int) -> None:
        """Take a rank's results, or at another size an equal share of all ranks'."""
        self._results.clear()
        for key, data in ranks[min(rank, len(ranks) - 1)].items():
            result = self._results[key] = self._load(data)
            if len(ranks) != size and result.is_tensor and result.meta.on_epoch:
                _share(result, [self._load(each[key]) for each in ranks if key in each], size)

    def _load(self, data: bytes) -> Any:
        options, sync, is_tensor, state = pickles.load(data, self._objects, {})
        meta = self._classes._Metadata(**options)
        meta.sync = self._classes._Sync(fn=self._trainer.strategy.reduce, **sync)
        result = self._classes._ResultMetric(meta, is_tensor)
        vars(result).update(state)
        return result


def _share(result: Any, earlier: list[Any], size: int) -> None:
    values = torch.stack([each.value for each in earlier])
    if extreme := _EXTREMES.get(result.meta.reduce_fx.__name__):
        result.value = extreme(values, 0)
        return
    result.value = values.sum(0) / size
    if result.meta.is_mean_reduction:
        result.cumulated_batch_size = sum(each.cumulated_batch_size for each in earlier) / size


@contextmanager
def keeping_totals(
    objects: ScriptObjects, attributes: Attributes, marks: list[Mark], peers: Peers
) -> Iterator[None]:
    """Enclose the last restoring of this rank's attributes. Each earlier rank's totals then count once."""
    named = {path: each for path, each in objects.by_path.items() if isinstance(each, Metric)}
    metrics = list(filter(_can_merge, named.values()))
    totals: list[tuple[Metric, dict[str, Any]]] = []
    for departed in marks[peers.rank + peers.size :: peers.size]:
        entries = departed["attributes"].items()
        attributes.restore({key: v for key, v in entries if key[1].startswith(tuple(named))}, {})
        totals += [(metric, copy.deepcopy(metric.metric_state)) for metric in metrics]
    yield
    for metric, state in totals:
        metric._reduce_states(state)
    if peers.rank >= len(marks):  # It has copied another rank's.
        for metric in metrics:
            count = metric._update_count  # Without an update, an epoch's end would warn.
            metric.reset()
            metric._update_count = count


def _can_merge(metric: Metric) -> bool:
    """Without a reduction, torchmetrics would stack two tensors, which an update cannot continue."""
    states = metric.metric_state
    return all(way or isinstance(states[name], list) for name, way in metric._reductions.items())


def _list_unsynced_scores(trainer: Any) -> list[Any]:
    """Return the epoch's results that a decision rests on, and that Lightning does not reduce."""
    deciders = (*trainer.callbacks, *trainer.lr_scheduler_configs)
    monitored = {getattr(each, "monitor", None) for each in deciders}
    loop = trainer.fit_loop.epoch_loop
    means = (each for each in loop._results.values() if each.meta.on_epoch)
    results = (*loop.val_loop._results.values(), *means)
    unsynced = (each.meta for each in results if each.is_tensor and not each.meta.sync.should)
    return [each for each in unsynced if {each.name, f"{each.name}_epoch"} & monitored]


def list_gathered_scores(trainer: Any, peers: Peers) -> list[str]:
    """Return those of a validation's end on which all ranks agree, as after ``all_gather``. Collective."""
    names = (each.name for each in _list_unsynced_scores(trainer) if each.fx.endswith("epoch_end"))
    scores = trainer.callback_metrics
    own = {name: scores[name].item() for name in names if name in scores}
    ranks = peers.gather(own)
    return [name for name in own if all(each.get(name) == own[name] for each in ranks)]


def explain_rank_scores(trainer: Any, gathered: list[str]) -> str:
    """Return a reason to keep the size, if a decision rests on one rank's share of the samples."""
    for score in _list_unsynced_scores(trainer):
        if score.name not in gathered:
            return (
                f"The monitored {score.name!r} covers only one rank's samples, which another size "
                "would change. Log it with sync_dist=True."
            )
    return ""
