"""The ``shoal simulate`` command and its recipes."""

import json
import signal
import tomllib
from pathlib import Path

import pytest
import typer

from shoal.cli import simulate
from shoal.errors import UsageError
from shoal.papers.simulation import checkpoint
from shoal.papers.simulation.config import parse_recipe, read_recipe
from shoal.papers.simulation.page import summarize_simulation
from shoal.sync import Leader
from tests.simulation import tiny_simulation

EXAMPLES = Path(__file__).parents[2] / "examples"

SMALL = """
name = "small"
workload = "digits_tiny"
workers = 3
local_batch = 4
samples = 1200
models = ["leader", "mean"]
rule = { name = "leader", sync_every = 8 }
optimizer = { name = "sgd", lr = 0.1 }
slowdowns = { 2 = 3.0 }

[target]
metric = "classification_error"
value = 0.9

[[events]]
kind = "join"
at_samples = 300

[[faults]]
worker = 1
kind = "flip"

[[runs]]
name = "fixed"

[[runs]]
name = "averaged"
rule = { name = "local_sgd", sync_every = 8 }
trigger = "total-count"
"""


def invoke(arguments):
    """Run the command and return (exit status, stdout, stderr)."""
    from typer.testing import CliRunner

    app = typer.Typer()
    app.command("simulate")(simulate.simulate)
    app.callback()(lambda: None)
    found = CliRunner().invoke(app, ["simulate", *arguments])
    return found.exit_code, found.stdout, found.stderr


@pytest.fixture
def recipe(tmp_path):
    path = tmp_path / "small.toml"
    path.write_text(SMALL)
    return path


@pytest.mark.slow
def test_command_writes_a_self_contained_page(recipe, tmp_path):
    out = tmp_path / "out"
    status, output, log = invoke([str(recipe), "--out", str(out)])
    assert status == 0
    assert "simulating fixed: 100% of 1,200 samples" in log
    assert "missed" not in log
    lines = output.strip().splitlines()
    assert [line.split(":")[0] for line in lines] == ["fixed", "averaged", "report"]
    assert all("(simulated)" in line for line in lines[:2])
    assert "(leader), target reached after" in lines[0]
    assert "(mean), target reached after" in lines[1]
    page = (out / "report.html").read_text()
    assert page.count("simulated") > 5
    assert "<script" not in page and "http://" not in page.replace("http://www.w3.org", "")
    for figure in ("error", "idle", "membership"):
        assert f'id="figure-{figure}"' in page
        drawn = (out / "figures" / f"{figure}.svg").read_text()
        assert drawn.startswith("<svg") and "xmlns" in drawn[:400]
        assert len((out / "figures" / f"{figure}.csv").read_text().splitlines()) > 3
    assert "classification error ≤ 0.9" in page


def test_progress_and_a_missed_target_are_reported(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(simulate.LiveDisplay, "due", True)
    setup = tiny_simulation.setup(Leader(sync_every=48), target=("classification_error", -1.0))
    record = simulate._simulate_with_progress("tiny", setup, tmp_path)
    simulate._report_missed_target("tiny", record)
    log = capsys.readouterr().err
    lowest = min(row.scores["mean"]["classification_error"] for row in record.evaluations)
    assert "simulating tiny: 50% of 1,536 samples" in log
    assert "tiny missed its target of classification_error <= -1" in log
    assert f"with the mean model, whose lowest was {lowest:.4g}." in log
    assert "(leader), target missed" in summarize_simulation({"tiny": record})["tiny"]


def test_a_center_that_the_rule_lacks_is_reported(tmp_path, capsys):
    setup = tiny_simulation.setup(Leader(sync_every=48), models=("center",))
    simulate._simulate_with_progress("tiny", setup, tmp_path)
    assert "tiny has no center to evaluate" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.release_check
def test_json_output_is_labeled_as_simulated(recipe, tmp_path):
    status, output, _ = invoke([str(recipe), "--out", str(tmp_path / "out"), "--json"])
    assert status == 0
    document = json.loads(output)
    assert document["simulated"] is True
    assert list(document["runs"]) == ["fixed", "averaged"]
    fixed = document["runs"]["fixed"]
    assert "simulated" in fixed["simulated"]
    assert fixed["drawn"] == fixed["used"] + fixed["discarded"] + fixed["pending"]
    assert fixed["settings"]["rule"] == {"name": "leader", "sync_every": 8}
    assert fixed["settings"]["pull"].startswith("pull fraction 0.5 = penalty weight ")
    assert len(fixed["workers"]) == 4
    written = json.loads((tmp_path / "out" / "result.json").read_text())
    assert written["runs"] == document["runs"]


@pytest.mark.slow
@pytest.mark.release_check
def test_the_default_directory_is_named_after_the_recipe(recipe, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert invoke([str(recipe)])[0] == 0
    assert (tmp_path / "simulations" / "small" / "report.html").is_file()


@pytest.mark.slow
@pytest.mark.release_check
def test_a_single_run_is_drawn_with_all_its_models(tmp_path):
    path = tmp_path / "one.toml"
    path.write_text(SMALL[: SMALL.index("[[runs]]")])
    status, output, _ = invoke([str(path), "--out", str(tmp_path / "out")])
    assert status == 0
    assert output.startswith("leader:")
    table = (tmp_path / "out" / "figures" / "error.csv").read_text()
    assert "leader" in table and "mean" in table


@pytest.mark.parametrize("example", sorted(EXAMPLES.glob("simulate_*.toml")), ids=lambda p: p.stem)
def test_examples_are_recipes(example):
    found = read_recipe(example)
    assert len(found.setups) >= 3


BAD = [
    ({"slowdowns": {"0": "slow"}}, "slowdowns.0 must be a number"),
    ({"optimizer": {"name": "adamw", "betas": [0.9]}}, "two numbers"),
    ({"optimizer": {"name": "adam", "momentum": 0.5}}, "no option 'momentum'"),
    ({"optimizer": {"clip": 0}}, "clip must be positive"),
    ({"workers": 10**7}, "at most 16,384"),
    (
        {"events": [{"kind": "join", "at_samples": 1, "workers": 10**7}]},
        "including those that join",
    ),
    ({"events": [{"kind": "join", "at_samples": 1e3, "workers": 1.5}]}, "events[0].workers"),
    ({"workers": 4}, "Missing required key 'workload'"),
    ({"workload": "digits_tiny"}, "Missing required key 'rule'"),
    (
        {"workload": "digits_tiny", "rule": {"name": "independent"}},
        "Missing required key 'samples'",
    ),
    ({"workers": "four"}, "workers must be an integer"),
    ({"worker": 4}, "Did you mean workers?"),
    ({"rule": {"name": "lead"}}, "'lead'"),
    ({"rule": {"name": "leader", "sync": 4}}, "no setting 'sync'"),
    ({"rule": {"name": "leader", "pull": 1.5}}, "got 1.5"),
    ({"rule": "leader"}, "must be a table"),
    ({"optimizer": {"name": "lars"}}, "'lars'"),
    ({"optimizer": {"rate": 0.1}}, "optimizer.rate"),
    ({"schedule": {"name": "cosine", "floor": 3}}, "floor"),
    ({"network": {"inter": {"latency_seconds": -1.0, "bytes_per_second": 1.0}}}, "latency_seconds"),
    ({"slowdowns": {"x": 2.0}}, "slowdowns refers to worker 'x'"),
    ({"slowdowns": {"9": 2.0}}, "slowdowns refers to worker 9"),
    ({"faults": [{"kind": "flip"}]}, "needs either worker"),
    ({"faults": [{"worker": 0, "kind": "sleep"}]}, "'sleep'"),
    ({"events": {"kind": "join"}}, "must be a list"),
    ({"target": {"metric": "accuracy", "value": 0.1}}, "target metric 'accuracy'"),
    ({"target": {"metric": "accuracy"}}, "target.value"),
    ({"runs": []}, "runs is empty"),
    ({"runs": [{"name": "a"}, {"name": "a"}]}, "Two runs"),
    ({"groups": 2}, "2 groups"),
]


@pytest.mark.parametrize(("changes", "message"), BAD, ids=[message for _, message in BAD])
def test_invalid_recipe_gives_a_one_line_error(changes, message):
    if "workload" in changes or "workload" in message:
        table = changes
    else:
        common = {"workload": "digits_tiny", "workers": 3, "samples": 100}
        table = common | {"rule": {"name": "independent"}} | changes
    with pytest.raises(UsageError) as caught:
        parse_recipe(table)
    assert message in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("text", ["workers = ", None])
def test_unreadable_recipe_exits_with_2_and_writes_nothing(text, tmp_path):
    path = tmp_path / "bad.toml"
    if text is not None:
        path.write_text(text)
    status, output, log = invoke([str(path), "--out", str(tmp_path / "out")])
    assert status == 2
    assert output == ""
    assert len(log.strip().splitlines()) == 1 and "bad.toml" in log
    assert not (tmp_path / "out").exists()


def test_worker_lists_and_network_are_parsed():
    table = tomllib.loads(
        SMALL
        + """
[network]
workers_per_node = 2
inter = { latency_seconds = 1e-3, bytes_per_second = 1e6 }
"""
    )
    table["faults"] = [{"workers": [0, 2], "kind": "frozen"}]
    found = parse_recipe(table).setups["fixed"]
    assert sorted(found.faults) == [0, 2]
    assert found.resolved_network.inter.latency_seconds == 1e-3
    assert found.resolved_network.node(2) == 1


INDEPENDENT = {
    "workload": "digits_tiny",
    "rule": {"name": "independent"},
    "samples": 64,
    "workers": 2,
}


def test_slowdowns_nodes_and_events_are_parsed():
    values = {
        "slowdowns": {"0": 2.5},
        "network": {"nodes": {"0": "left", "1": "left"}},
        "events": [{"kind": "leave", "at_samples": 20.5}],
    }
    (setup,) = parse_recipe(INDEPENDENT | values).setups.values()
    assert (setup.slowdowns, setup.events[0].at_samples) == ({0: 2.5}, 20.5)
    assert setup.resolved_network.name(0, 1) == "intra"


@pytest.mark.parametrize(
    ("values", "key"),
    [
        ({"slowdowns": {"0": "2.5"}}, "slowdowns.0"),
        ({"pace": {"jitter": False}}, "pace.jitter"),
        ({"optimizer": {"name": "sgd", "eps": 1e-6}}, "optimizer.eps"),
    ],
)
def test_a_value_that_does_not_fit_is_named(values, key):
    with pytest.raises(UsageError, match=key):
        parse_recipe(INDEPENDENT | values)


@pytest.mark.slow
@pytest.mark.release_check
def test_the_same_command_resumes_and_then_removes_its_checkpoints(recipe, tmp_path, monkeypatch):
    def run(out):
        return json.loads(invoke([str(recipe), "--out", str(tmp_path / out), "--json"])[1])["runs"]

    def save_and_stop(self, scheduler):
        save(self, scheduler)
        used.append((scheduler.rule.name, scheduler.cluster.leases.used))
        if [name for name, _ in used].count("local_sgd") == 3:
            signal.raise_signal(signal.SIGTERM)

    expected, used, save = run("whole"), [], checkpoint.SimulationCheckpoint.save_if_due
    monkeypatch.setattr(checkpoint, "SAVE_SECONDS", 0.0)
    monkeypatch.setattr(checkpoint.SimulationCheckpoint, "save_if_due", save_and_stop)
    assert invoke([str(recipe), "--out", str(tmp_path / "out")])[0] == 75
    assert len(list(tmp_path.glob("out/*.pt"))) == 2
    assert run("out") == expected
    assert len(used) == len(set(used))
    assert not list(tmp_path.glob("out/*.pt"))


def test_a_checkpoint_of_other_settings_is_named_and_kept(recipe, tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.report.html.render_svg", lambda *_: "<svg/>")
    other = tmp_path / "simulation-0123.pt"
    other.touch()
    status, _, log = invoke([str(recipe), "--out", str(tmp_path)])
    assert status == 0 and other.exists()
    assert f"Not resuming from {other}" in log
