"""The user's model keeps its behavior, types and state through training, saving and closing."""

from __future__ import annotations

import copy
import inspect
import pickle
from collections import OrderedDict
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from safetensors.torch import save_model
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

import shoal
from shoal.fleet.sync.rounds.flat import FlatWeights
from tests.fleet.small_fleet import classes, classifier
from tests.fleet.step.recipes import Recipe, assert_same_state
from tests.printed import list_warnings
from tests.support.threads import run_workers


def init(model: nn.Module, **options: Any) -> shoal.Fleet:
    return shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), **options)


class NormAct(nn.BatchNorm1d):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x).relu_()


def norm_act_model() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 8), NormAct(8, affine=False), nn.Linear(8, 3))


@pytest.mark.parametrize("mode", ["worker", "ghost:8", "sync"])
def test_a_batch_norm_subclass_keeps_its_forward(mode: str) -> None:
    recipe = Recipe(norm_act_model)
    assert_same_state(recipe.train(batch_norm=mode), recipe.train_plain())


def test_a_batch_norm_subclass_synchronizes_under_activation_checkpointing() -> None:
    def loss(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(checkpoint(model, x, use_reentrant=False), y)

    recipe = Recipe(norm_act_model, loss=loss)
    expected = list(recipe.train_plain().parameters())
    for model in run_workers(2, partial(recipe.train, local_batch=4, batch_norm="sync")):
        torch.testing.assert_close(list(model.parameters()), expected)


def test_sync_batch_norm_ignores_the_default_process_group(monkeypatch: pytest.MonkeyPatch) -> None:
    recipe = Recipe(lambda: nn.Sequential(nn.Linear(6, 3), nn.SyncBatchNorm(3, momentum=None)))
    expected = recipe.train_plain()
    monkeypatch.setattr(dist, "is_initialized", lambda: True)
    assert_same_state(run_workers(2, partial(recipe.train, local_batch=4))[1], expected, 2e-5)


def test_sync_batch_norm_warns_where_it_cannot_synchronize(
    caplog: pytest.LogCaptureFixture,
) -> None:
    init(nn.SyncBatchNorm(2), sync=shoal.sync.Leader(sync_every=64, pull=0.1)).close()
    assert "SyncBatchNorm" in caplog.text


def test_running_statistics_may_have_several_dtypes() -> None:
    recipe = Recipe(
        lambda: nn.Sequential(nn.BatchNorm1d(6), nn.BatchNorm1d(6).double()),
        loss=lambda model, x, y: F.cross_entropy(model[1](model[0](x).double()), y),
    )
    assert_same_state(recipe.train(), recipe.train_plain())


def test_running_statistics_may_be_removed_after_init() -> None:
    def remove(model: Any) -> None:
        model[1].running_mean = model[1].running_var = None

    recipe = Recipe(lambda: classifier(norm=True), setup=remove)
    assert_same_state(recipe.train(), recipe.train_plain())


class DictOutput(OrderedDict[str, Tensor]):
    @property
    def logits(self) -> Tensor:
        return self["logits"]


@dataclass(frozen=True)
class DataclassOutput:
    logits: Tensor


@pytest.mark.parametrize("kind", [DictOutput, DataclassOutput])
def test_outputs_and_batches_keep_their_type(kind: Any) -> None:
    class Model(nn.Linear):
        def forward(self, x: Tensor) -> Any:
            return kind(logits=super().forward(x))

    with init(model := Model(2, 2), precision="bf16"):
        output = model(torch.ones(2))
    assert type(output) is kind and output.logits.dtype == torch.float32


class Module(nn.Sequential):
    def training_step(self, x: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(self[0](x), y)


def test_bf16_covers_training_step_and_warns_if_bypassed(caplog: pytest.LogCaptureFixture) -> None:
    recipe = Recipe(lambda: Module(nn.Linear(6, 3)), loss=lambda m, x, y: m.training_step(x, y))
    explicit = replace(recipe, loss=torch.autocast("cpu", torch.bfloat16)(Module.training_step))
    assert_same_state(recipe.train(precision="bf16"), explicit.train_plain())
    assert_same_state(explicit.train(precision="bf16"), explicit.train_plain())
    assert list_warnings(caplog) == []
    replace(recipe, loss=Module.training_step).train(precision="bf16")
    assert "had no effect" in caplog.text


def test_a_float16_model_trains_as_in_torch_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    recipe = Recipe(lambda: classifier().half(), loss=lambda m, x, y: m(x.half()).square().mean())
    assert_same_state(recipe.train(), recipe.train_plain())
    assert "loss scaling" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["worker", "ghost:4"])
@pytest.mark.parametrize("before_init", [False, True])
def test_compile_needs_no_graph_break(mode: str, before_init: bool) -> None:
    torch.compiler.reset()
    model, (x, _) = norm_act_model(), classes(8)
    compile_ = partial(torch.compile, model, backend="eager", fullgraph=True)
    wrapped = compile_() if before_init else model
    with init(wrapped, precision="bf16", batch_norm=mode):
        assert torch.equal((wrapped if before_init else compile_())(x), model(x))


@pytest.mark.parametrize("sync", [None, shoal.sync.Leader(sync_every=64, pull=0.1)])
def test_copies_and_closed_models_have_no_trace_of_shoal(sync: Any, tmp_path: Path) -> None:
    plain, (x, _) = classifier(norm=True), classes(8)
    model = copy.deepcopy(plain)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(model, optimizer, precision="bf16", batch_norm="ghost:2", sync=sync):
        assert type(model[1]) is nn.BatchNorm1d
        assert inspect.signature(model.forward) == inspect.signature(plain.forward)
        assert b"shoal" not in pickle.dumps((model, optimizer))
        assert torch.equal(copy.deepcopy(model)(x), plain(x))
    assert [set(vars(m)) for m in model.modules()] == [set(vars(m)) for m in plain.modules()]
    assert "add_param_group" not in vars(optimizer)
    model(x).sum().backward()
    optimizer.step()
    save_model(model, str(tmp_path / "model.safetensors"))


class Versioned(nn.Linear):
    """Has a version, extra state, and infinite entries that are not divergence."""

    _version = 2

    def __init__(self) -> None:
        super().__init__(6, 3)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(3))
        self.transitions = nn.Parameter(self.mask.clone())
        self.calls = 0

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        return super().forward(x) / self.calls

    def get_extra_state(self) -> dict[str, int]:
        return {"calls": self.calls}

    def set_extra_state(self, state: dict[str, int]) -> None:
        self.calls = state["calls"]

    def _load_from_state_dict(self, state: Any, prefix: str, metadata: Any, *rest: Any) -> None:
        assert metadata["version"] == 2
        super()._load_from_state_dict(state, prefix, metadata, *rest)


@pytest.mark.parametrize("options", [{}, {"sync": shoal.sync.Leader(sync_every=1)}])
def test_versions_extra_state_and_infinities_survive_a_resume(options: Any, tmp_path: Path) -> None:
    def make() -> Versioned:
        model = Versioned()
        model.transitions.requires_grad_(not options)
        return model

    steps: list[int] = []
    recipe = Recipe(make, before_forward=lambda model, optimizer, step: steps.append(step))
    recipe.train(epochs=1, run_dir=tmp_path, **options)
    resumed = recipe.train(run_dir=tmp_path, resume=True, **options)
    assert steps == list(range(9))
    assert_same_state(resumed, recipe.train_plain())


def test_sync_rules_leave_cudnn_rnn_weights_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    model = nn.GRU(2, 2)
    addresses = [p.data_ptr() for p in model.parameters()]
    monkeypatch.setattr(nn.Parameter, "is_cuda", True)
    flat = FlatWeights(model)
    flat.write(torch.ones_like(flat.x))
    assert [p.data_ptr() for p in model.parameters()] == addresses
    assert all(p.eq(1).all() for p in model.parameters())
