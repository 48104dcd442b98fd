"""What a step asks of a GPU, beside DDP under torchrun. ``docs/results.md`` publishes these counts."""

import pytest

from benchmarks import step_cost
from benchmarks.step_cost import STEPS
from tests.cuda.commands import ON_CUDA

pytestmark = ON_CUDA
COUNTS = ("waits", "copies_to_device", "copies_to_host", "gloo_calls")


def count_added(result, step):
    own, ddp = (result[system]["steps"][step] for system in ("shoal", "ddp"))
    return {name: own[name] - ddp[name] for name in own}


# One test, because `make test-cuda` may give each test to another process, which would measure again.
def test_what_a_step_costs_beyond_ddps():
    results = step_cost.compare()
    for case, result in results.items():
        # The header is read in each step, and so is a tensor that belongs to its rank.
        reads = 2 if case == "gpt2/per_rank" else 1
        noise = 0 if case == "gpt2/scaler" else 1
        expected = {"ordinary": reads, "noise": reads + noise, "replica check": reads + noise + 1}
        for kind, step in STEPS.items():
            added = count_added(result, step)
            counts = [added[name] for name in COUNTS]
            assert counts == [expected[kind], 2, expected[kind], 1], (case, kind)
        added = count_added(result, STEPS["ordinary"])
        assert added["bytes_to_device"] < 512 and added["bytes_to_host"] < 512, case
        for phase in ("training", "checkpoint"):
            assert result["shoal"][phase] <= 1.05 * result["ddp"][phase], (case, phase)
        assert result["shoal"]["checkpoint"] < result["shoal"]["training"], case
    # DDP itself needs no wait, so the counts above leave none of shoal's out.
    assert results["resnet18/plain"]["ddp"]["steps"][STEPS["ordinary"]]["waits"] == 0


@pytest.mark.parametrize("model", step_cost.FROZEN_MODELS)
def test_a_frozen_base_is_held_once_through_a_failure(model):
    result = step_cost.compare_frozen(model)
    for role in ("survivor", "joiner"):
        assert result[role]["peak"] <= 1.05 * result["ddp"]["peak"], role
    # The adapter and its moments, which the joiner gets, have 3.3 MB. The base has 84 MB, or 12 in 4 bits.
    assert result["survivor"]["bytes_to_host"] < 12e6
