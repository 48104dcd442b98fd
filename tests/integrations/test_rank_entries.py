"""What only one rank updates in an Accelerator's state survives the loss of that rank."""

from pathlib import Path

import pytest
import torch
from accelerate.state import AcceleratorState
from torch import nn
from torch.utils.data import DataLoader

from shoal.integrations.accelerate import Accelerator
from shoal.ports.accelerate import accelerator as accelerate_adapter
from tests.printed import list_printed
from tests.support.threads import Ended, ThreadScript, run_workers

pytestmark = pytest.mark.slow
# Two workers take 6 steps per epoch.
DATA = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))
STEPS = list(range(1, 19))
# The survivor becomes rank 0, and a new worker joins later.
LOSS_OF_RANK_0 = ThreadScript(kills={0: 10}, joins={2: 14})


@pytest.fixture(autouse=True)
def isolate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    AcceleratorState._reset_state(reset_partial_state=True)
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


class Tally:
    """Every rank counts the steps, and only rank 0 lists them."""

    def __init__(self, size=1):
        self.state = {"count": 0, "primary": {"steps": []}, "total": torch.zeros(size)}

    def add(self, is_primary):
        self.state["count"] += 1
        if is_primary:
            self.state["primary"]["steps"].append(self.state["count"])
            self.state["total"] += 1

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.eye(3))

    def forward(self, labels):
        return {"loss": (labels @ self.weight).square().mean()}

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


def accelerate(world, uses_hooks, size=1, is_equal=False, calls=None):
    accelerator = Accelerator(cpu=True, shoal={"world": world})
    tally, model = Tally(size), Regression()

    def save(models, weights, directory):
        if calls is not None:
            calls.add(tally.state["count"])
        if accelerator.is_main_process:
            torch.save(tally.state, Path(directory, "tally.pt"))

    def load(models, directory):
        tally.state = torch.load(Path(directory, "tally.pt"))

    if uses_hooks:
        accelerator.register_save_state_pre_hook(save)
        accelerator.register_load_state_pre_hook(load)
    else:
        accelerator.register_for_checkpointing(tally)
    model, optimizer, loader = accelerator.prepare(
        model, model.configure_optimizers(), DataLoader(DATA, 2)
    )
    for _ in accelerator.epochs(3):
        for batch in loader:
            accelerator.backward(model(batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            tally.add(is_equal or accelerator.is_main_process)
    return tally.state


def accelerate_object(world, **options):
    return accelerate(world, uses_hooks=False, **options)


def accelerate_hooks(world, **options):
    return accelerate(world, uses_hooks=True, **options)


@pytest.mark.parametrize("train", [accelerate_object, accelerate_hooks])
def test_what_only_rank_0_updates_survives_it(train):
    lost, primary, joiner = run_workers(3, train, LOSS_OF_RANK_0)
    assert lost == Ended("killed")
    assert primary["count"] == joiner["count"] >= len(STEPS)
    assert primary["primary"]["steps"] == list(range(1, primary["count"] + 1))
    # Every rank loads rank 0's result of the hooks.
    if train is accelerate_object:
        assert joiner["primary"]["steps"] == []


@pytest.mark.parametrize("train", [accelerate_object, accelerate_hooks])
def test_a_large_entry_that_differs_is_reported_before_any_failure(train, caplog):
    run_workers(2, lambda world: train(world, size=2**19))
    (warning,) = [m for m in list_printed(caplog) if "between ranks" in m]
    assert "too large to be copied at every step" in warning
    assert ("Tally['total']" if train is accelerate_object else "save hooks") in warning


def test_hooks_that_agree_run_rarely_and_cause_no_warning(caplog):
    calls = set()
    run_workers(2, lambda world: accelerate_hooks(world, is_equal=True, calls=calls))
    assert calls == {1, 2, 4, 8, 16} | {6, 7, 12, 13}
    assert not [m for m in list_printed(caplog) if "hooks" in m]


def test_a_new_rank_0_says_that_the_hooks_of_a_large_model_were_not_copied(caplog, monkeypatch):
    monkeypatch.setattr(accelerate_adapter, "_MAX_COMPARED_BYTES", 0)
    run_workers(3, accelerate_hooks, LOSS_OF_RANK_0)
    assert sum("is the new rank 0" in m for m in list_printed(caplog)) == 1
