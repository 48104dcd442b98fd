"""Let higher layers react to the events of a lower one."""

from __future__ import annotations

from collections.abc import Callable


class Callbacks[**P](list[Callable[P, object]]):
    """The functions to call at one kind of event, in order."""

    def call(self, *args: P.args, **kwargs: P.kwargs) -> None:
        for callback in self:
            callback(*args, **kwargs)
