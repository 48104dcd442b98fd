"""Tell whether a resumed script has kept its sampler, if the run had used that for only one epoch."""

from __future__ import annotations

import functools
import logging
import threading
import zlib
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from typing import Any

from torch.utils.data import DataLoader

from shoal._support.patches import Patch
from shoal.data.loaders import LoaderSettings, predict_checksum

_log = logging.getLogger(__name__)

_CONSTRUCTOR = Patch(
    "`DataLoader.__init__`",
    active="in the first epoch's body after a resume between two epochs",
    purpose="A sampler that the body creates starts again, and one that the script keeps continues.",
)
_lock = threading.Lock()
_watchers: dict[int, set[int]] = {}  # Only tests have several fleets at once.


@contextmanager
def noting_new_loaders(ids: set[int]) -> Generator[None]:
    """Keep the id of every ``DataLoader`` that the block has created in ``ids``, until it ends."""
    create = vars(DataLoader)["__init__"]

    @functools.wraps(create)
    def create_and_note(loader: Any, *args: Any, **kwargs: Any) -> None:
        create(loader, *args, **kwargs)
        for each in list(_watchers.values()):
            each.add(id(loader))

    with _lock:
        if not _watchers:
            _CONSTRUCTOR.set(DataLoader, "__init__", create_and_note)
        _watchers[id(ids)] = ids
    try:
        yield
    finally:
        ids.clear()
        with _lock:
            del _watchers[id(ids)]
            if not _watchers:
                _CONSTRUCTOR.undo()


def checksum_seeds(stored: Mapping[str, Any]) -> int:
    """Summarize the states that the generators had before their first epoch, from the run's data record."""
    return zlib.crc32("".join(stored.get("first_generators", ())).encode())


class ResumedSampler:
    """A kept sampler must first repeat the previous epoch, and a new one must not.

    A sampler that does not give the previous epoch's order is new. One that does is either kept or
    created again with the same seed. It is new if the script has created it in the epoch's body, and
    nothing from before the loop keeps it. Otherwise it counts as new if the script replaced its sampler
    one epoch earlier. The next epoch checks that decision.

    Args:
        epoch: the epoch that the run resumes with.
        checksum: of the previous epoch's order.
        stored: the run's data record. Its item ``replaced`` describes the sampler before the last.
    """

    def __init__(
        self,
        settings: LoaderSettings,
        *,
        seed: int,
        epoch: int,
        checksum: int | None,
        stored: Mapping[str, Any],
        is_new_in_loop: Callable[[], bool],
    ) -> None:
        def predict(first: int, last: int) -> int | None:
            return predict_checksum(settings, seed=seed, first=first, last=last, current=epoch)

        self.epoch, self._checksum = epoch, checksum
        previous = epoch - 1
        may_be_kept = predict(previous, previous) in (checksum, None)
        order_if_new = predict(epoch, epoch) if may_be_kept else None
        self._is_uncertain = may_be_kept and predict(previous, epoch) != order_if_new
        if not may_be_kept or (self._is_uncertain and is_new_in_loop()):
            self.is_new = True
        elif order_if_new == checksum and "replaced" in stored:
            self.is_new = stored["replaced"] == {
                "since": previous - 1,
                "seeds": checksum_seeds(stored),
            }
        else:  # The seeds tell nothing, so a script that has replaced a sampler is expected to go on.
            self.is_new = previous > 0

    def warn_if_wrong(self, *, since: int, checksum: int) -> None:
        """Check against a later epoch, whose sampler the script has used ``since`` that epoch."""
        if not self._is_uncertain:
            return
        is_kept = since <= self.epoch
        is_recreated = not is_kept and checksum == self._checksum
        if self.is_new and is_kept:
            _log.warning(
                "The script has stopped creating a sampler for each epoch. After the resume, shoal "
                "started it again, so epoch %d probably had another order. Create one for every epoch, "
                "and add the epoch to its seed.",
                self.epoch,
            )
        elif not self.is_new and is_recreated:
            _log.warning(
                "The script creates a sampler with the same order for each epoch. After the resume, "
                "shoal continued it as if it were kept, so epoch %d probably had another order. Add the "
                "epoch to its seed, or create it once.",
                self.epoch,
            )
