"""The guides' tables of claims. ``cifar10/test_run.py`` tests that the pages have the current ones."""

import json
import re
import runpy
import shlex
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from shoal.cli import build_command
from shoal.papers.reproduce.paper import ClaimResult, ClaimVerdict, load_paper
from shoal.papers.reproduce.result import ReproductionResult

ROOT = Path(__file__).parents[2]
REASONS = {
    "better than claimed",
    "contradicted",
    "no such effect at this scale",
    "no valid measurement",
    "open: too few seeds",
}
VERDICTS = runpy.run_path(str(ROOT / "docs" / "verdicts.py"))


def read_rows(text):
    """Return the verdict, the arguments of ``shoal reproduce`` and the id in each row of claims."""
    rows = re.findall(r"\| \**([a-z :]*)\** \| `(.+)`(?: \((.+)\))? \|", text)
    return [(verdict, command, id or command.split()[-1]) for verdict, command, id in rows]


ROWS = read_rows((ROOT / "docs" / "papers" / "claims.md").read_text("utf-8"))


def test_the_guides_list_every_claim_once():
    papers = map(load_paper, VERDICTS["COMMANDS"])
    claims = [id for paper in papers for e in paper.experiments for id in e.claims]
    assert sorted(id for _, _, id in ROWS) == sorted(claims)


def test_each_command_parses():
    commands = build_command().commands["reproduce"].commands
    for _, command, id in ROWS:
        name, *words = shlex.split(command)
        options = commands[name].make_context(name, words).params
        assert list(options.get("only", [id])) == [id]


def test_the_guides_have_the_stored_verdicts():
    listed = {id: "not shown" if verdict in REASONS else verdict for verdict, _, id in ROWS}
    stored = {id: claim.verdict for id, claim in VERDICTS["read_stored_verdicts"]().items()}
    assert stored and stored.items() <= listed.items(), "Run python docs/verdicts.py."


def test_exactly_the_claims_that_are_not_shown_have_a_reason():
    not_shown = {id: verdict for verdict, _, id in ROWS if verdict not in ("shown", "not run")}
    unexplained = [id for id, text in not_shown.items() if text not in REASONS]
    assert unexplained == [], "Give each a reason in docs/papers/claims.toml."

    guides = tomllib.loads((ROOT / "docs" / "papers" / "claims.toml").read_text("utf-8"))
    claims = [
        tests for guide in guides.values() for table in guide.values() for tests in table.values()
    ]
    explained = {id for tests in claims for id, wording in tests.items() if "reason" in wording}
    assert explained <= set(not_shown)


def test_each_guide_has_three_to_five_main_claims():
    tables = VERDICTS["describe_claims"]({})
    for guide in VERDICTS["GUIDES"].values():
        assert 3 <= len(tables[f"{guide}.main"].splitlines()[2:]) <= 5


@pytest.mark.parametrize(
    ("interval", "verdict"),
    [
        ([-2.9, -0.6], "better than claimed"),
        ([-2.0, -1.4], "better than claimed"),
        ([-0.9, -0.1], "shown"),
        ([-2.9, 0.1], "open: too few seeds"),
        ([1.2, 2], "contradicted"),
    ],
)
def test_a_method_that_beats_a_claimed_tie_is_better_than_claimed(interval, verdict):
    claim = replace(load_paper("cifar10").claims["leader-4-tie"], measure="")
    judged = claim.judge({"interval": interval})
    assert VERDICTS["name_verdict"](judged, {}) == verdict


def test_the_command_does_not_count_a_beaten_tie_as_a_failure():
    paper = load_paper("cifar10")
    claim = replace(paper.claims["leader-4-tie"], measure="")
    judged = claim.judge({"interval": [-2.0, -1.4]})
    result = ReproductionResult(paper, {claim.id: judged})
    assert judged.describe_verdict() == "better than claimed"
    assert result.describe_counts() == "0 shown, 1 better than claimed, 0 not shown, 28 not run"
    assert result.all_tested_shown
    assert claim.judge("a run collapsed").describe_verdict() == "not shown: no valid measurement"


def test_the_counts_keep_the_papers_claims_apart_from_shoals():
    def judge(id, reason=""):
        verdict = ClaimVerdict.NOT_SHOWN if reason else ClaimVerdict.SHOWN
        return ClaimResult(id, "", "", verdict=verdict, reason=reason)

    longest = [
        judge("budgets-long"),
        judge("leader-16-center", "too few seeds"),
        judge("dynamic-ramped-capped", "contradicted"),
    ]
    smaller = [judge("E1"), ClaimResult("E2", "", "")]
    head, _, *rows = VERDICTS["count_verdicts"](longest, smaller).splitlines()
    assert head.endswith(
        "| Contradicted | No such effect at this scale | Open: too few seeds | Not run |"
    )
    assert rows == [
        "| The papers', in the longest runs | 1 | 0 | 0 | 0 | 1 | 0 |",
        "| The papers', in the smaller runs | 1 | 0 | 0 | 0 | 0 | 1 |",
        "| shoal's own, in the longest runs | 0 | 0 | 1 | 0 | 0 | 0 |",
    ]


@pytest.mark.parametrize(
    ("name", "id", "value", "guide"),
    [
        ("batch-size", "C2", "8 to 512", "batch-size"),
        ("dynamic", "F2", {"ratio": 0.25}, "dynamic-sgd"),
    ],
)
def test_a_stored_result_reaches_its_guide(name, id, value, guide, tmp_path):
    claim = {"id": id, "claim": "", "criterion": "", "value": value, "verdict": "shown"}
    (tmp_path / "small-scale").mkdir()
    (tmp_path / "small-scale" / "new.json").write_text(
        json.dumps({"name": name, "claims": [claim]})
    )
    tables = VERDICTS["describe_claims"](VERDICTS["read_stored_verdicts"](tmp_path))
    tested = [
        (table, row[2])
        for table, text in tables.items()
        for row in read_rows(text)
        if row[0] != "not run"
    ]
    assert tested == [(f"{guide}.paper", id)]
