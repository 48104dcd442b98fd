"""``shoal reproduce leader`` end to end, with small settings."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest

from shoal.papers.reproduce.leader import comparison, long
from shoal.papers.reproduce.paper import load_paper
from shoal.study.workloads.load import load_workload
from tests.reproduce import support
from tests.reproduce.support import select

pytestmark = pytest.mark.slow

SETTINGS = {
    "workers": [2],
    "periods": [2, 4],
    "rounds": 2,
    "local_batch": 4,
    "rates": [0.05, 0.1],
    "extensions": 0,
}
PAPER = load_paper("leader")
DIGITS = "E7, E7m, E8, E9"
CASES = 3 * 2 + 3
CELLS = CASES * 2 + CASES * 3


def call(*arguments: str) -> tuple[int, str, str]:
    return support.call("leader", "--processes", "1", *arguments)


def use(monkeypatch: pytest.MonkeyPatch, changes: dict) -> None:
    monkeypatch.setattr(
        "shoal.papers.reproduce.paper.load_paper", lambda name: select(name, changes)
    )


@pytest.fixture
def short(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """The quickest experiment only, and long runs on the digits."""
    use(monkeypatch, {"E4": {}, "long, this call": {"training": SETTINGS}})
    monkeypatch.setattr(long, "load_images", lambda settings: load_workload("digits_tiny"))
    return monkeypatch


def test_command_writes_files_and_prints_results(short: pytest.MonkeyPatch, tmp_path: Path) -> None:
    use(short, {"E3": {"quick_instances": 1}, "E4": {}, DIGITS: {}, "long, this call": {}})
    out = tmp_path / "d"
    code, shown, logs = call("--quick", "--out", str(out))
    assert code == 0
    assert "not run" in shown and "report.html" in shown and "Caveats" in shown
    assert "not run: E7, E7m, E8, E9" in shown and shown.count("criterion: ") == 2
    assert "100%" in logs and "100%" not in shown
    document = json.loads((out / "result.json").read_text())
    verdicts = {claim["id"]: claim["verdict"] for claim in document["claims"]}
    assert list(verdicts) == ["E3", "E4", "E7", "E7m", "E8", "E9", "L1", "L2", "L3"]
    assert verdicts["E3"] == verdicts["E4"] == "shown"
    assert verdicts["E7"] == verdicts["L1"] == "not run"
    assert "--quick" in document["not_run"]["E7"] and "--long" in document["not_run"]["L1"]
    assert set(document["not_run"]) == {n for n, v in verdicts.items() if v == "not run"}
    assert document["environment"]["command"] == "shoal reproduce leader --quick"
    page = (out / "report.html").read_text()
    assert (
        "matrix factorisation" in page
        and "simulated" in page
        and "http" not in page.split("<body>")[0]
    )


@pytest.mark.release_check
def test_json_is_one_document_on_stdout(short: pytest.MonkeyPatch, tmp_path: Path) -> None:
    code, shown, _ = call("--json", "--out", str(tmp_path))
    assert code == 0
    assert json.loads(shown) == json.loads((tmp_path / "result.json").read_text())


@pytest.mark.release_check
def test_strict_exits_3_exactly_when_a_claim_is_not_shown(
    short: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    assert call("--json", "--strict", "--out", str(tmp_path))[0] == 0
    short.setattr("shoal.papers.reproduce.leader.theorems.decrease_ratio", lambda *case: 2.0)
    assert call("--json", "--strict", "--out", str(tmp_path))[0] == 3
    assert call("--json", "--out", str(tmp_path))[0] == 0


@pytest.mark.release_check
def test_long_run_stops_at_the_limit_and_resumes(short: pytest.MonkeyPatch, tmp_path: Path) -> None:
    code, _, logs = call("--long", "--long-cells", "5", "--out", str(tmp_path))
    assert code == 75
    assert f"5 of at least {CELLS} long runs are finished" in logs
    assert len(list((tmp_path / "long").iterdir())) == 5
    assert (
        f"5 of at least {CELLS}"
        in json.loads((tmp_path / "result.json").read_text())["not_run"]["L2"]
    )
    tuned = CASES * 2 + 4
    code, _, logs = call("--long", "--long-cells", str(tuned - 5), "--out", str(tmp_path))
    assert code == 75
    document = json.loads((tmp_path / "result.json").read_text())
    assert len(document["raw"]["long"]) == 4
    assert len(document["figures"]) > 0
    code, shown, _ = call("--long", "--json", "--out", str(tmp_path))
    assert code == 0
    document = json.loads(shown)
    verdicts = {claim["id"]: claim["verdict"] for claim in document["claims"]}
    assert {verdicts[f"L{n}"] for n in range(1, 4)} <= {"shown", "not shown"}
    assert len(list((tmp_path / "long").iterdir())) == CELLS
    bytes_ = next(claim["value"] for claim in document["claims"] if claim["id"] == "L3")
    assert bytes_["as_the_formula_says"] == 1.0
    assert 0.5 < bytes_["largest_share_of_local_sgd"] < 0.52
    # With two rates the optimum is always at an edge, which fails the accuracy claims.
    assert verdicts["L1"] == verdicts["L2"] == "not shown"


@pytest.mark.release_check
def test_sigterm_keeps_finished_runs(short: pytest.MonkeyPatch, tmp_path: Path) -> None:
    real, started = comparison.run_trial, []

    def killed_in_the_third(*arguments: object) -> object:
        started.append(arguments)
        if len(started) == 3:
            os.kill(os.getpid(), signal.SIGTERM)
        return real(*arguments)  # type: ignore[arg-type]

    short.setattr(comparison, "run_trial", killed_in_the_third)
    before = signal.getsignal(signal.SIGTERM)
    code, _, logs = call("--long", "--out", str(tmp_path))
    assert code == 75 and f"2 of at least {CELLS}" in logs and "Run the same command again" in logs
    assert signal.getsignal(signal.SIGTERM) is before
    assert len(list((tmp_path / "long").iterdir())) == 2


@pytest.mark.release_check
def test_cache_with_other_settings_is_rejected(short: pytest.MonkeyPatch, tmp_path: Path) -> None:
    call("--long", "--long-cells", "1", "--out", str(tmp_path))
    use(short, {"long, this call": {"training": SETTINGS | {"rounds": 3}}})
    code, _, logs = call("--long", "--out", str(tmp_path))
    assert code == 2 and "other settings" in logs


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("--long-cells", "2"), "add --long"),
        (("--long", "--long-cells", "0"), "at least 1"),
        (("--long", "--quick"), "cannot be combined"),
        (("--processes", "0"), "--processes must"),
    ],
)
@pytest.mark.release_check
def test_invalid_option_prints_one_line_and_writes_nothing(
    tmp_path: Path, arguments: tuple[str, ...], said: str
) -> None:
    code, shown, logs = call(*arguments, "--out", str(tmp_path / "d"))
    assert code == 2
    assert said in logs and len(logs.strip().splitlines()) == 1
    assert shown == "" and not (tmp_path / "d").exists()


@pytest.mark.release_check
def test_experiments_cover_all_claims_and_quick_is_a_subset() -> None:
    quick = {id for e in PAPER.experiments if e.when == "always" for id in e.claims}
    whole = {id for e in PAPER.experiments if e.when != "long" for id in e.claims}
    judged = set(PAPER.claims)
    assert quick == {"E1", "E2", "E3", "E4", "E5", "E6", "E12", "E13", "E14"}
    assert quick < whole == judged - {"L1", "L2", "L3", "G1", "G2", "G3"}


@pytest.mark.release_check
def test_every_long_run_has_20_rounds_and_ends_with_an_evaluation() -> None:
    settings = long.read_settings(PAPER.experiments[-1].settings["training"])
    for case in settings.list_cases(long.METHODS):
        steps = settings.samples / case.workers / settings.local_batch
        assert steps / (case.tau or 1) >= 20
    assert settings.samples % settings.evaluate_every == 0
    assert long.make_case("LSGD", 16, 64) in settings.list_cases(long.METHODS)
    assert long.make_case("DOWNPOUR", 16, 64) in settings.list_cases(long.METHODS)
