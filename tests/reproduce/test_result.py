"""Claims, the schema of result.json, and how files are written."""

import json
from pathlib import Path

import pytest

from shoal._support.fs import write_json
from shoal.papers.reproduce.paper import Claim, Experiment, Paper
from shoal.papers.reproduce.result import (
    ReproductionResult,
    describe_environment,
    format_value,
    to_json_value,
)
from shoal.report.panels import Chart, Panel

CLAIMS = {
    id: Claim(id=id, claim="c", criterion="k", bounds={"*": {"at_most": 3}})
    for id in ("X1", "X2", "X3")
}


def result(second: float = float("inf")) -> ReproductionResult:
    experiment = Experiment(name="x", run="", claims=list(CLAIMS))
    paper = Paper(name="x", title="Made <up>", dataset="", experiments=[experiment], claims=CLAIMS)
    judged = {
        "X1": CLAIMS["X1"].judge({"more": 2.5, "_hidden": 1}, (1, 2)),
        "X2": CLAIMS["X2"].judge({"value": second}),
    }
    return ReproductionResult(
        paper,
        judged,
        {"X3": "needs 9 seeds & a week"},
        figures={"a.svg": ("A picture", Chart([Panel()]))},
        raw={"numbers": [1.0, float("nan")]},
        environment=describe_environment(),
    )


def test_result_json_schema(tmp_path: Path) -> None:
    write_json(tmp_path / "result.json", result().to_dict())
    document = json.loads((tmp_path / "result.json").read_text())
    assert {"claims", "environment"} <= document.keys()
    for claim in document["claims"]:
        assert set(claim) == {"id", "claim", "criterion", "value", "verdict", "seeds"}
        assert claim["verdict"] in ("shown", "not shown", "not run")
    first, second, third = document["claims"]
    assert first["value"] == {"more": 2.5} and first["seeds"] == [1, 2]
    assert second["value"] is None and second["verdict"] == "not shown"
    assert third["verdict"] == "not run" and third["seeds"] == []
    assert document["raw"]["numbers"] == [1.0, None]
    assert document["environment"]["packages"].keys() == {"torch", "numpy"}


def test_strict_ignores_claims_that_were_not_run() -> None:
    assert not result().all_tested_shown
    assert result(second=3).all_tested_shown


def test_a_bound_on_an_unmeasured_quantity_is_an_error() -> None:
    with pytest.raises(AssertionError, match="not measured"):
        Claim(id="X", claim="", criterion="", bounds={"a": {"at_most": 1}}).judge({"b": 0})


def test_conversion_to_strict_json() -> None:
    value = {"a": (1, 2.5, float("-inf")), 3: {"b": float("nan")}, "s": "x", "n": None, "t": True}
    wanted = {"a": [1, 2.5, None], "3": {"b": None}, "s": "x", "n": None, "t": True}
    assert to_json_value(value) == wanted
    json.dumps(to_json_value(value), allow_nan=False)


def test_report_escapes_text_and_embeds_figures(tmp_path: Path) -> None:
    result().write(tmp_path)
    page = (tmp_path / "report.html").read_text()
    assert "Made &lt;up&gt;" in page and "Made <up>" not in page
    assert "data:image/svg+xml;base64," in page and 'src="a.svg"' not in page
    assert "needs 9 seeds &amp; a week" in page
    assert 'class="bad">not shown' in page
    assert "Claims: 1 shown, 1 not shown, 1 not run" in page


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, ""),
        (3, "3"),
        (0.123456, "0.1235"),
        ({"static_1x": 97.333333, "n": 2}, "static 1x 97.33, n 2"),
        (["a", 1.5], "a, 1.5"),
        ({"interval": [float("nan")] * 2}, "interval unknown"),
    ],
)
def test_format_value(value: object, text: str) -> None:
    assert format_value(value) == text
