"""Find the differences between two trees of values. Nothing here tolerates any."""

from __future__ import annotations

import math
import re
import reprlib
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from difflib import SequenceMatcher
from enum import Enum
from functools import partial
from itertools import chain, zip_longest
from typing import Any

import numpy as np

from shoal.check.files.names import mask_decimals, mask_generated

# These fields say which row of a log a mapping is.
_ROW_FIELDS = ("hook", "call", "tag", "step", "global_step", "epoch", "stage")
_NAME_BOUNDARY = re.compile(r"""([/\s,;'"])""")
# Aligning two lists takes up to the product of their lengths.
_MOST_ALIGNED_PAIRS = 10**7
_SHORT = reprlib.Repr()
_SHORT.maxstring = _SHORT.maxother = 160
_SHORT.maxdict = _SHORT.maxlist = 10
_SHORT.maxlevel = 3

Keys = tuple[Hashable, ...]


class Kind(Enum):
    CHANGED = "different"
    MISSING = "missing"
    EXTRA = "extra"
    DOUBLED = "doubled"
    """An extra row that repeats one of the reference."""
    MOVED = "out of order"
    RENAMED = "named differently"
    LINKED = "an extra link"
    """A link to a directory that is compared under its own name."""
    NEEDS_SHOAL = "needs shoal to load"
    UNREADABLE = "unreadable"


@dataclass(frozen=True, eq=False)
class Array:
    """A tensor or a NumPy array.

    Attributes:
        dtype: the stored one, which NumPy may not have.
        values: its elements, or fewer sums of them if it is folded.
        checksum: of a folded array's elements, because a sum can lose a change in a last bit.
    """

    dtype: str
    shape: tuple[int, ...]
    values: np.ndarray
    checksum: int = 0

    def __repr__(self) -> str:
        contents = list(self.shape) if self.shape else f"({self.values!s})"
        return f"{self.dtype}{contents}"


@dataclass(frozen=True)
class Row:
    """The key of a row in a log: its number, and the fields that identify it."""

    number: int
    fields: tuple[tuple[str, Any], ...]

    def __repr__(self) -> str:
        return f"{self.number}: " + " ".join(f"{name}={value}" for name, value in self.fields)


@dataclass(frozen=True, eq=False)
class Difference:
    """One place at which a run differs from its reference.

    Attributes:
        source: A file's path, or the name of other values.
        keys: The way to the value within the source.
        reference, actual: The two values. The one that is absent is None.
    """

    kind: Kind
    source: str
    keys: Keys = ()
    reference: Any = None
    actual: Any = None

    @property
    def place(self) -> str:
        return self.source + "".join(f"[{key!r}]" for key in self.keys)

    @property
    def is_in_tensor(self) -> bool:
        """Whether the elements of a floating-point array differ, as those of weights or moments."""
        if not have_same_layout(self.reference, self.actual):
            return False
        return bool(self.reference.shape) and self.reference.values.dtype.kind in "fc"

    def __str__(self) -> str:
        return f"{self.place}: {self.kind.value}: {self.format_values()}"

    @property
    def row(self) -> dict[str, Any]:
        """The fields that identify the outermost row that it is in, such as a hook's name and step."""
        return next((dict(key.fields) for key in self.keys if isinstance(key, Row)), {})

    def format_values(self) -> str:
        reference, actual = self.reference, self.actual
        if self.kind in (Kind.MISSING, Kind.MOVED):
            return _SHORT.repr(reference)
        if self.kind not in (Kind.CHANGED, Kind.RENAMED, Kind.UNREADABLE):
            return _SHORT.repr(actual)
        if have_same_layout(reference, actual) and reference.shape != reference.values.shape:
            error = np.sqrt(np.mean(np.abs(reference.values - actual.values) ** 2))
            return f"the elements of {reference}, by about {error:.1g}"
        if have_same_layout(reference, actual) and reference.shape:
            return _format_elements(reference.values, actual.values)
        return f"{_SHORT.repr(reference)} in the reference, {_SHORT.repr(actual)} here"


def have_same_layout(reference: Any, actual: Any) -> bool:
    """Return whether both are arrays of one type and shape."""
    if not (isinstance(reference, Array) and isinstance(actual, Array)):
        return False
    return (reference.dtype, reference.shape) == (actual.dtype, actual.shape)


def _mark_unequal(reference: np.ndarray, actual: np.ndarray) -> np.ndarray:
    are_both_nan = (reference != reference) & (actual != actual)
    return np.asarray((reference != actual) & ~are_both_nan)


def _format_elements(reference: np.ndarray, actual: np.ndarray) -> str:
    unequal = _mark_unequal(reference, actual)
    errors = unequal
    if reference.dtype.kind in "fc":
        with np.errstate(invalid="ignore"):
            errors = np.where(unequal, np.abs(reference - actual), 0)
    index = np.unravel_index(np.argmax(errors), reference.shape)
    return (
        f"{unequal.sum()} of {reference.size} elements, such as {[int(each) for each in index]}: "
        f"{reference[index]!s} in the reference, {actual[index]!s} here"
    )


def _list_row_fields(value: Any) -> tuple[tuple[str, Any], ...]:
    if not isinstance(value, Mapping):
        return ()
    fields = ((name, value.get(name)) for name in _ROW_FIELDS)
    return tuple((name, field) for name, field in fields if isinstance(field, int | str))


def _identify(value: Any, *, by_figures: bool = False, depth: int = 2) -> Hashable:
    """Return what stays equal in an element of a list if its times and figures change.

    With ``by_figures``, the figures may change only a little, unless the element is a row with a step.
    """
    if fields := _list_row_fields(value):
        return fields, frozenset(value)
    if isinstance(value, str):
        return mask_decimals(mask_generated(value))
    if isinstance(value, float) and by_figures:
        return f"{value:.3g}"
    identify = partial(_identify, by_figures=by_figures, depth=depth - 1)
    if isinstance(value, Array) and by_figures:
        return value.shape, *map(identify, value.values.flat[:4].tolist())
    if isinstance(value, Mapping) and depth > 0:
        return frozenset((key, identify(each)) for key, each in value.items())
    if isinstance(value, list | tuple) and depth > 0:
        return tuple(map(identify, value))
    return value if isinstance(value, int | bytes | None) else type(value).__name__


def _name_element(index: int, value: Any) -> Hashable:
    fields = _list_row_fields(value)
    return Row(index, fields) if fields else index


def _match_blocks(
    reference: Sequence[Hashable], actual: Sequence[Hashable]
) -> Sequence[tuple[str, int, int, int, int]]:
    """Return difflib's operations. Long lists are matched only at their start and their end."""
    if len(reference) * len(actual) <= _MOST_ALIGNED_PAIRS:
        return SequenceMatcher(None, reference, actual, autojunk=False).get_opcodes()
    shorter = min(len(reference), len(actual))
    head = next((i for i in range(shorter) if reference[i] != actual[i]), shorter)
    tail = next((i for i in range(shorter - head) if reference[~i] != actual[~i]), shorter - head)
    their_end, our_end = len(reference) - tail, len(actual) - tail
    return [
        ("equal", 0, head, 0, head),
        ("replace", head, their_end, head, our_end),
        ("equal", their_end, len(reference), our_end, len(actual)),
    ]


def _align(
    reference: Sequence[Hashable], actual: Sequence[Hashable]
) -> Iterator[tuple[int | None, int | None, bool]]:
    """Yield the indices that belong together, with None for no partner, and whether they are out of order."""
    if reference == actual:
        yield from ((index, index, False) for index in range(len(reference)))
        return
    blocks = _match_blocks(reference, actual)
    unmatched: dict[Hashable, list[int]] = {}
    for operation, _, _, start, end in blocks:
        if operation != "equal":
            for index in range(start, end):
                unmatched.setdefault(actual[index], []).append(index)
    moved: dict[int, int] = {}
    for operation, start, end, _, _ in blocks:
        for index in range(start, end):
            if operation != "equal" and unmatched.get(reference[index]):
                moved[index] = unmatched[reference[index]].pop(0)
    taken = set(moved.values())
    for _, start, end, actual_start, actual_end in blocks:
        yield from ((index, moved[index], True) for index in range(start, end) if index in moved)
        theirs = [index for index in range(start, end) if index not in moved]
        ours = [index for index in range(actual_start, actual_end) if index not in taken]
        yield from ((first, second, False) for first, second in zip_longest(theirs, ours))


class TreeComparer:
    """Compares the values of one source, which may refer to each other in a cycle.

    Args:
        roots: The directories of the reference and of the other run. A path into each counts as the same.
        aliases: The reference's names for the other run's files and directories.
    """

    def __init__(
        self, source: str, roots: tuple[str, str], aliases: Mapping[str, str] | None = None
    ) -> None:
        self._aliases = aliases or {}
        self._source = source
        self._roots = roots
        # The containers stay referenced, so that no other object gets their ids.
        self._visited: dict[tuple[int, int], tuple[Any, Any]] = {}

    def compare(self, reference: Any, actual: Any, keys: Keys = ()) -> Iterator[Difference]:
        are_mappings = isinstance(reference, Mapping) and isinstance(actual, Mapping)
        are_lists = isinstance(reference, list | tuple) and isinstance(actual, list | tuple)
        if are_mappings or are_lists:
            if (id(reference), id(actual)) not in self._visited:
                self._visited[id(reference), id(actual)] = reference, actual
                compare = self._compare_mappings if are_mappings else self._compare_lists
                yield from compare(reference, actual, keys)
            return
        reference, actual = self._remove_root(reference, 0), self._remove_root(actual, 1)
        if not (_are_equal(reference, actual) or self._is_alias(reference, actual)):
            yield Difference(Kind.CHANGED, self._source, keys, reference, actual)

    def _remove_root(self, value: Any, side: int) -> Any:
        return value.replace(self._roots[side], ".") if isinstance(value, str) else value

    def _is_alias(self, reference: Any, actual: Any) -> bool:
        """Whether two texts are equal, except that each names its own run's files."""
        if not (self._aliases and isinstance(reference, str) and isinstance(actual, str)):
            return False
        theirs, ours = _NAME_BOUNDARY.split(reference), _NAME_BOUNDARY.split(actual)
        return len(theirs) == len(ours) and all(
            first in (second, self._aliases.get(second))
            for first, second in zip(theirs, ours, strict=True)
        )

    def _compare_mappings(self, reference: Any, actual: Any, keys: Keys) -> Iterator[Difference]:
        theirs = {self._remove_root(key, 0): value for key, value in reference.items()}
        ours = {self._remove_root(key, 1): value for key, value in actual.items()}
        extra = [key for key in ours if key not in theirs]
        for key, value in theirs.items():
            partner = key
            if key not in ours:  # A key may be a file's name, as in `best_k_models`.
                aliases = [each for each in extra if self._is_alias(key, each)]
                similar = (each for each in extra if _is_similar_name(each, key))
                if (partner := next(chain(aliases, similar), None)) is None:
                    yield Difference(Kind.MISSING, self._source, (*keys, key), reference=value)
                    continue
                extra.remove(partner)
                if not aliases:
                    yield Difference(Kind.RENAMED, self._source, keys, key, partner)
            yield from self.compare(value, ours[partner], (*keys, key))
        for key in extra:
            yield Difference(Kind.EXTRA, self._source, (*keys, key), actual=ours[key])

    def _identify_all(self, values: Any, side: int, by_figures: bool = False) -> list[Hashable]:
        return [_identify(self._remove_root(each, side), by_figures=by_figures) for each in values]

    def _compare_lists(self, reference: Any, actual: Any, keys: Keys) -> Iterator[Difference]:
        if len(reference) == len(actual) and all(isinstance(x, int | float) for x in reference):
            for index, pair in enumerate(zip(reference, actual, strict=True)):
                yield from self.compare(*pair, (*keys, index))
            return
        theirs, ours = self._identify_all(reference, 0), self._identify_all(actual, 1)
        if theirs != ours:
            theirs = self._identify_all(reference, 0, by_figures=True)
            ours = self._identify_all(actual, 1, by_figures=True)
        known = set(theirs)

        def report_missing(index: int) -> Difference:
            place = *keys, _name_element(index, reference[index])
            return Difference(Kind.MISSING, self._source, place, reference=reference[index])

        def report_extra(index: int) -> Difference:
            kind = Kind.DOUBLED if ours[index] in known else Kind.EXTRA
            place = *keys, _name_element(index, actual[index])
            return Difference(kind, self._source, place, actual=actual[index])

        for first, second, is_moved in _align(theirs, ours):
            if first is not None and second is not None:
                their_row, our_row = reference[first], actual[second]
                if _list_row_fields(their_row) == _list_row_fields(our_row):
                    place = *keys, _name_element(first, their_row)
                    if is_moved:
                        yield Difference(Kind.MOVED, self._source, place, their_row, our_row)
                    yield from self.compare(their_row, our_row, place)
                    continue
            if first is not None:
                yield report_missing(first)
            if second is not None:
                yield report_extra(second)


def _is_similar_name(first: Any, second: Any) -> bool:
    return isinstance(first, str) and _identify(first) == _identify(second)


def _are_equal(reference: Any, actual: Any) -> bool:
    if have_same_layout(reference, actual):
        is_unequal = _mark_unequal(reference.values, actual.values).any()
        return not is_unequal and reference.checksum == actual.checksum
    if isinstance(reference, float) and isinstance(actual, float) and math.isnan(reference):
        return math.isnan(actual)
    return isinstance(reference, bool) == isinstance(actual, bool) and bool(reference == actual)
