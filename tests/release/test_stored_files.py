"""Files written by the release give the results that the release got from them."""

import json
import os
import shutil

import pytest

import shoal
from shoal.reproduce.jobs import JobPool
from shoal.reproduce.leader.comparison import ComparisonSettings, open_cache, run_comparison
from tests.release import scenarios
from tests.release.scenarios import FIXTURES


@pytest.fixture(autouse=True)
def work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def unpack(name):
    shutil.unpack_archive(FIXTURES / f"{name}.tar.gz", filter="data")


def load_result(name):
    return json.loads((FIXTURES / f"{name}.json").read_text())


def assert_matches(actual, expected, path="result"):
    """Compare JSON data, allowing new keys, reworded messages and another CPU's rounding."""
    if isinstance(expected, dict):
        assert not expected.keys() - actual.keys(), path
        for key, value in expected.items():
            assert_matches(actual[key], value, f"{path}.{key}")
    elif isinstance(expected, list):
        assert len(actual) == len(expected), path
        for index, value in enumerate(expected):
            assert_matches(actual[index], value, f"{path}[{index}]")
    elif isinstance(expected, str) and len(expected.split()) > 3:
        assert isinstance(actual, str), path
    elif isinstance(expected, float):
        assert actual == pytest.approx(expected, rel=1e-4, abs=1e-5), path
    else:
        assert actual == expected, path


@pytest.mark.parametrize(
    ("mode", "workers"),
    [
        pytest.param(mode, workers, marks=[pytest.mark.processes] if workers else [])
        for mode, workers in scenarios.RESUMES
    ],
)
def test_checkpoint_resumes(mode, workers):
    unpack(f"run_{mode}")
    expected = load_result("resumed_runs")[f"{mode}-{workers}"]
    assert_matches(scenarios.resume_training(mode, workers), expected)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["allreduce", "groups"])
def test_run_logs_open(mode):
    unpack(f"run_{mode}")
    assert_matches(scenarios.read_run_logs(), load_result("run_logs")[mode])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["study_builtin", "study_custom"])
def test_paused_study_resumes(name):
    unpack(name)
    assert_matches(scenarios.resume_study(), load_result(name))


@pytest.mark.slow
def test_imported_table_opens():
    unpack("imported_table")
    assert_matches(scenarios.analyze_imported_table(), load_result("imported_table"))


@pytest.mark.slow
@pytest.mark.parametrize("name", scenarios.WORKLOADS)
def test_builtin_workload_keeps_its_fingerprint(name):
    is_optional = name.startswith("fashion") and "SHOAL_REQUIRE_FASHION_MNIST" not in os.environ
    if is_optional and shoal.data.image_task("auto", may_fetch=False).name != "fashion-mnist":
        pytest.skip("Fashion-MNIST is not installed")
    assert scenarios.fingerprint(name) == load_result("fingerprints")[name]


def test_pickled_batch_norm_models_load():
    unpack("pickled_models")
    assert_matches(scenarios.run_pickled_models(), load_result("pickled_models"))


@pytest.mark.slow
def test_simulation_gives_the_same_result():
    assert_matches(scenarios.simulate(), load_result("simulation"))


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
