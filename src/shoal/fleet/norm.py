"""Support for unpickling models that were saved whole by the first release."""

from typing import Any

__all__ = ["_rebuilt"]


def _rebuilt(layer_class: Any) -> Any:
    """Create an empty BatchNorm layer. Old pickles refer to this function by its path."""
    return layer_class.__new__(layer_class)
