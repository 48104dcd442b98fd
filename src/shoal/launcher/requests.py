"""Reading what a request to the control endpoint holds: each field checked, each mistake one line."""

from __future__ import annotations

from collections.abc import Mapping

Body = Mapping[str, object]
Reply = dict[str, object]

LONGEST_TEXT = 256


class BadRequest(Exception):
    """A request this endpoint does not take; ``status`` is its HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def text(body: Body, key: str) -> str:
    """A short text.

    Raises:
        BadRequest: the field is missing or something else.
    """
    value = body.get(key)
    if not isinstance(value, str) or len(value) > LONGEST_TEXT:
        raise BadRequest(400, f"{key} is missing or not a short text")
    return value


def texts(body: Body, key: str) -> list[str]:
    """A list of short texts.

    Raises:
        BadRequest: the field is missing or something else.
    """
    values = body.get(key)
    if not isinstance(values, list) or not all(
        isinstance(value, str) and len(value) <= LONGEST_TEXT for value in values
    ):
        raise BadRequest(400, f"{key} is missing or not a list of short texts")
    return values


def rows(body: Body) -> list[dict[str, object]]:
    """The field ``rows``, a list of objects.

    Raises:
        BadRequest: the field is missing or something else.
    """
    found = body.get("rows")
    if not isinstance(found, list) or not all(isinstance(row, dict) for row in found):
        raise BadRequest(400, "rows is missing or not a list of objects")
    return found


def integer(body: Body, key: str) -> int:
    """A whole number.

    Raises:
        BadRequest: the field is missing or something else.
    """
    value = body.get(key)
    if not isinstance(value, int) or isinstance(value, bool):
        raise BadRequest(400, f"{key} is missing or not a whole number")
    return value
