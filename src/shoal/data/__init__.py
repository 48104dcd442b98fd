"""Order, allocate and load samples. Names load on first use, because the launcher must not import torch."""

import importlib
import sys
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from shoal.data.cursor import epoch_end, epoch_of, offset_of, step_span, steps_left
    from shoal.data.digits import Digits, load_digits
    from shoal.data.draws import Draws
    from shoal.data.fashion_mnist import FashionMnist, fetch_fashion_mnist, load_fashion_mnist
    from shoal.data.image_tasks import ImageTask, image_task
    from shoal.data.order import Order, order
    from shoal.data.randomness import sample_generator, sample_seed
    from shoal.data.shares import MicroBatch, share, shares

__all__ = [
    "Digits",
    "Draws",
    "FashionMnist",
    "ImageTask",
    "MicroBatch",
    "Order",
    "epoch_end",
    "epoch_of",
    "fetch_fashion_mnist",
    "image_task",
    "load_digits",
    "load_fashion_mnist",
    "offset_of",
    "order",
    "sample_generator",
    "sample_seed",
    "share",
    "shares",
    "step_span",
    "steps_left",
]

_EXPORTS = {
    "cursor": ("epoch_end", "epoch_of", "offset_of", "step_span", "steps_left"),
    "digits": ("Digits", "load_digits"),
    "draws": ("Draws",),
    "fashion_mnist": ("FashionMnist", "fetch_fashion_mnist", "load_fashion_mnist"),
    "image_tasks": ("ImageTask", "image_task"),
    "order": ("Order", "order"),
    "randomness": ("sample_generator", "sample_seed"),
    "shares": ("MicroBatch", "share", "shares"),
}


class _LazyPackage(ModuleType):
    def __getattr__(self, name: str) -> object:
        for module, names in _EXPORTS.items():
            if name in names:
                return getattr(importlib.import_module(f"{__name__}.{module}"), name)
        if name in _EXPORTS:
            return importlib.import_module(f"{__name__}.{name}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __setattr__(self, name: str, value: object) -> None:
        # Importing the submodules `order` and `shares` must not hide the functions of the same name.
        if not (name in __all__ and isinstance(value, ModuleType)):
            super().__setattr__(name, value)

    def __dir__(self) -> list[str]:
        return sorted({*super().__dir__(), *__all__})


sys.modules[__name__].__class__ = _LazyPackage
