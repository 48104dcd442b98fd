"""An all-reduce run loads none of the code for rounds."""

import subprocess
import sys

import pytest

import shoal.sync

_TRAIN = """
import sys, torch, shoal
import shoal.distributed.elastic.world

model = torch.nn.Linear(2, 1)
with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1)) as fleet:
    for epoch in fleet.epochs(1):
        for x in fleet.batches(torch.ones(4, 2), local_batch=2):
            fleet.backward(model(x).mean())
            fleet.step()
        fleet.evaluate(torch.ones(4, 2), lambda model, x: {"sum": (model(x).sum(), len(x))})
    fleet.save("model.safetensors")
print(*sys.modules)
"""


@pytest.mark.slow
@pytest.mark.release_check
def test_an_all_reduce_run_imports_no_rounds(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", _TRAIN], cwd=tmp_path, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    loaded = set(done.stdout.split())
    rules = {rule.__module__ for rule in shoal.sync.RULES.values()}
    assert loaded & rules == {"shoal.sync.allreduce"}
    strategies = [f"strategies.{name}" for name in ("periodic", "asynchronous", "hierarchical")]
    unwanted = tuple(f"shoal.fleet.{name}" for name in ("sync", *strategies))
    assert not [name for name in loaded if name.startswith(unwanted)]


def test_every_exported_name_and_module_is_an_attribute():
    assert all(hasattr(shoal.sync, name) for name in shoal.sync.__all__)
    assert set(shoal.sync.__all__) <= set(dir(shoal.sync))
    assert shoal.sync.__getattr__("leader").Leader is shoal.sync.Leader
    assert not hasattr(shoal.sync, "Missing")
