"""Names chosen by users stay text in pages, figures, file names and CSV files."""

import csv
import json
from xml.etree import ElementTree

import pytest

from shoal.cli import main
from shoal.report import write_run_report
from tests.report.test_run_page import Page

pytestmark = pytest.mark.slow

MARKUP = '$x_$ \\1 語"><b id="mark">'
NAMES = [f"=1+1/../../../out{MARKUP}", "_hidden", "_Hidden"]


@pytest.fixture
def shoal(tmp_path, monkeypatch):
    """Run a command in a nested directory, so that files written above it would be seen."""
    (tmp_path / "a" / "b").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "a" / "b")

    def run(*arguments):
        assert main(list(map(str, arguments))) == 0

    return run


def check_output(directory):
    page = Page((directory / "report.html").read_text(encoding="utf-8"))
    assert "mark" not in page.ids
    assert len(set(page.ids)) == len(page.ids)
    for path in directory.rglob("*.svg"):
        assert path.parent == directory / "figures"
        ElementTree.parse(path)
    for path in directory.rglob("*.csv"):
        with path.open(newline="", encoding="utf-8") as file:
            assert not [c for row in csv.reader(file) for c in row if c.startswith("=1")], path
    return page


def write_csv(path, rows):
    path.parent.mkdir(exist_ok=True)
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows(rows)


def test_run_names(make_run):
    made = make_run(total=640, script=((0.0, "", (MARKUP,), 0.0),), name=MARKUP)
    with (made.directory / "events.jsonl").open("a") as file:
        for name in (MARKUP, "_hidden", "bell\a"):
            print(json.dumps({"kind": "evaluate", "step": 2, "scores": {name: 0.5}}), file=file)
            print(
                json.dumps({"kind": "round", "step": 2, "leader": name, "scores": [1]}), file=file
            )
            print(json.dumps({"kind": "join", "step": 2, "names": [name]}), file=file)
    write_run_report(made.directory)
    page = check_output(made.directory)
    for part in ("wide-panel-scores", "wide-panel-rounds"):
        assert page.texts[part].count(MARKUP) == page.texts[part].count("_hidden") == 3
    assert MARKUP in page.texts["workers"]


@pytest.mark.release_check
def test_imported_study_names(shoal, tmp_path):
    source, out, compared = tmp_path / "in", tmp_path / "a" / "it's [1]", tmp_path / "a" / "both"
    keys = ("study", "curve", "global_batch", "trial")
    trials = [(s, c, batch, 0) for s in ("=1+1", MARKUP) for c in NAMES for batch in (8, 64)]
    points = [(*t, 100 + 6400 // t[2] - k, 0.5 + k) for t in trials for k in (1, 0)]
    write_csv(source / "trials.csv", [(*keys, "p_lr"), *((*t, 0.1) for t in trials)])
    write_csv(source / "evaluations.csv", [(*keys, "step", "val/$y_$"), *points])
    shoal("study", "import", source, out)
    options = ("--goal", "val/$y_$<1", "--study", MARKUP)
    shoal("study", "curve", out, *options)
    shoal("study", "compare", out, *options, "--study", "=1+1", "--out", compared)

    [report] = out.rglob("report.html")
    legend = check_output(report.parent).texts["optimizers-wide-legend_1"]
    assert all(name in legend for name in NAMES)
    assert len({path.name.lower() for path in out.rglob("steps-*.svg")}) == len(NAMES)
    check_output(compared)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert all({source, out, compared} & set(path.parents) for path in files)


@pytest.mark.release_check
def test_simulation_names(shoal, tmp_path):
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(
        'name = "../../outside"\nworkload = "digits_tiny"\nsamples = 128\n'
        'rule = { name = "leader", sync_every = 2 }\n'
        + "".join(f"[[runs]]\nname = {json.dumps(name)}\n" for name in [*NAMES, "x\a" * 200])
    )
    shoal("simulate", recipe)
    [report] = tmp_path.rglob("report.html")
    assert report.parents[1] == tmp_path / "a" / "b" / "simulations"
    legend = check_output(report.parent).texts["error-wide-legend_1"]
    assert all(name in legend for name in NAMES)
