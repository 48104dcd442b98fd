"""Files written by a release give the results that the release got from them."""

import contextlib
import json
from itertools import product
from pathlib import Path
from unittest.mock import ANY, Mock

import numpy as np
import pytest
import torch
from torch.torch_version import TorchVersion

import shoal
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.papers.reproduce.jobs import JobPool
from shoal.papers.reproduce.leader.comparison import ComparisonSettings, open_cache, run_comparison
from shoal.scaling.recorded import RecordedSchedule
from shoal.study.advise.loss_surface import LossSurface
from tests.launcher.bucket.server import BUCKET, serve_s3
from tests.prerequisites import require
from tests.release import scenarios
from tests.release.comparison import assert_matches, list_keys
from tests.release.formats import keep_in_ci
from tests.release.programs import frameworks, train
from tests.release.scenarios import FIXTURES


@pytest.fixture(autouse=True)
def work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


RESUMES = {
    "0.1.0": scenarios.RESUMES,
    "0.2.0": scenarios.RESUMES_0_2,
    "0.3.0": scenarios.RESUMES_0_3,
    "0.4.0": scenarios.RESUMES_0_4,
    "0.5.0": scenarios.RESUMES_0_5,
    "0.6.0": scenarios.RESUMES_0_6,
}
# At each round of a stored run. Each group had trained 16, 32, ... when it got there.
SAMPLES_OF_BOTH_GROUPS = {
    "0.5.0": [29.853212744, 61.671683705, 93.001538680, 128.820825595, 160.884858071],
    "0.6.0": [30.865050216, 61.902228540, 94.394293410, 126.462456326, 162.173047133],
}


def unpack(name, release="0.1.0"):
    scenarios.extract(FIXTURES / release / f"{name}.tar.gz")


def load_result(name, release="0.1.0"):
    return json.loads((FIXTURES / release / f"{name}.json").read_text())


@pytest.mark.parametrize(
    ("release", "mode", "workers"),
    keep_in_ci(
        [(release, *resume) for release, resumes in RESUMES.items() for resume in resumes],
        {
            ("0.1.0", "allreduce", 0): "checkpoint state 2, and manifest 1",
            ("0.1.0", "diloco", 0): "sync state 1",
            ("0.2.0", "frozen", 0): "manifest 2",
            ("0.3.0", "diloco", 0): "data checksum 2, and coverage",
            ("0.4.0", "sparse_loco", 0): "SparseLoCo's state",
        },
        lambda release, mode, workers: [pytest.mark.processes] if workers else [],
    ),
)
def test_checkpoint_resumes(release, mode, workers, monkeypatch):
    unpack(f"run_{mode}", release)
    expected = load_result("resumed_runs", release)[f"{mode}-{workers}"]
    program = "rounded_weights.py" if mode == "local_sgd" and workers > 1 else "train.py"
    if mode.startswith(("diloco", "gated", "slowmo", "sparse_loco")):
        # Today's last round only averages. With its outer step put back, the result is the recorded one.
        program = "last_outer_step.py"
        monkeypatch.setattr("shoal.fleet.sync.rounds.driver.without_outer_step", lambda rule: rule)
    found = scenarios.resume_training(mode, workers, str(scenarios.PROGRAMS / program))
    if mode.startswith("sparse_loco"):
        found, expected = map(subtract_classes, (found, expected))
    assert_matches(found, expected)


def subtract_classes(result):
    """Replace the last layer's two rows by their difference, which is all that a prediction depends on.

    The two classes' updates are each other's negatives. Where top-k has room for only one of such a pair,
    rounding chooses it. Either choice changes the difference by the same amount.
    """
    model = dict(result["model"])
    for name in ("3.weight", "3.bias"):
        first, second = np.array(model[name])
        model[name] = (first - second).tolist()
    return result | {"model": model}


@pytest.mark.parametrize(
    ("release", "mode"), [("0.1.0", "allreduce"), ("0.2.0", "leader"), ("0.2.0", "loader")]
)
def test_first_resume_compares_the_values_of_the_data(release, mode, monkeypatch, caplog):
    unpack(f"run_{mode}", release)
    x, y, index = train.make_data()
    with monkeypatch.context() as patch:
        patch.setattr(train, "make_data", lambda: (x + 1, y, index))
        with pytest.raises(shoal.UsageError, match="it has other values at the resume"):
            train.train(mode, resume=True)
    train.train(mode, resume=True)
    assert "cannot be compared" not in caplog.text


@contextlib.contextmanager
def comparing_without_dropout(kind, expected):
    """A trainer goes on with its framework's draws. So compare the weights at its start, and not at its end.

    The runs of later releases have no dropout, and end with the recorded weights.
    """
    if kind not in ("lightning", "transformers"):
        yield
        return
    for each in expected:
        del each["model"]
    model = Checkpointer(Path("run/checkpoints"), every_seconds=None).load_newest()["model"]
    stored = {name.removeprefix("model."): value for name, value in model.items()}
    yield
    first = [dict(torch.load(path)) for path in Path().glob("first-weights-*.pt")]
    torch.testing.assert_close(first, [stored] * len(expected), rtol=0, atol=0)


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", frameworks.KINDS)
def test_default_group_or_adapter_resumes(kind):
    unpack(f"run_{kind}", "0.3.0")
    expected = load_result("resumed_frameworks", "0.3.0")[kind]
    with comparing_without_dropout(kind, expected):
        assert_matches(scenarios.resume_framework(kind), expected)


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("kind", "workers"),
    keep_in_ci(
        scenarios.STATE_RESUMES,
        {
            ("carried", 2): "carried variables",
            ("lightning", 2): "Lightning's state",
            ("transformers", 2): "Trainer's state",
            ("accelerate", 2): "Accelerate's state",
        },
    ),
)
def test_state_of_the_script_resumes(kind, workers):
    unpack(f"state_{kind}", "0.4.0")
    expected = load_result("resumed_state", "0.4.0")[f"{kind}-{workers}"]
    for each in expected:
        if kind == "lightning":
            del each["callback"]["weight"]  # an average of the weights
        elif kind == "transformers":  # It has stopped at step 17, with this sum of a bias.
            each["logged"] = [[step, loss if step < 17 else ANY] for step, loss in each["logged"]]
            each["first_total"] = -2.8169718235731125
            del each["total"]
    with comparing_without_dropout(kind, expected):
        assert_matches(scenarios.resume_with_state(kind, workers), expected)


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_run_in_a_bucket_resumes(tmp_path_factory):
    unpack("bucket", "0.3.0")
    with serve_s3(tmp_path_factory.mktemp("s3")):
        result = scenarios.resume_from_bucket(f"s3://{BUCKET}/resumed")
    assert_matches(result, load_result("bucket", "0.3.0"))


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_script_study_resumes():
    unpack("script_study", "0.3.0")
    assert_matches(scenarios.resume_script_study(), load_result("script_study", "0.3.0"))


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_check_keeps_its_json():
    result, expected = scenarios.check_script(), load_result("check", "0.3.0")
    # A later release may compare more, in more scenarios and for longer.
    for key in ("compared", "scenarios"):
        assert set(result[key]) >= set(expected.pop(key))
    for key in ("steps", "epochs"):
        assert result[key] >= expected.pop(key)
    assert_matches(result, expected)


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.parametrize("mode", scenarios.WHOLE_RUNS)
def test_run_without_failures_keeps_its_trajectory(mode):
    assert_matches(scenarios.train_whole_run(mode), load_result("whole_runs", "0.2.0")[mode])


@pytest.mark.processes
def test_stored_advice_trains_the_same_model():
    unpack("advice", "0.2.0")
    expected = load_result("advice", "0.2.0")
    assert_matches(scenarios.train_by_advice(), expected["run"])
    assert_matches(scenarios.advise(), expected["advice"])


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_advice_on_a_script_reuses_its_runs_and_keeps_its_schedule(monkeypatch):
    unpack("advice", "0.4.0")
    expected = load_result("advice", "0.4.0")
    assert_matches(scenarios.train_by_stored_schedule(), expected["run"])
    runs = Path("advice/studied/runs.jsonl")
    stored = runs.read_text()
    monkeypatch.setattr(LossSurface, "fit", fit := Mock(wraps=LossSurface.fit))
    advice, released = scenarios.advise_script("--max-workers=8"), expected["advice"]
    assert runs.read_text() == stored

    # The script's rate is constant, so the new command has a cool-down, in a file of its own.
    assert "advice/studied/schedule-2.json" in advice["command"]
    assert RecordedSchedule.read(runs.with_name("schedule-2.json")).decays
    assert RecordedSchedule.read(runs.with_name("schedule.json")).is_constant

    # The first row is the single step that tries a larger batch.
    rows = [json.loads(line) for line in stored.splitlines()[1:]]
    own, shortened = fit.call_args.args
    columns = ("global_batch", "steps", "lr_factor", "value")
    assert [own, *shortened] == [tuple(row[key] for key in columns) for row in rows]

    # The model has been corrected since, so its predictions differ.
    assert_matches_except(advice, released, "workers estimate options warnings notes")
    predicted = "critical_batch tuned_share short_rate large_rate"
    assert_matches_except(advice["estimate"], released["estimate"], predicted)
    predicted = "steps samples seconds worker_hours max_steps lr_factor"
    for option, before in zip(advice["options"], released["options"], strict=True):
        assert_matches_except(option, before, predicted)
        assert_matches(
            option["seconds"][0] / option["max_steps"], before["seconds"][0] / before["steps"][0]
        )


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize("release", ["0.5.0", "0.6.0"])
def test_advice_with_a_growing_batch_opens_without_training(release):
    unpack("advice", release)
    runs = Path("advice/advised/runs.jsonl")
    stored = runs.read_text()
    advice = scenarios.advise_with_growing_batch()
    assert advice["exit_code"] == 0
    assert runs.read_text() == stored
    # The predictions and their margins may be corrected.
    assert not set(load_result("advice", release)["keys"]) - set(list_keys(advice))


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize("release", ["0.5.0", "0.6.0"])
def test_commands_that_advice_printed_train_the_same_rates(release):
    unpack("advice", release)
    for command, expected in load_result("advice", release)["runs"].items():
        assert_matches(scenarios.train_as_printed(command), expected)


def assert_matches_except(actual, expected, keys):
    """Require all keys, and compare the values of all but ``keys``."""
    assert actual.keys() >= expected.keys()
    assert_matches(actual, {key: expected[key] for key in expected.keys() - keys.split()})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "mode"),
    keep_in_ci(
        list(product(RESUMES, ["allreduce", "groups"])),
        {("0.1.0", "allreduce"): "run logs", ("0.1.0", "groups"): "run logs with rounds"},
    ),
)
def test_run_logs_open(release, mode):
    unpack(f"run_{mode}", release)
    expected = load_result("run_logs", release)[mode]
    if mode == "groups" and release in SAMPLES_OF_BOTH_GROUPS:
        # These releases record each worker's samples, but their reports counted only one group's.
        for row, samples in zip(expected["rounds"], SAMPLES_OF_BOTH_GROUPS[release], strict=True):
            row["at"] = samples
        expected["workers"] = ["w0", "w1"]
    assert_matches(scenarios.read_run_logs(), expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "name"),
    keep_in_ci(
        list(product(["0.1.0", "0.2.0"], ["study_builtin", "study_custom"])),
        {("0.1.0", "study_builtin"): "studies 1"},
    ),
)
def test_paused_study_resumes(release, name):
    unpack(name, release)
    assert_matches(scenarios.resume_study(), load_result(name, release))


@pytest.mark.slow
@pytest.mark.parametrize(
    "release", keep_in_ci([("0.1.0",), ("0.2.0",)], {("0.1.0",): "imported tables"})
)
def test_imported_table_opens(release):
    unpack("imported_table", release)
    assert_matches(scenarios.analyze_imported_table(), load_result("imported_table", release))


@pytest.mark.release_check
@pytest.mark.slow
@pytest.mark.parametrize("name", scenarios.WORKLOADS)
def test_builtin_workload_keeps_its_fingerprint(name):
    if name.startswith("fashion"):
        task = shoal.data.image_task("auto", may_fetch=False)
        require(task.name == "fashion-mnist", "Fashion-MNIST is not installed")
    assert scenarios.fingerprint(name) == load_result("fingerprints")[name]


def test_pickled_batch_norm_models_load():
    unpack("pickled_models")
    assert_matches(scenarios.run_pickled_models(), load_result("pickled_models"))


@pytest.mark.release_check
@pytest.mark.slow
def test_simulation_gives_the_same_result():
    assert_matches(scenarios.simulate(), load_result("simulation"))


@pytest.mark.slow
def test_interrupted_simulation_resumes(caplog, monkeypatch):
    # Under another torch a simulation starts again, because it may not continue with the same bits.
    monkeypatch.setattr("torch.__version__", TorchVersion("2.13.0+cpu"))
    unpack("simulation", "0.4.0")
    assert_matches(scenarios.simulate(), load_result("simulation", "0.4.0"))
    assert "after 304 samples" in caplog.text


def test_cached_reproduction_jobs_are_reused(tmp_path):
    # Uses internals, because only `shoal reproduce leader --long` reads this cache.
    unpack("reproduction")
    expected, cached = load_result("reproduction"), set(tmp_path.rglob("*"))
    settings = ComparisonSettings(**expected["grid"])
    with JobPool(1, open_cache(tmp_path / "digits", settings)) as jobs:
        runs = run_comparison(settings, jobs).runs
    assert set(tmp_path.rglob("*")) == cached
    outcomes = {method: cells[16, 64][0].to_values() for method, cells in runs.items()}
    assert_matches(json.loads(json.dumps(outcomes)), expected["outcomes"])
