"""An optimizer may hold frozen tensors that ``load_state_dict(assign=True)`` has taken out of the model."""

import pytest
import torch
from torch import nn

import shoal
from shoal.scaling import Unscaled
from shoal.sync import LocalSGD
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers

X = torch.ones(16, 2)


def build(device="cpu", replaced="0"):
    model = nn.Sequential(nn.Linear(2, 2, device=device).requires_grad_(False), nn.Linear(2, 2))
    nn.init.eye_(model[1].weight)
    nn.init.zeros_(model[1].bias)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    base = {f"{replaced}.weight": torch.eye(2), f"{replaced}.bias": torch.zeros(2)}
    model.load_state_dict(base, strict=False, assign=True)
    return model, optimizer


def update(model, optimizer, batches):
    for x in batches:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


def train(steps, device="cpu", **options):
    model, optimizer = build(device)
    with shoal.init(model, optimizer, **options) as fleet:
        return update(model, optimizer, fleet.steps(X, local_batch=2, max_steps=steps))


@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_a_resume_and_a_joiner_have_the_plain_loops_weights(device, tmp_path, caplog):
    expected = update(*build(device), X.split(2))
    train(4, device, run_dir=tmp_path)
    torch.testing.assert_close(train(8, device, run_dir=tmp_path, resume=True), expected)
    assert list_warnings(caplog) == []
    script = ThreadScript(joins={1: 3})
    for result in run_workers(
        2, lambda world: train(8, device, world=world, scaling=Unscaled()), script
    ):
        torch.testing.assert_close(result, expected)


def test_a_sync_rule_accepts_them(tmp_path):
    result = train(8, sync=LocalSGD(sync_every=2), run_dir=tmp_path)
    torch.testing.assert_close(result, update(*build(), X.split(2)))


def test_replaced_tensors_that_train_are_refused():
    with pytest.raises(shoal.UsageError, match="create the optimizer after that call"):
        shoal.init(*build(replaced="1"))


def test_one_that_gets_a_gradient_later_is_refused():
    model, optimizer = build()
    outside = optimizer.param_groups[0]["params"][0]
    with shoal.init(model, optimizer) as fleet:
        outside.requires_grad_(True)
        with pytest.raises(shoal.UsageError, match="now has a gradient"):
            update(
                lambda x: model(x @ outside), optimizer, fleet.steps(X, local_batch=2, max_steps=2)
            )
