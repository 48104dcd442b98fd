import re
from pathlib import Path

from tests.whole_result.accepted import ENTRIES


def test_the_manual_lists_exactly_the_accepted_differences():
    page = (Path(__file__).parents[2] / "docs" / "trainers.md").read_text()
    items = page.partition("These things still differ from torchrun:\n\n")[2].partition("\n\n")[0]
    names = [re.match(r"- \*\*(.+?)[.,]?\*\*", item)[1] for item in items.splitlines()]
    assert sorted(names) == sorted(entry.name for entry in ENTRIES)
