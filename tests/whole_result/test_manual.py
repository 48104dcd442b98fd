import re
from pathlib import Path

from tests.whole_result.accepted import ENTRIES


def test_the_manual_lists_exactly_the_accepted_differences():
    page = (Path(__file__).parents[2] / "docs" / "trainers.md").read_text()
    section = page.partition("\n### What still differs\n")[2].partition("\n#")[0]
    items = [line for line in section.splitlines() if line.startswith("- ")]
    names = [re.match(r"- \*\*(.+?)[.,]?\*\*", item)[1] for item in items]
    assert sorted(names) == sorted(entry.name for entry in ENTRIES)
