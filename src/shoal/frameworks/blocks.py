"""Find the blocks of a model whose weights FSDP gathers one at a time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from torch import nn

from shoal._support import private_names
from shoal.errors import UsageError

LayerClasses = type | str | Sequence[type | str] | None
"""The option ``shard_layers``: classes of modules, or their names."""


def select_layers(model: nn.Module, layers: LayerClasses) -> list[nn.Module]:
    """Return the modules whose weights are gathered one at a time, outer ones first.

    A module that shares a parameter with the rest of the model is left to the root, as FSDP requires.
    """
    inner = list(model.modules())[1:]
    if layers is None:
        private_names.TRANSFORMER_BLOCKS.check_if_imported()
        declared = (getattr(module, "_no_split_modules", None) or () for module in model.modules())
        names = set[str]().union(*declared)
        found = [m for m in inner if type(m).__name__ in names] or list(_list_blocks(model))
    else:
        kinds = [layers] if isinstance(layers, type | str) else layers
        if not isinstance(kinds, list | tuple | set):
            raise UsageError(f"shard_layers must be classes or their names, got {layers!r}.")
        for kind in kinds:
            if not any(_is_instance(module, kind) for module in inner):
                present = ", ".join(sorted({type(module).__name__ for module in inner}))
                raise UsageError(
                    f"shard_layers has {kind!r}, but the model's layers are: {present}."
                )
        found = [module for module in inner if any(_is_instance(module, kind) for kind in kinds)]
    uses = _count_uses(model).items()
    return [m for m in found if (own := _count_uses(m)) and own.items() <= uses]


def _is_instance(module: nn.Module, kind: object) -> bool:
    return any(kind in (base, base.__name__) for base in type(module).__mro__)


def _list_blocks(parent: nn.Module) -> Iterator[nn.Module]:
    """Yield the outermost items of a ``ModuleList`` or ``Sequential`` that consist of further layers."""
    is_list = isinstance(parent, nn.ModuleList | nn.Sequential)
    for child in parent.children():
        has_forward = type(child).forward is not nn.Module.forward
        if is_list and has_forward and list(child.children()):
            yield child
        else:
            yield from _list_blocks(child)


def _count_uses(module: nn.Module) -> Counter[int]:
    return Counter(id(p) for _, p in module.named_parameters(remove_duplicate=False))
