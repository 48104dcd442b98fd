"""Claims, the schema of result.json, and how files are written."""

import json
from pathlib import Path

import pytest

from shoal._support.fs import write_json
from shoal.reproduce.result import (
    ClaimSpec,
    ClaimVerdict,
    ReproductionResult,
    ResultTable,
    describe_environment,
    format_value,
    render_report,
    to_json_value,
)

STATEMENT = ClaimSpec(id="X1", claim="More is more.", criterion="more >= 2")


def result(**changes: object) -> ReproductionResult:
    claims = (
        STATEMENT.judge(holds=True, value={"more": 2.5}, seeds=(1, 2)),
        ClaimSpec(id="X2", claim="c", criterion="k").judge(holds=False, value=float("inf")),
        ClaimSpec(id="X3", claim="c", criterion="k").not_run(),
    )
    values: dict[str, object] = {
        "name": "made-up",
        "title": "Made <up>",
        "claims": claims,
        "environment": describe_environment(),
        "not_run": {"X3": "needs 9 seeds & a week"},
        "tables": (ResultTable(title="t", columns=("a", "b"), rows=(("x", 1.5), ("y", None))),),
        "caveats": ("small",),
        "raw": {"numbers": [1.0, float("nan")]},
    }
    return ReproductionResult(**(values | changes))  # type: ignore[arg-type]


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
    shown = STATEMENT.judge(holds=True, value=1)
    missing = ClaimSpec(id="X3", claim="c", criterion="k").not_run()
    assert not result().all_tested_shown
    assert result(claims=(shown, missing)).all_tested_shown
    assert [shown.verdict, missing.verdict] == [ClaimVerdict.SHOWN, ClaimVerdict.NOT_RUN]


def test_duplicate_claim_ids_are_rejected() -> None:
    with pytest.raises(AssertionError):
        result(claims=(STATEMENT.not_run(), STATEMENT.not_run()))


def test_conversion_to_strict_json() -> None:
    value = {"a": (1, 2.5, float("-inf")), 3: {"b": float("nan")}, "s": "x", "n": None, "t": True}
    wanted = {"a": [1, 2.5, None], "3": {"b": None}, "s": "x", "n": None, "t": True}
    assert to_json_value(value) == wanted
    json.dumps(to_json_value(value), allow_nan=False)


def test_report_escapes_text_and_embeds_figures(tmp_path: Path) -> None:
    (tmp_path / "a.svg").write_text("<svg xmlns='http://www.w3.org/2000/svg'/>")
    page = render_report(result(figures=(("a.svg", "A picture"),)), tmp_path)
    assert "Made &lt;up&gt;" in page and "Made <up>" not in page
    assert "data:image/svg+xml;base64," in page and 'src="a.svg"' not in page
    assert "needs 9 seeds &amp; a week" in page
    assert 'class="bad">not shown' in page
    assert "1 claims shown, 1 not shown, 1 not run" in page


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, ""),
        (3, "3"),
        (0.123456, "0.1235"),
        ({"static_1x": 97.333333, "n": 2}, "static 1x 97.33, n 2"),
        (["a", 1.5], "a, 1.5"),
    ],
)
def test_format_value(value: object, text: str) -> None:
    assert format_value(value) == text
