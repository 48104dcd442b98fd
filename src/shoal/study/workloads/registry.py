"""The names of the built-in study workloads."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from shoal.study.workloads.digits import digits_mlp, digits_tiny
from shoal.study.workloads.fashion import fashion_cnn, fashion_fc
from shoal.study.workloads.workload import Workload

_FC_WIDTHS: Mapping[str, list[int]] = {
    "fashion_fc_256": [256],
    "fashion_fc_1024": [1024],
    "fashion_fc_64x3": [64, 64, 64],
    "fashion_fc_128x3": [128, 128, 128],
    "fashion_fc_256x3": [256, 256, 256],
}

REGISTRY: Mapping[str, Callable[..., Workload]] = {
    **{factory.__name__: factory for factory in (digits_mlp, digits_tiny, fashion_cnn, fashion_fc)},
    **{name: partial(fashion_fc, widths=widths) for name, widths in _FC_WIDTHS.items()},
}
