"""Find the results of a run among the objects of its bucket."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath
from typing import Any

from shoal._support.bucket import Bucket, StoredObject
from shoal._support.bucket_keys import (
    EXTERNAL_FILES,
    is_named_as_model,
    is_script_output,
    is_weights,
)
from shoal._support.run_objects import RunObjects

_MODEL = "model.safetensors"
_PERIODIC = re.compile(r"(.*/)?(checkpoint-\d+/.*|[^/]*(epoch|step)[=_-]?\d[^/]*|(last|best)[^/]*)")
# Such a file is loaded through its directory.
_PART_OF_DIRECTORY = re.compile(
    r"(adapter_|pytorch_)?model(-\d+-of-\d+)?\.(safetensors|bin)|.*\.distcp"
)


def find_results(
    url: str, objects: Mapping[str, StoredObject], events: Iterable[Mapping[str, Any]]
) -> dict[str, str]:
    """Return the URLs of the ``model``, the ``best_checkpoint`` and the script's ``files`` that are the run's.

    The model is shoal's own, or else the newest weights. A periodic save counts only if there are no others.
    """
    own = RunObjects(Bucket(url))

    def find_first(keys: Iterable[str]) -> str | None:
        return next((key for key in keys if key in objects and own.owns(key, objects[key])), None)

    keys = [key for key in objects if is_script_output(key)]
    weights = sorted(filter(is_weights, keys), key=lambda k: (_rank(k), objects[k].time, k))
    found: dict[str, str] = {}
    if model := find_first([_MODEL, *reversed(weights)]):
        found["model"] = _name_model(model)
    if named := [event["key"] for event in events if event.get("kind") == "best_checkpoint"]:
        if find_first(named[-1:]):
            found["best_checkpoint"] = named[-1]
        elif find_first(key for key in keys if key.startswith(f"{named[-1]}/")):
            found["best_checkpoint"] = f"{named[-1]}/"
    if any(key.startswith(f"{EXTERNAL_FILES}/") for key in keys):
        found["files"] = f"{EXTERNAL_FILES}/"
    return {label: f"{url.rstrip('/')}/{key}" for label, key in found.items()}


def _rank(key: str) -> tuple[bool, bool]:
    return is_named_as_model(key), not _PERIODIC.fullmatch(key)


def _name_model(key: str) -> str:
    path = PurePosixPath(key)
    return (
        f"{path.parent}/" if _PART_OF_DIRECTORY.fullmatch(path.name) and path.parent.name else key
    )
