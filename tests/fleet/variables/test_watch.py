"""A run names the modules, optimizers and tensors that it would lose, and leaves the rest to the check."""

import copy
import re
import types
import weakref

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

import shoal
from tests.printed import list_warnings

X = torch.arange(16.0).view(8, 2) / 16


class Centered(nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
        self.center = torch.zeros(2)
        self.register_buffer("mean", torch.zeros(2))

    def forward(self, x):
        self.center = self.center + x.mean(0)
        self.mean += x.mean(0)
        return super().forward(x)


def start(model=None, **options):
    torch.manual_seed(0)
    model = nn.Linear(2, 2) if model is None else model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    return model, optimizer, shoal.init(model, optimizer, **options)


def run_steps(fleet, model, after_step, steps=4):
    with fleet:
        for x in fleet.steps(X, local_batch=2, max_steps=steps):
            loss = model(x).square().mean()
            fleet.backward(loss)
            fleet.step()
            after_step(loss)


def reported(caplog):
    return sorted(re.findall("Training changes (.*?), which", str(list_warnings(caplog))))


def train_with_state(steps, lines=(), **options):
    model, _, fleet = start(**options)
    average = AveragedModel(model)
    shadow = {name: p.detach().clone() for name, p in model.named_parameters()}
    critic = nn.Linear(2, 2)
    trainer = types.SimpleNamespace(optimizers=[torch.optim.Adam(critic.parameters())])
    for line in lines:
        exec(line, dict(locals()))

    def update(_):
        average.update_parameters(model)
        for name, parameter in model.named_parameters():
            shadow[name].lerp_(parameter.detach(), 0.5)
        critic(X).sum().backward()
        trainer.optimizers[0].step()
        trainer.optimizers[0].zero_grad()

    run_steps(fleet, model, update, steps)
    return average.state_dict(), shadow, critic.state_dict()


def test_each_object_is_named_once_and_its_line_carries_it(tmp_path, caplog):
    expected = train_with_state(4, run_dir=tmp_path / "first")
    assert reported(caplog) == ["average", "critic", "shadow", "trainer.optimizers[0]"]
    lines = re.findall(r"`(fleet\.register.*?)`", caplog.text)
    caplog.clear()
    options = {"run_dir": tmp_path / "second", "resume": True}
    train_with_state(2, lines, **options)
    torch.testing.assert_close(train_with_state(4, lines, **options), expected)
    assert list_warnings(caplog) == []


def test_the_option_makes_it_an_error_or_turns_it_off(tmp_path, caplog):
    with pytest.raises(shoal.UsageError, match="Training changes average"):
        train_with_state(2, unregistered_state="error")
    train_with_state(2, run_dir=tmp_path, unregistered_state="ignore")
    train_with_state(2)  # It can be neither joined nor resumed.
    assert list_warnings(caplog) == []


def test_a_replaced_tensor_needs_two_functions_and_is_not_kept_alive(tmp_path, caplog):
    model, _, fleet = start(Centered(), run_dir=tmp_path)
    best = None

    def update(_):
        nonlocal best
        old = best and weakref.ref(best["weight"])
        best = copy.deepcopy(model.state_dict())
        assert old is None or old() is None

    run_steps(fleet, model, update)
    assert reported(caplog) == ["best", "model.center"]
    assert "fleet.register(name, save=..., load=...)" in caplog.text


def test_numbers_losses_aliases_and_saved_or_ignored_tensors_get_no_warning(tmp_path, caplog):
    model, optimizer, fleet = start(run_dir=tmp_path)
    state = types.SimpleNamespace(steps=0, losses=[], total=torch.zeros(()), checkpoint=None)
    saved, listed, ignored = torch.zeros(99), torch.zeros(3), torch.zeros(3)
    weights = list(model.state_dict().values())
    fleet.register("both", save=lambda: [saved.clone(), listed.tolist()], load=id)
    fleet.ignore_state("ignored")

    def update(loss):
        state.steps += 1
        state.losses.append(loss.detach())
        state.total += loss.detach()
        state.checkpoint = [model.state_dict(), optimizer.state_dict(), weights]
        for factor, tensor in enumerate((saved, listed, ignored), 1):
            tensor += factor

    run_steps(fleet, model, update)
    assert list_warnings(caplog) == []
