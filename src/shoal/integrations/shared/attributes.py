"""Replace attributes of a framework's objects for the duration of a block."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from shoal._support.patches import Patch

_ATTRIBUTES = Patch(
    "Attributes of a framework's objects, such as the trainer, its callbacks and its metrics",
    active="During one call of an adapter, at most until training ends",
    purpose="The framework's own code then runs with the fleet's backward pass, ranks and gathers.",
)


@contextmanager
def patching(obj: object, **attributes: object) -> Iterator[None]:
    """Set instance attributes for the duration of the block."""
    before = {name: vars(obj)[name] for name in attributes if name in vars(obj)}

    def restore() -> None:
        for name in attributes:
            del vars(obj)[name]
        vars(obj).update(before)

    vars(obj).update(attributes)
    undo = _ATTRIBUTES.track(restore)
    try:
        yield
    finally:
        undo()
