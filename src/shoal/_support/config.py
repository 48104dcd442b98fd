"""Read users' files within a size limit, and check the keys and types of their TOML tables."""

from __future__ import annotations

import contextlib
import difflib
import os
import re
import reprlib
import tomllib
import unicodedata
from collections.abc import Collection, Iterable, Iterator, Mapping
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any, cast

from shoal.errors import UsageError

MAX_DEPTH = 32
MAX_SETTINGS_BYTES = 4 << 20
MAX_DATA_BYTES = 256 << 20
"""For tables, logs and recorded schedules."""
_TYPE_NAMES: Mapping[type, str] = {
    int: "an integer",
    float: "a number",
    str: "a string",
    bool: "true or false",
    list: "a list",
    dict: "a table",
}


def read_toml(path: Traversable, what: str) -> dict[str, object]:
    """Parse a TOML file. ``what`` describes it in errors, e.g. ``"the study's TOML file"``.

    Raises:
        UsageError: The file is unreadable or invalid. The message starts with the path.
    """
    return parse_toml(read_utf8(path, what), str(path))


def parse_toml(text: str, source: str) -> dict[str, object]:
    """Parse TOML nested at most ``MAX_DEPTH`` deep, or raise a ``UsageError`` naming ``source``."""
    too_deep = UsageError(f"{source}: values are nested more than {MAX_DEPTH} levels deep.")
    try:
        document = tomllib.loads(text)
    except RecursionError:
        raise too_deep from None
    except ValueError as error:  # also raised for integers with thousands of digits
        advice = _point_at_pasted_text(text, str(error))
        raise UsageError(f"{source}: is not TOML ({error}).{advice}") from error
    if _exceeds_depth(document, MAX_DEPTH):
        raise too_deep
    return document


def _point_at_pasted_text(text: str, message: str) -> str:
    """Name what a web page or a word processor has left on the line of an error, which may be invisible."""
    match = re.search(r"at line (\d+), column (\d+)", message)
    if match is None:
        return ""
    line = text.split("\n")[int(match[1]) - 1]
    if line.lstrip().startswith("```"):
        return " Remove the code fence."
    character = line[int(match[2]) - 1 :][:1]
    if character.isascii():
        return ""
    return f" Replace the {unicodedata.name(character, 'character').lower()} there."


def check_size(path: Path, limit_bytes: int = MAX_SETTINGS_BYTES) -> Path:
    """Return the path, or raise a ``UsageError`` naming it if its file is too large to parse in memory."""
    if os.path.isfile(path) and (size_bytes := path.stat().st_size) > limit_bytes:
        raise UsageError(
            f"{path}: has {size_bytes / 2**20:,.0f} MiB, and may have {limit_bytes >> 20} MiB. "
            "Check that it is the right file, or shorten it."
        )
    return path


def read_utf8(path: Traversable, what: str, limit_bytes: int = MAX_SETTINGS_BYTES) -> str:
    """Read a UTF-8 file without its byte order mark, or raise a ``UsageError`` naming the path."""
    if isinstance(path, Path):
        check_size(path, limit_bytes)
    try:
        with path.open("rb") as file:
            data = file.read(limit_bytes + 1)
    except OSError as error:
        reason = error.strerror or type(error).__name__
        raise UsageError(f"{path}: cannot be read ({reason}). Pass the path of {what}.") from error
    if len(data) > limit_bytes:  # A pipe or a device has no size.
        raise UsageError(f"{path}: has over {limit_bytes >> 20} MiB. Pass the path of {what}.")
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise UsageError(f"{path}: is not UTF-8 (line {line}). Save it as UTF-8.") from error


class ConfigTable:
    """A TOML table or JSON object whose accessors raise a ``UsageError`` naming the full key.

    Values are never converted, because study specs are hashed: ``float`` accepts an integer and
    returns it unchanged. Booleans are not numbers.

    Example:
        >>> ConfigTable({"budget": {"trials": "8"}}).table("budget").require("trials", int)
        Traceback (most recent call last):
        shoal.errors.UsageError: budget.trials must be an integer, got '8'.
    """

    def __init__(self, values: object, path: str = "") -> None:
        self.values: dict[str, Any] = dict(check_type(values, dict, path or "The document"))
        self.path = path

    def __contains__(self, key: str) -> bool:
        return key in self.values

    def __iter__(self) -> Iterator[str]:
        return iter(self.values)

    def path_of(self, key: str) -> str:
        """Return the dotted name of ``key``."""
        return f"{self.path}.{key}" if self.path else key

    def check_keys(self, known: Iterable[str], synonyms: Mapping[str, str] | None = None) -> None:
        """Reject unknown keys. ``synonyms`` maps likely mistakes to the key to suggest."""
        known = list(known)
        for key in self.values:
            if key not in known:
                hint = suggest((synonyms or {}).get(key, key), known)
                raise UsageError(f"Unknown key {self.path_of(key)!r}. {hint}")

    def require[T](self, key: str, kind: type[T]) -> T:
        """Return a required value."""
        if key not in self.values:
            raise UsageError(f"Missing required key {self.path_of(key)!r}.")
        return check_type(self.values[key], kind, self.path_of(key))

    def get[D, T](self, key: str, kind: type[T], default: D = None) -> T | D:
        """Return an optional value."""
        return self.require(key, kind) if key in self.values else default

    def pick(self, **kinds: type) -> dict[str, Any]:
        """Return those of the given keys that are present, for use as keyword arguments."""
        return {key: self.require(key, kind) for key, kind in kinds.items() if key in self.values}

    def list_of[T](self, key: str, kind: type[T]) -> list[T]:
        """Return a required list whose items have one type."""
        items = enumerate(self.require(key, list))
        return [check_type(item, kind, f"{self.path_of(key)}[{i}]") for i, item in items]

    def table(self, key: str, *, required: bool = False) -> ConfigTable:
        """Return a nested table. A missing optional table is empty."""
        values = self.require(key, dict) if required else self.get(key, dict, {})
        return ConfigTable(values, self.path_of(key))

    def tables(self, key: str) -> list[ConfigTable]:
        """Return an array of tables. A missing array is empty."""
        items = enumerate(self.get(key, list, []))
        return [ConfigTable(item, f"{self.path_of(key)}[{i}]") for i, item in items]


def check_type[T](value: object, kind: type[T], name: str) -> T:
    """Return ``value`` if it is of type int, float, str, bool, list or dict, as given by ``kind``."""
    accepted = (int, float) if kind is float else Mapping if kind is dict else kind
    if not isinstance(value, accepted) or (isinstance(value, bool) and kind in (int, float)):
        raise UsageError(f"{name} must be {_TYPE_NAMES[kind]}, got {reprlib.repr(value)}.")
    if kind in (int, float) and isinstance(value, int) and value.bit_length() > 1023:
        raise UsageError(f"{name} is too large, got {reprlib.repr(value)}. Use a smaller number.")
    return cast(T, value)


def check_choice(value: object, known: Collection[str], name: str) -> None:
    """Raise ``UsageError`` unless ``value`` is one of ``known``. ``name`` says what it selects."""
    if value not in known:
        raise UsageError(f"Unknown {name} {value!r}. Expected one of: {', '.join(known)}.")


def suggest(word: str, known: Iterable[str]) -> str:
    """Return a sentence that names the closest known word, or all of them."""
    known = list(known)
    closest = difflib.get_close_matches(word, known, n=1)
    return f"Did you mean {closest[0]}?" if closest else f"Expected one of: {', '.join(known)}."


@contextlib.contextmanager
def error_context(location: object) -> Iterator[None]:
    """Prefix a ``UsageError`` raised in the block with a file name or key."""
    try:
        yield
    except UsageError as error:
        if str(error).startswith(tuple(f"{location}{end}" for end in ":.[ ")):
            raise
        raise UsageError(f"{location}: {error}") from error


def _exceeds_depth(value: object, limit: int) -> bool:
    if not isinstance(value, dict | list):
        return False
    children = value.values() if isinstance(value, dict) else value
    return limit < 0 or any(_exceeds_depth(child, limit - 1) for child in children)
