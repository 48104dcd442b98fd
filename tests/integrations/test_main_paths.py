"""The Accelerator equals Accelerate's through a kill and a join. Its other tests are slow.

Accelerate is imported inside the test, so that only one of pytest's processes pays for it.
"""

import pytest

from tests.integrations.support import SCRIPTS, assert_close, survivors

SCRIPT = SCRIPTS["kill and join"]
FLEET = {"batch_policy": "constant:8"}


@pytest.fixture(autouse=True)
def isolate(tmp_path, monkeypatch):
    from accelerate.state import AcceleratorState

    monkeypatch.chdir(tmp_path)
    AcceleratorState._reset_state(reset_partial_state=True)
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


def test_accelerate():
    from tests.integrations.test_accelerate import train

    def worker(world):
        return train({"world": world, **FLEET}, accumulation=2)[0]

    expected, _ = train(accumulation=2)
    for result in survivors(3, worker, SCRIPT):
        assert_close(result, expected)
