"""Compare two runs, and divide their differences into accepted ones and faults."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from shoal.check.files.differences import Difference, Row
from shoal.check.files.directories import DirectoryComparer, list_files, read_directory
from shoal.check.files.readers import EVENT_FILE, FileReader
from tests.whole_result.accepted import ROUNDING, TIMES, Entry
from tests.whole_result.records import HOOKS, OWN_DIRECTORY, VALUES, RecordComparer

READER = FileReader(most_elements=2**20)


@dataclass(frozen=True)
class Comparison:
    """The result of :func:`compare_runs`.

    Attributes:
        differences: Those that no entry accepts.
        accepted: The others, by the entry that accepted them.
        compared: The files and the recorder's sources whose contents were compared.
    """

    differences: Sequence[Difference]
    accepted: dict[Entry, list[Difference]]
    compared: Sequence[str]

    def format_report(self, *, is_complete: bool = False) -> str:
        """Unless it is complete, it shows one of each group of similar differences, and no accepted one."""
        lines = [f"Compared: {_summarize_sources(self.compared)}."]
        for entry, differences in self.accepted.items():
            lines.append(f"Accepted as {entry.name} ({len(differences)}): {entry.reason}")
            if is_complete:
                lines += (f"  {difference}" for difference in differences)
        lines.append(f"Differences that are not accepted: {len(self.differences)}")
        for first, *others in _group(self.differences):
            lines.append(f"  {first}")
            if is_complete:
                lines += (f"  {difference}" for difference in others)
            elif others:
                lines.append(f"    and {len(others)} similar{_name_other_hooks(first, others)}")
        return "\n".join(lines)


def compare_runs(
    reference: Path,
    actual: Path,
    *,
    accept: Collection[Entry] = (),
    ignore: Collection[str] = (),
    parts: Collection[str] = (HOOKS, VALUES),
) -> Comparison:
    """Compare the directories in which two runs have worked, and accept times and rounding.

    Args:
        accept: Further entries, such as ``FOLLOW_THE_SIZE``.
        ignore: Patterns of ``fnmatch`` for relative paths that are no result, such as a cache.
        parts: What to compare of the recorder's rows, if the runs were recorded.
    """
    return _compare(reference, actual, [TIMES, ROUNDING, *accept], ignore, parts)


def compare_exactly(
    reference: Path,
    actual: Path,
    *,
    ignore: Collection[str] = (),
    parts: Collection[str] = (HOOKS, VALUES),
) -> Comparison:
    """Like :func:`compare_runs`, but accept only times, as a trainer must at a fixed size."""
    return _compare(reference, actual, [TIMES], ignore, parts)


def _compare(
    reference: Path,
    actual: Path,
    entries: Sequence[Entry],
    ignore: Collection[str],
    parts: Collection[str],
) -> Comparison:
    roots = reference.resolve(), actual.resolve()
    trees = (
        read_directory(list_files(root, [OWN_DIRECTORY, *ignore]), root, READER) for root in roots
    )
    comparers = (
        DirectoryComparer(*trees, (str(roots[0]), str(roots[1]))),
        RecordComparer(reference, actual, parts),
    )
    differences: list[Difference] = []
    accepted: dict[Entry, list[Difference]] = {}
    for comparer in comparers:
        for difference in comparer.compare():
            if entry := next((each for each in entries if each.covers(difference)), None):
                accepted.setdefault(entry, []).append(difference)
            else:
                differences.append(difference)
    compared = [source for comparer in comparers for source in comparer.compared]
    return Comparison(differences, accepted, compared)


def _summarize_sources(sources: Sequence[str]) -> str:
    recorded = [source for source in sources if source.startswith((f"{HOOKS} of", f"{VALUES} of"))]
    formats = Counter(_name_format(source) for source in sources if source not in recorded)
    files = ", ".join(f"{count} {name}" for name, count in sorted(formats.items()))
    return f"{files or 'no files'}; {', '.join(recorded) or 'no hooks or values'}"


def _name_format(source: str) -> str:
    return "TensorBoard" if EVENT_FILE in source else Path(source).suffix or "without a suffix"


def _group(differences: Iterable[Difference]) -> list[list[Difference]]:
    """Group those whose places differ only in numbers, or in the name of a tensor, a hook or a call."""
    groups: dict[str, list[Difference]] = {}
    for difference in differences:
        keys = [key for key in difference.keys if not isinstance(key, Row)]
        if "state_dict" in keys or "weights" in keys or difference.source.endswith(".safetensors"):
            keys = keys[:-1]
        name = re.sub(r"\d+", "", f"{difference.kind}{difference.source}{keys}")
        if "hook" in (row := difference.row):
            name += f"{row.get('call')} {row.get('stage')} {difference.actual if keys else ''}"
        groups.setdefault(name, []).append(difference)
    return list(groups.values())


def _name_other_hooks(first: Difference, others: Iterable[Difference]) -> str:
    if "hook" not in first.row:
        return ""
    names = {str(each.row.get("hook")).rpartition(".")[2]: None for each in others}
    return f", in {', '.join(names)}"
