"""``shoal reproduce dynamic`` end to end, with small settings."""

import json
import os
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from shoal.papers.reproduce.context import ReproductionOptions
from shoal.papers.reproduce.dynamic import digits, long
from shoal.papers.reproduce.paper import load_paper
from tests.reproduce import support
from tests.reproduce.support import select

pytestmark = pytest.mark.slow

TINY = {"epochs": 4, "epoch_samples": 256, "short_epochs": [4], "quick_seeds": {"count": 2}}
LONG = {"training": {"epochs": 2, "block_epochs": 1}}


@pytest.fixture
def tiny(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """Keep only the long experiment, with short runs on synthetic images."""
    labels = torch.arange(60) % 10
    pixels = torch.randn(60, 1, 28, 28, generator=torch.Generator().manual_seed(0))
    images = SimpleNamespace(train=(pixels[:32], labels[:32]), test=(pixels[32:], labels[32:]))
    monkeypatch.setattr(long, "load_images", lambda: images)
    monkeypatch.setattr(
        "shoal.papers.reproduce.paper.load_paper", lambda name: select(name, {"long": LONG})
    )
    return monkeypatch


def call(*arguments: str) -> tuple[int, str, str]:
    return support.call("dynamic", "--processes", "1", *arguments)


def test_command_writes_files_and_prints_results(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(
        "shoal.papers.reproduce.paper.load_paper",
        lambda name: select(name, {"quadratic": {}, "digits": TINY, "long": {}}),
    )
    code, shown, logs = call("--quick", "--out", str(tmp_path / "d"))
    assert code == 0
    assert "not run" in shown and "report.html" in shown and "Caveats" in shown
    assert "100%" in logs and "100%" not in shown
    names = {str(path.relative_to(tmp_path / "d")) for path in (tmp_path / "d").rglob("*.*")}
    assert names == {
        "result.json",
        "report.html",
        "figures/quadratic.svg",
        "figures/ramp.svg",
        "figures/spikes.svg",
        "figures/accuracies.svg",
        "figures/short.svg",
    }
    document = json.loads((tmp_path / "d" / "result.json").read_text())
    verdicts = {claim["id"]: claim["verdict"] for claim in document["claims"]}
    assert [verdicts[f"T{n}"] for n in range(1, 7)] == ["shown"] * 6
    assert [verdicts[f"D{n}"] for n in range(1, 5)] == ["not run"] * 4
    assert [verdicts[f"F{n}"] for n in range(1, 5)] == ["not run"] * 4
    assert {verdicts[f"QD{n}"] for n in (1, 3, 4)} <= {"shown", "not shown"}
    assert "2" in document["not_run"]["D1"] and "--long" in document["not_run"]["F1"]
    assert document["environment"]["command"] == "shoal reproduce dynamic --quick"
    assert len(document["raw"]["digits"]) == 13
    assert all(len(row["accuracy"]) == 2 for row in document["raw"]["digits"].values())
    page = (tmp_path / "d" / "report.html").read_text()
    assert page.count("data:image/svg+xml") == 5 and "http" not in page.split("<body>")[0]


@pytest.mark.release_check
def test_json_is_one_document_on_stdout(tiny: pytest.MonkeyPatch, tmp_path: Path) -> None:
    code, shown, _ = call("--json", "--out", str(tmp_path))
    assert code == 0
    assert json.loads(shown) == json.loads((tmp_path / "result.json").read_text())


@pytest.mark.release_check
def test_long_run_stops_at_the_limit_and_resumes(tiny: pytest.MonkeyPatch, tmp_path: Path) -> None:
    code, _, logs = call("--long", "--long-cells", "4", "--out", str(tmp_path))
    assert code == 75
    assert "4 of 15 long runs are finished" in logs
    document = json.loads((tmp_path / "result.json").read_text())
    assert len(document["raw"]["long"]) == 4
    assert "4 of 15" in document["not_run"]["F2"]
    code, shown, logs = call("--long", "--json", "--out", str(tmp_path))
    assert code == 0
    assert logs.count(": cached") == 4
    verdicts = {claim["id"]: claim["verdict"] for claim in json.loads(shown)["claims"]}
    assert {verdicts[f"F{n}"] for n in range(1, 5)} <= {"shown", "not shown"}
    assert len(list((tmp_path / "long").iterdir())) == 15


@pytest.mark.release_check
def test_sigterm_keeps_finished_runs(tiny: pytest.MonkeyPatch, tmp_path: Path) -> None:
    real, started = long.train_and_evaluate, []

    def killed_in_the_third(cell: object, *rest: object, **more: object) -> object:
        started.append(cell)
        if len(started) == 3:
            os.kill(os.getpid(), signal.SIGTERM)
        return real(cell, *rest, **more)  # type: ignore[arg-type]

    tiny.setattr(long, "train_and_evaluate", killed_in_the_third)
    before = signal.getsignal(signal.SIGTERM)
    code, _, logs = call("--long", "--out", str(tmp_path))
    assert code == 75 and "2 of 15" in logs and "Run the same command again" in logs
    assert signal.getsignal(signal.SIGTERM) is before
    assert len(list((tmp_path / "long").iterdir())) == 2


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("--seed-base", "-1"), "--seed-base must"),
        (("--long-cells", "2"), "add --long"),
        (("--long", "--long-cells", "0"), "at least 1"),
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
def test_out_that_is_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "d").write_text("mine")
    code, _, logs = call("--out", str(tmp_path / "d"))
    assert code == 2 and "--out" in logs
    assert (tmp_path / "d").read_text() == "mine"


@pytest.mark.release_check
def test_default_and_quick_seeds_are_disjoint() -> None:
    quick = digits.choose_seeds(
        load_paper("dynamic").experiments[1].settings,
        ReproductionOptions(directory=Path("d"), is_quick=True),
    )
    recorded = digits.choose_seeds(
        load_paper("dynamic").experiments[1].settings, ReproductionOptions(directory=Path("d"))
    )
    other = digits.choose_seeds(
        load_paper("dynamic").experiments[1].settings,
        ReproductionOptions(directory=Path("d"), seed_base=5),
    )
    assert len(quick) == 4 and len(recorded) == len(other) == 16
    assert not set(quick) & set(recorded)
    assert other[:2] == [5, 6]
