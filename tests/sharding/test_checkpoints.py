"""Resume real sharded runs, and compare all that they store with plain PyTorch."""

from functools import partial

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file

from shoal._support.trees import map_tensors
from tests.sharding.resumed import Training

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(300),
    pytest.mark.filterwarnings("ignore:torch.distributed is .* in a single process"),
]
assert_close = partial(torch.testing.assert_close, atol=1e-10, rtol=0)


def train(steps):
    training = Training(is_sharded=False)
    for _ in range(steps):
        training.step(training.data)
    return training


def check_checkpoint(run_dir, steps):
    plain = train(steps)
    expected = {
        "model": plain.model.state_dict(),
        "optimizer.state": {str(i): s for i, s in plain.optimizer.state_dict()["state"].items()},
        "extra.average": plain.average.state_dict(),
        "extra.functions.saved.sums": plain.sums,
        "extra.late.value": plain.late,
    }
    stored = map_tensors(torch.zeros_like, expected)
    dcp.load(stored, checkpoint_id=run_dir / f"checkpoints/step-{steps:012d}", no_dist=True)
    assert_close(stored, expected)


def test_resumes_change_the_replica_size(run):
    launches = [
        "--workers 2 --replica-size 2",
        "--workers 1 --resume",
        "--workers 3 --replica-size 3 --resume",
    ]
    for number, options in enumerate(launches, 1):
        run.start(options, "resumed.py", EPOCHS=3 * number).wait()
        plain = train(3 * number)
        assert_close(load_file(run.directory / "run/model.safetensors"), plain.model.state_dict())
        assert_close(load_file(run.directory / "average.safetensors"), plain.average.state_dict())
    assert [event["step"] for event in run.events("resume")] == [3, 6]
    assert_close(load_file(run.directory / "second.safetensors"), train(2).model.state_dict())
    # A resume keeps the files that the first set-up wrote.
    assert_close(load_file(run.directory / "start.safetensors"), train(0).model.state_dict())
    check_checkpoint(run.directory / "run", 9)
    assert len(list(run.directory.glob("run/checkpoints/step-*9/frozen-*"))) == 3
