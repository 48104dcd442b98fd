"""Decide what a difference between the files of two scenarios means.

The files are read into memory before the check restores the user's own, so no checkpoint is copied.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

from torch.utils._pytree import tree_leaves

from shoal._support.file_versions import shorten
from shoal.check.files import tolerances
from shoal.check.files.differences import Array, Difference, Kind, Row
from shoal.check.files.directories import Directory, DirectoryComparer, read_directory
from shoal.check.files.readers import Content, FileReader, Format

# A checkpoint of 7 B parameters with Adam's state has about 900 large tensors, which then take 30 MB.
_READER = FileReader(most_elements=2**12, most_bytes=2**26)
_WORKER = re.compile(r"(?<![A-Za-z0-9])w(\d+)(?![A-Za-z0-9])")
_ANY_WORKER = "WORKER"
_TIME = re.compile(
    r"(?<![a-z])((run)?times?|seconds|elapsed|durations?|speed|per_sec(ond)?)(?![a-z])",
    re.IGNORECASE,
)


@dataclass(frozen=True, kw_only=True)
class Finding:
    """The first difference in a file.

    Attributes:
        entry: its place in the file, or nothing if it concerns the whole file.
        doubt: why it may be no fault. Without one, it is.
    """

    path: str
    entry: str
    text: str
    doubt: str


@dataclass(frozen=True)
class LeftFiles:
    """What the script has written in one scenario."""

    directory: Directory
    run_dir: Path

    def compare(
        self, other: LeftFiles, read_repeat: Callable[[], LeftFiles | None]
    ) -> Iterator[Finding]:
        """Yield a finding for each file in which a disturbed run differs from this undisturbed one.

        Args:
            read_repeat: returns the files of a second undisturbed run. What differs there too, such as a
                duration or a random name, is no finding. It is called only if something differs.
        """
        if not (differences := list(self._list_differences(other))):
            return
        repeat = read_repeat()
        unrepeatable = self._list_differences(repeat) if repeat else ()
        yield from self.list_findings(differences, unrepeatable, self._find_doubt)

    def may_have_weights(self) -> bool:
        """Return whether a file has a tensor of floats, or an unknown format."""
        return _may_have_weights(self.directory)

    def list_exact_differences(self, other: LeftFiles) -> list[Difference]:
        """Return every difference from another run that is not in a time."""
        return [each for each in self._compare_directories(other) if not _is_time(each)]

    def list_findings(
        self,
        differences: Sequence[Difference],
        unrepeatable: Iterable[Difference],
        find_doubt: Callable[[Difference], str] = lambda _: "",
    ) -> Iterator[Finding]:
        """Describe each file's first difference, apart from those that undisturbed runs have too."""
        places = set(map(_locate, unrepeatable))
        differences = [each for each in differences if _locate(each) not in places]
        misplaced = _pair_misplaced(differences)
        for path, group in groupby(differences, lambda each: each.source):
            if path in misplaced.values():
                continue
            doubts = ((each, find_doubt(each)) for each in group)
            first, doubt = min(doubts, key=lambda pair: bool(pair[1]))
            entry = ".".join(map(_name_key, first.keys))
            text = self._describe(first, entry)
            if path in misplaced:
                text += f". The run has {misplaced[path]} instead"
            yield Finding(path=path, entry=entry, text=text, doubt=doubt)

    def _compare_directories(self, other: LeftFiles) -> Iterator[Difference]:
        roots = str(self.run_dir), str(other.run_dir)
        return DirectoryComparer(self.directory, other.directory, roots).compare()

    def _list_differences(self, other: LeftFiles) -> Iterator[Difference]:
        return (each for each in self._compare_directories(other) if not _is_expected(each))

    def _find_content(self, difference: Difference) -> Content | None:
        if isinstance(difference.actual, Content):
            return difference.actual
        *parents, name = difference.source.split("/")
        directory = self.directory
        for parent in parents:
            directory = directory.directories.get(parent, Directory())
        return directory.files.get(name)

    def _find_doubt(self, difference: Difference) -> str:
        content = self._find_content(difference)
        form = content.format if content else None
        is_whole_file = not difference.keys
        is_extra_file = is_whole_file and difference.kind in (Kind.EXTRA, Kind.LINKED)
        if is_whole_file and difference.kind is Kind.MISSING:
            return ""
        if content and form is Format.BYTES and difference.kind is Kind.CHANGED:
            return "Only its bytes were compared, so that may be a time or rounding."
        if content and form is Format.TEXT and (len(content.tree) != 1 or is_extra_file):
            return "That is harmless in a log of what each process did."
        if tolerances.is_partial_mean(difference):
            return "A mean over training steps lacks the batches of a lost worker."
        if form is Format.ROWS or is_extra_file:
            return "A new process repeats code, and lacks the values that the script has not registered."
        return ""

    def _describe(self, difference: Difference, entry: str) -> str:
        path, kind = difference.source, difference.kind
        content = self._find_content(difference)
        if content and content.format is Format.TEXT and difference.keys:
            entry = f"line {int(entry) + 1}"
        elif entry[:1].isdigit():
            entry = f"item {entry}"
        subject = f"in {path}, {entry}" if entry else path
        if isinstance(difference.reference, Content):
            return f"{path} is missing"
        if isinstance(difference.actual, Content):
            return f"{path} is an extra file"
        verb = "differs" if kind is Kind.CHANGED else f"is {kind.value}"
        return f"{subject} {verb}: {difference.format_values()}"


def read_left_files(
    paths: Iterable[Path], run_dir: Path, *, merges_workers: bool = True
) -> LeftFiles:
    """Read the files that a run has written.

    Args:
        merges_workers: a resumed worker has a new name, so a name in a path is replaced, and the newest
            worker's file counts.
    """
    names = {str(shorten(path)): path for path in paths if path.suffix != ".lock"}
    if merges_workers:
        ordered = sorted(names, key=lambda name: [*map(int, _WORKER.findall(name))])
        names = {_WORKER.sub(_ANY_WORKER, name): names[name] for name in ordered}
    return LeftFiles(read_directory(names, Path.cwd(), _READER), run_dir)


def _may_have_weights(directory: Directory) -> bool:
    for content in directory.files.values():
        arrays = (leaf for leaf in tree_leaves(content.tree) if isinstance(leaf, Array))
        if content.format is Format.BYTES or any("float" in array.dtype for array in arrays):
            return True
    return any(map(_may_have_weights, directory.directories.values()))


def _is_expected(difference: Difference) -> bool:
    if difference.kind is Kind.NEEDS_SHOAL:  # The undisturbed run's file needs it too.
        return True
    if _ANY_WORKER in difference.source and difference.kind is not Kind.CHANGED:
        return True  # It covers only a part of the run.
    values = difference.reference, difference.actual
    if all(isinstance(value, str) for value in values):
        first, second = (_WORKER.sub(_ANY_WORKER, value) for value in values)
        if first == second:
            return True
    return (
        _is_time(difference)
        or tolerances.is_rounding(difference)
        or tolerances.is_random_state_file(difference)
    )


def _is_time(difference: Difference) -> bool:
    reference = difference.reference
    is_timed_text = isinstance(reference, str) and bool(_TIME.search(reference))
    if is_timed_text and tolerances.differ_in_figures(difference):
        return True
    return tolerances.is_time(difference) or _is_named_as_time(difference)


def _is_named_as_time(difference: Difference) -> bool:
    """Only a single figure counts, since a layer may have a name such as ``time_embed``."""
    reference = difference.reference
    if difference.kind is not Kind.CHANGED or (isinstance(reference, Array) and reference.shape):
        return False
    return bool(_TIME.search(tolerances.get_last_name(difference)))


def _pair_misplaced(differences: Sequence[Difference]) -> dict[str, str]:
    """Return, for each missing file, an extra one of the same name in another directory."""
    extra = {Path(d.source).name: d.source for d in differences if isinstance(d.actual, Content)}
    missing = [Path(d.source) for d in differences if isinstance(d.reference, Content)]
    return {str(path): extra.pop(path.name) for path in missing if path.name in extra}


def _locate(difference: Difference) -> Hashable:
    """A rounded duration may be equal by chance in one row, so all rows of a column have one place."""
    columns = tuple(key for key in difference.keys if not isinstance(key, Row))
    return difference.source, difference.kind, columns


def _name_key(key: Hashable) -> str:
    return f"[row {key!r}]" if isinstance(key, Row) else str(key)
