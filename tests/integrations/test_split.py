"""Under ``split:N``, shoal's Accelerator equals Accelerate's in one process with the whole batch."""

import pytest
from accelerate.state import AcceleratorState
from torch import nn

from tests.integrations import test_accelerate
from tests.integrations.support import assert_close, survivors
from tests.printed import list_warnings
from tests.support.threads import ThreadScript

pytestmark = pytest.mark.slow
# Two, one, two and then three workers, whose shares of 8 samples are unequal.
SCRIPT = ThreadScript(kills={0: 3}, joins={2: 6, 3: 9})


@pytest.fixture(autouse=True)
def isolate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    AcceleratorState._reset_state(reset_partial_state=True)
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


def split(world, accumulation):
    return {"world": world, "batch_policy": f"split:{8 * accumulation}"}


@pytest.mark.parametrize("accumulation", [1, 2])
def test_accelerate_weights_unequal_batches(accumulation):
    def train(fleet, batch_size):
        accelerator, model, optimizer, loader, *_ = test_accelerate.prepare(
            fleet, accumulation=accumulation, batch_size=batch_size
        )
        for _ in range(3) if fleet is None else accelerator.epochs(3):
            for x, y in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(nn.functional.mse_loss(model(x), y))
                    optimizer.step()
                    optimizer.zero_grad()
        accelerator.end_training()
        return model.weight

    expected = train(None, 8)
    for result in survivors(4, lambda world: train(split(world, accumulation), 4), SCRIPT):
        assert_close(result, expected)


def test_a_constant_batch_warns_about_accelerates_registered_objects(caplog):
    accelerator, model, optimizer, loader, *_ = test_accelerate.prepare(
        {"batch_policy": "constant:8"}
    )
    accelerator.register_for_checkpointing(nn.Linear(1, 1))
    for _ in accelerator.epochs(1):
        for x, y in loader:
            accelerator.backward(nn.functional.mse_loss(model(x), y))
            optimizer.step()
    accelerator.end_training()
    (warning,) = list_warnings(caplog)
    assert f"runs the loop's body at {__file__}:" in warning
