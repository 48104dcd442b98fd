"""The manual's account of the stored small-scale reproductions."""

import json
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
REASONS = {"Contradicted", "No such effect at this scale", "Too few seeds"}


def test_the_manual_gives_a_reason_for_each_claim_that_is_not_shown():
    stored = set()
    for path in (ROOT / "results" / "small-scale").glob("*.json"):
        result = json.loads(path.read_text("utf-8"))
        not_shown = (claim for claim in result["claims"] if claim["verdict"] == "not shown")
        stored |= {(result["name"], claim["id"]) for claim in not_shown}

    page = (ROOT / "docs" / "results.md").read_text("utf-8")
    section = page.partition("## Small-scale reproductions\n")[2]
    _header, *rows = (line for line in section.splitlines() if line.startswith("| "))
    listed, paper = set(), None
    for row in rows:
        name, _, _, reason, ids = (cell.strip() for cell in row.split("|")[1:-1])
        paper = name.strip("`") or paper
        assert reason in REASONS, row
        listed |= {(paper, id) for id in re.findall(r"`(.+?)`", ids)}
    assert listed == stored
