"""The runs that 0.5.0 and later releases stopped resume with all their state, also at another size."""

import copy
import json
from pathlib import Path

import pytest

from tests.release import stored_runs
from tests.release.comparison import assert_matches
from tests.release.formats import keep_in_ci
from tests.release.scenarios import FIXTURES


def load_results(file):
    return {each: json.loads((FIXTURES / each / file).read_text()) for each in stored_runs.RUNS}


def list_cases(table):
    return [(release, case) for release, cases in table.items() for case in cases]


RESULTS = load_results("stored_runs.json")
HISTORIES = load_results("histories.json")
# 0.5.0 gave 0 for the counts of samples that restart mode does not know.
HISTORIES["0.5.0"]["restart"]["status"]["samples"] = None
HISTORIES["0.5.0"]["restart"]["totals"]["counts"] = {}
RESULTS["0.5.0"]["restart"]["totals"]["counts"] = {}
# 0.5.0 counted its 36 batches. Lightning's own step also counts the second optimizer's 9 updates.
RESULTS["0.5.0"]["lightning_manual"]["totals"]["steps"] += 9


# The last step that `Trainer`'s own loop takes as 0.8 did.
LAST_EQUAL_STEPS = {
    # 0.8 gave each rank consecutive batches of a round. Lightning's script repeats that, and gets its result.
    "transformers_diloco": 18,
    # An adapter in the script did not pad an epoch's last step.
    "transformers_adapter": 23,
}


def drop_later_losses(result, last_step):
    """Leave out the final weights and the later losses. The steps, the rates and the best model stay."""
    result = copy.deepcopy(result)
    for rank in result["ranks"]:
        del rank["model"]
        scores = rank["attributes"][1] if "attributes" in rank else []
        for row in (*rank["logged"], *scores):
            if row[0] > last_step:
                del row[1]
    return result


FORMATS = {
    ("0.5.0", "sharded"): "manifest 3",
    ("0.5.0", "containers"): "declared and per-rank parts",
    ("0.5.0", "carried"): "re-encoded carried variables",
    ("0.5.0", "restart"): "restart mode",
    ("0.5.0", "thinned"): "thinned history",
    ("0.6.0", "all_values"): "checkpoint state 3",
    ("0.6.0", "scheduler"): "scheduler state 2",
    ("0.6.0", "kept_files"): "a framework's kept files",
    ("0.7.0", "provisional"): "a provisional manifest",
    ("0.7.0", "frozen_base"): "digests of frozen weights, and a stored --adapt",
    ("0.7.0", "sync_leader"): "a stored --sync",
    ("0.7.0", "split"): "a stored first size",
    ("0.8.0", "pickled"): "pickled objects",
    ("0.8.0", "transformers_frozen_base"): "Trainer's attributes and best model",
    ("0.8.0", "lightning_world_size"): "Lightning's attributes, and a stored --world-size",
}


@pytest.fixture(autouse=True)
def unpack_run(release, name):
    with stored_runs.working_directory(release, name):
        stored_runs.unpack(release, name)
        yield


def expect_more_hooks(expected, accumulation):
    """Return the recorded result as Lightning's own loop gives it with that accumulation.

    It runs a batch's hooks for each of a step's batches. Up to 0.8, a rank's hooks saw only its own.
    """
    expected = copy.deepcopy(expected)
    expected["first_step"] -= 1
    for rank in expected["ranks"]:
        rank.pop("own_sum", None)
        if "attributes" in rank:
            rank["attributes"][0] += (accumulation - 1) * sum(range(expected["first_step"], 36))
    return expected


def assert_resumes(release, name, **changes):
    result = stored_runs.resume(release, name, **changes)
    launch, expected = stored_runs.RUNS[release][name], RESULTS[release][name]
    first_size = 4 if "--world-size=4" in launch.first_options else launch.workers
    accumulation = first_size // changes.get("workers", launch.workers)
    if launch.is_trainer and "lightning" in launch.script and accumulation > 1:
        expected = expect_more_hooks(expected, accumulation)
    # A run that ignored its checkpoint would end with the same result.
    assert result["first_step"] == expected["first_step"]
    # This run's weights grow to 31, which amplifies rounding. With the recording's torch 2.13 they are
    # exact, with its unvectorized kernels they differ by 3e-4, and with torch 2.16 by 2e-3.
    tolerance = 5e-3 if name == "sync_eamsgd" else 1e-5
    if last_step := LAST_EQUAL_STEPS.get(name):
        result, expected = (drop_later_losses(each, last_step) for each in (result, expected))
    stored_runs.assert_same_result(result, expected, tolerance=tolerance)


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("release", "name"), keep_in_ci(list_cases(stored_runs.RUNS), FORMATS))
def test_run_resumes(release, name):
    assert_resumes(release, name)


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("release", "name", "changes"),
    [(release, *case) for release, case in list_cases(stored_runs.CHANGES)],
    ids=str,
)
def test_run_resumes_with_another_command(release, name, changes):
    assert_resumes(release, name, **changes)


@pytest.mark.parametrize(
    ("release", "name", "file", "text"),
    [
        ("0.7.0", "provisional", "checkpoints/*/manifest.json", '"crc32"'),
        ("0.7.0", "frozen_base", "checkpoints/*/state.json", '"base_weights", {"dict": [["base"'),
        ("0.7.0", "frozen_base", "checkpoints/*/state.json", '"tensor": "model.table"'),
        ("0.7.0", "frozen_base", "events.jsonl", '"adapt":"transformers"'),
        ("0.7.0", "sync_leader", "events.jsonl", '"sync":"leader"'),
        ("0.8.0", "pickled", "checkpoints/*/state.json", '"shoal.pickle"'),
        ("0.8.0", "transformers_frozen_base", "checkpoints/*/state.json", '"shoal.script_state"'),
        ("0.8.0", "lightning_sampler", "checkpoints/*/state.json", '"rank_generators"'),
        ("0.8.0", "lightning_world_size", "events.jsonl", '"world_size":4'),
        ("0.8.0", "chosen_sync", "events.jsonl", '"chosen_sync"'),
    ],
)
def test_run_has_the_format_that_it_stands_for(release, name, file, text):
    (path,) = Path("run").glob(file)
    assert text in path.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), list_cases(stored_runs.HISTORIES))
def test_stopped_run_shows_its_history(release, name):
    assert_matches(stored_runs.read_history(), HISTORIES[release][name])
