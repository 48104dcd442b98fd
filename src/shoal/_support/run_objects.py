"""Tell a run's objects from the user's other objects under its prefix.

Invariant: shoal downloads, deletes and replaces without a copy only what :class:`RunObjects` accepts.

A run starts only where none of shoal's names is taken, so its journals and checkpoints are known by name. A
script's files can have any name, so each upload has a label that names the run.

The first launch also writes a labeled mark, with the time of the newest object before it. That spares a
request for each older object. A run without a valid mark may have been copied here. Its files may lack
labels, so all that exist by then count as its own.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import NamedTuple

from shoal._support.bucket import Bucket, StoredObject
from shoal._support.bucket_keys import MARK, is_shoals
from shoal._support.parallel import map_in_threads

_STREAMS = 16


class _Mark(NamedTuple):
    time: float
    owns_earlier: bool


class RunObjects:
    """Knows which objects in ``bucket`` are its run's. Each method may raise ``BucketError``.

    Attributes:
        label: What each upload of a script's file or a result must carry.
    """

    def __init__(self, bucket: Bucket) -> None:
        self.label = {"run": hashlib.sha256(bucket.url.encode()).hexdigest()[:16]}
        self._bucket = bucket
        self._mark: _Mark | None = None

    def has_mark(self) -> bool:
        if self._mark is None and (found := self._bucket.describe(MARK)):
            labels = found[1]
            if self.label.items() <= labels.items():
                self._mark = _Mark(float(labels["time"]), labels["earlier"] == "own")
        return self._mark is not None

    def write_mark(self, objects: Mapping[str, StoredObject]) -> None:
        """Call it under the lease, with the bucket's listing, before anything is uploaded."""
        if not self.has_mark():
            time = max((each.time for each in objects.values()), default=0.0)
            earlier = "own" if "events.jsonl" in objects else "foreign"
            self._bucket.upload(MARK, b"", self.label | {"time": repr(time), "earlier": earlier})

    def owns(self, key: str, stored: StoredObject, labels: Mapping[str, str] | None = None) -> bool:
        """Without its ``labels``, this may ask for them."""
        if is_shoals(key) or not self.has_mark():
            return True
        assert self._mark is not None
        if self._mark.owns_earlier and stored.time <= self._mark.time:
            return True
        if labels is None and stored.time >= self._mark.time:
            found = self._bucket.describe(key)
            labels = found and found[1]
        return labels is not None and self.label.items() <= labels.items()

    def select(self, objects: Mapping[str, StoredObject]) -> dict[str, StoredObject]:
        """Return the run's part of a listing."""
        if not (objects and self.has_mark()):
            return dict(objects)
        answers = map_in_threads(lambda item: self.owns(*item), objects.items(), _STREAMS)
        return {key: objects[key] for key, is_own in zip(objects, answers, strict=True) if is_own}

    def describe(self, key: str) -> tuple[StoredObject, dict[str, str]] | None:
        """As ``Bucket.describe``, but another object counts as absent."""
        found = self._bucket.describe(key)
        return found if found and self.owns(key, *found) else None
