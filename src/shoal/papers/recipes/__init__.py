"""Training recipes: a workload and its training settings, as data."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from shoal.study.workloads.workload import Workload


def workload(recipe: str, variants: Sequence[str] = (), **parameters: Any) -> Workload:
    """Build a built-in recipe's workload. Studies and simulations name it ``shoal.recipes:workload``.

    ``train_samples`` and ``val_samples`` keep a fixed random subset. Every metric is better when smaller,
    so ``map_error`` is 1 - mAP. CIFAR-10 must hold the official pixels and labels, unless ``verify=False``.

    The recipes differ from the papers in these ways:

    - Text is split into bytes unless ``tokenizer`` names a ``tokenizer.json``, so published goals do not
      apply.
    - C4 replaces the paper's crawl. An epoch takes one window of each line, which is about an eighth of C4.
    - SSD and FCN start from random weights unless ``weights_backbone`` names torchvision weights to
      download.
    - ``ssd-coco`` is SSD-300 with VGG-16, which cannot be expected to reach the paper's 30.1 mAP.
    - ImageNet and the Leader SGD recipes validate on the official validation or test set.
    - Label smoothing follows PyTorch: Shallue et al.'s e is e K / (K - 1) here, for K classes.
    - The Leader SGD recipes lower the rate by epoch instead of by time, and pool BatchNorm statistics.
    - Their variant ``four-groups`` needs 16 workers, four per machine, without ``--groups``.

    Args:
        parameters: ``data``, the data set's directory, and other ``workload_parameters`` to override.
    """
    from shoal.papers.recipes.config import find_recipe
    from shoal.study.workloads.load import load_workload

    found = find_recipe(recipe)
    for variant in variants:
        found = found.select(variant)
    settings = found.settings
    # In a run the fleet provides ghost BatchNorm. Here it has to be part of the model.
    if size := settings.get("batch_norm", "").partition("ghost:")[2]:
        parameters.setdefault("ghost_batch", int(size))
    return load_workload(settings["workload"], settings["workload_parameters"] | parameters)
