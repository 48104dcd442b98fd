from pathlib import Path

from tests.tools.table import TOOLS


def test_the_manual_shows_the_tested_commands():
    page = (Path(__file__).parents[2] / "docs/reference/trainers.md").read_text()
    for tool in TOOLS:
        assert f"`shoal run --workers 2 --adapt transformers {tool.program}`" in page
