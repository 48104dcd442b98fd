"""Name a reported metric as a goal does, such as ``val/loss``."""

from __future__ import annotations

import re

_SPLIT_FIRST = re.compile(r"(train|val|test|eval)(?:ing|id|idation|uate|uation)?(?:[/_.-](.+))?")
_SPLIT_LAST = re.compile(r"(.+)/(train|val|test)")


def name_metric(key: str, evaluation: str | None = None) -> str:
    """Return ``split/name`` for a key of ``fleet.log``, or of the named ``fleet.evaluate``.

    Example:
        >>> name_metric("eval_loss"), name_metric("loss"), name_metric("loss", "evaluate")
        ('val/loss', 'train/loss', 'val/loss')
    """
    if (match := _SPLIT_FIRST.fullmatch(key)) and match[2]:
        return f"{match[1].replace('eval', 'val')}/{match[2]}"
    if match := _SPLIT_LAST.fullmatch(key):
        return f"{match[2]}/{match[1]}"
    if evaluation is None:
        return f"train/{key}"
    if (match := _SPLIT_FIRST.fullmatch(evaluation)) and not match[2]:
        return f"{match[1].replace('eval', 'val')}/{key}"
    return f"val/{evaluation}/{key}"
