"""Compare two directory trees, and the contents of their files."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path

from tests.whole_result.differences import Difference, Kind, TreeComparer
from tests.whole_result.names import mask_decimals, mask_generated
from tests.whole_result.readers import EVENT_FILE, Content, read_content


@dataclass
class Directory:
    """The entries of a directory by name. One that holds no file is left out.

    Attributes:
        files: All TensorBoard files count as one, because a writer starts a new one whenever it opens.
        links: The targets of the links to directories.
    """

    files: dict[str, list[Path]] = field(default_factory=dict)
    directories: dict[str, Directory] = field(default_factory=dict)
    links: dict[str, Path] = field(default_factory=dict)


def _sort_numerically(path: Path) -> list[str]:
    return [part.zfill(20) for part in re.split(r"(\d+)", path.name)]


def scan_directory(path: Path, ignore: Collection[str] = (), prefix: str = "") -> Directory:
    """List a tree, without the relative paths that match a pattern of ``ignore``."""
    directory = Directory()
    for entry in sorted(path.iterdir(), key=_sort_numerically):
        name = entry.name
        if name == "__pycache__" or any(fnmatch(prefix + name, pattern) for pattern in ignore):
            continue
        if entry.is_dir() and entry.is_symlink():
            directory.links[name] = entry.resolve()
        elif entry.is_dir():
            child = scan_directory(entry, ignore, f"{prefix}{name}/")
            if child.files or child.directories or child.links:
                directory.directories[name] = child
        elif name.startswith(EVENT_FILE):
            directory.files.setdefault(f"{EVENT_FILE}*", []).append(entry)
        elif entry.suffix == ".distcp" and (path / ".metadata").exists():
            continue  # It is read through that file.
        elif entry.is_file() or entry.is_symlink():
            directory.files[name] = [entry]
    return directory


def _pair_names(
    reference: Collection[str], actual: Collection[str]
) -> Iterator[tuple[str | None, str | None]]:
    """Pair the names that are equal except for generated parts, in order, and then except for scores."""
    theirs, ours = list(reference), list(actual)
    for mask in (mask_generated, lambda name: mask_decimals(mask_generated(name))):
        unpaired: dict[str, list[str]] = {}
        for name in ours:
            unpaired.setdefault(mask(name), []).append(name)
        rest = []
        for name in theirs:
            if partners := unpaired.get(mask(name)):
                yield name, partners.pop(0)
            else:
                rest.append(name)
        theirs, ours = rest, [name for names in unpaired.values() for name in names]
    yield from ((name, None) for name in theirs)
    yield from ((None, name) for name in ours)


class DirectoryComparer:
    """Compares the files of two runs.

    Attributes:
        compared: The files whose contents it has compared so far, by their paths in the reference.
    """

    def __init__(self, reference: Path, actual: Path, ignore: Collection[str] = ()) -> None:
        self._roots = reference.resolve(), actual.resolve()
        self._ignore = ignore
        self.compared: list[str] = []

    def compare(self) -> Iterator[Difference]:
        reference, actual = (scan_directory(root, self._ignore) for root in self._roots)
        return self._compare_directories(reference, actual, "")

    def _compare_directories(
        self, reference: Directory, actual: Directory, prefix: str
    ) -> Iterator[Difference]:
        for theirs, ours in _pair_names(reference.files, actual.files):
            if theirs is not None and ours is not None:
                yield from _compare_names(prefix, theirs, ours)
                source = prefix + theirs
                yield from self._compare_files(source, reference.files[theirs], actual.files[ours])
            elif theirs is not None:
                yield Difference(Kind.MISSING, prefix + theirs, reference="a file")
            elif ours is not None:
                yield from _report_extra_file(prefix + ours, actual.files[ours])
        for theirs, ours in _pair_names(reference.directories, actual.directories):
            if theirs is not None and ours is not None:
                yield from _compare_names(prefix, theirs, ours)
            yield from self._compare_directories(
                reference.directories.get(theirs or "", Directory()),
                actual.directories.get(ours or "", Directory()),
                f"{prefix}{theirs or ours}/",
            )
        yield from self._compare_links(reference, actual, prefix)

    def _compare_links(
        self, reference: Directory, actual: Directory, prefix: str
    ) -> Iterator[Difference]:
        their_targets, our_targets = (
            {name: _name_target(target, root) for name, target in directory.links.items()}
            for directory, root in zip((reference, actual), self._roots, strict=True)
        )
        for theirs, ours in _pair_names(their_targets, our_targets):
            if theirs is not None and ours is not None:
                yield from _compare_names(prefix, theirs, ours)
                comparer = TreeComparer(prefix + theirs)
                yield from comparer.compare(their_targets[theirs], our_targets[ours])
            elif theirs is not None:
                yield Difference(Kind.MISSING, prefix + theirs, reference="a link")
            elif ours is not None:
                yield Difference(Kind.LINKED, prefix + ours, actual=our_targets[ours])

    def _compare_files(
        self, source: str, reference: list[Path], actual: list[Path]
    ) -> Iterator[Difference]:
        self.compared.append(source)
        theirs, ours = _try_reading(reference), _try_reading(actual)
        if isinstance(ours, Content):
            yield from _report_shoal_names(source, ours)
        if isinstance(theirs, Content) and isinstance(ours, Content):
            roots = str(self._roots[0]), str(self._roots[1])
            yield from TreeComparer(source, roots).compare(theirs.tree, ours.tree)
        elif not _have_same_bytes(reference, actual):
            errors = (each if isinstance(each, str) else "readable" for each in (theirs, ours))
            yield Difference(Kind.UNREADABLE, source, (), *errors)


def _name_target(target: Path, root: Path) -> str:
    return os.path.relpath(target, root) if target.is_relative_to(root) else str(target)


def _compare_names(prefix: str, reference: str, actual: str) -> Iterator[Difference]:
    if reference != actual:
        yield Difference(Kind.RENAMED, prefix + reference, (), reference, actual)


def _try_reading(paths: list[Path]) -> Content | str:
    """Return the content, or the error."""
    try:
        return read_content(paths)
    except Exception as error:  # Each format's library has its own errors.
        return f"{type(error).__name__}: {error}"


def _have_same_bytes(reference: list[Path], actual: list[Path]) -> bool:
    if not all(path.exists() for path in (*reference, *actual)):  # a link to nothing
        return False
    return [path.read_bytes() for path in reference] == [path.read_bytes() for path in actual]


def _report_shoal_names(source: str, content: Content) -> Iterator[Difference]:
    if content.shoal_names:
        yield Difference(Kind.NEEDS_SHOAL, source, actual=content.shoal_names)


def _report_extra_file(source: str, paths: list[Path]) -> Iterator[Difference]:
    yield Difference(Kind.EXTRA, source, actual="a file")
    if isinstance(content := _try_reading(paths), Content):
        yield from _report_shoal_names(source, content)
