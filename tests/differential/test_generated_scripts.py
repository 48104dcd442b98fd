"""A failing seed is reduced by ``python -m tests.differential.compare SEED SEED``."""

import pytest

from tests.differential.compare import compare
from tests.differential.script import Case
from tests.nightly import draw_seeds

# The scripts call schedulers and loaders in ways that torch only warns about.
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
SLOW_SEEDS = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 20)]


@pytest.mark.parametrize("seed", [0, 1, *SLOW_SEEDS, *draw_seeds(300)])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_script_gives_the_plain_result(seed):
    compare(Case.draw(seed))


RARE_CASES = {
    "one process accumulates a DistributedSampler's batches": Case(
        samples=36, sampler="distributed", drop_last=True
    ),
    "only the killed worker has samples": Case(
        samples=36, sampler="global_subset", fault="replace", fault_step=4, workers=2
    ),
    "a plain loop's only busy worker is killed": Case(
        loop="plain", fault="replace", fault_step=7, workers=2
    ),
    "two workers stop between two epochs that have their own samplers": Case(
        sampler="random", epoch_start="new_loader", fault="stop", fault_step=8, workers=2
    ),
    "a worker prunes without having evaluated": Case(
        optimizer="adagrad", scheduler="plateau", epoch_start="prune", workers=3
    ),
}


@pytest.mark.parametrize("name", RARE_CASES)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_rare_script_gives_the_plain_result(name):
    compare(RARE_CASES[name])


@pytest.mark.parametrize(
    ("sampler", "epoch_start"),
    [("random", "new_loader"), ("random", "none"), ("indices", "new_loader")],
)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_a_resume_after_the_first_epoch_keeps_the_order(sampler, epoch_start):
    compare(Case(sampler=sampler, epoch_start=epoch_start, fault="stop", fault_step=4, workers=2))


@pytest.mark.slow
@pytest.mark.parametrize(
    "features",
    [
        {"data": "resumable_stream"},
        {"data": "stream", "fault": "stop"},
        {"data": "stream", "fault": "stop", "fault_step": 4},
        {"workers": 3, "fault": "leave"},
    ],
    ids=str,
)
@pytest.mark.ci_cases("{'data': 'resumable_stream'}", "{'data': 'stream', 'fault': 'stop'}")
def test_a_change_that_persistent_processes_miss_is_never_silent(features):
    compare(Case(persistent=True, processes=1, epoch_start="change_data", **features))
