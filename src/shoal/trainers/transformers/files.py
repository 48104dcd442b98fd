"""The files of one ``train()`` call."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from shoal._support.setup_end import end_setup


class TrainerFiles:
    def __init__(
        self, trainer: Any, peers: Any, saved: list[dict[str, Any]] | None, *, is_past: bool = False
    ) -> None:
        self._trainer = trainer

    def state(self) -> dict[str, Any]:
        return {}

    def begin(self) -> None:
        end_setup()

    @contextmanager
    def saving(self) -> Iterator[None]:
        yield

    def after_save(self) -> None:
        pass

    def note_checkpoint(self) -> None:
        pass

    def finish(self) -> None:
        pass

    def close(self) -> None:
        pass
