"""Gradients, optimizer state and weights match plain PyTorch on the global batch."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import shoal
from tests.fleet.small_fleet import classes, classifier
from tests.fleet.step.recipes import SAMPLES, Recipe, assert_same_state
from tests.support.threads import ThreadScript, run_workers
from tests.warm_start import run_shoal

MASK = (torch.arange(8) >= 4).float()[:, None]


def edit_gradients(model: Any) -> None:
    nn.utils.clip_grad_norm_(model.parameters(), 0.3)
    model[0].weight.grad = model[0].weight.grad * MASK
    model[0].bias.grad = None
    model[2].bias.grad.data.mul_(3)


def freeze_first(model: Any) -> nn.Module:
    model[0].requires_grad_(False)
    return model


def swap_frozen(model: Any, optimizer: Any, step: int) -> None:
    if step == 1:
        model[0].requires_grad_(True)
    if step == 3:
        model[-1].bias.requires_grad_(False)


def add_groups(model: Any, optimizer: Any, step: int) -> None:
    if parameter := {1: "weight", 4: "bias"}.get(step):
        added = getattr(model[0], parameter).requires_grad_(True)
        optimizer.add_param_group({"params": iter([added]), "lr": 0.01 * step})


def convolution() -> nn.Module:
    layers = nn.Conv2d(3, 4, 2), nn.Tanh(), nn.Conv2d(4, 2, 1), nn.Flatten(), nn.Linear(8, 3)
    return nn.Sequential(*layers).to(memory_format=torch.channels_last)


def images() -> tuple[Tensor, Tensor]:
    return torch.arange(SAMPLES * 27.0).sin().view(-1, 3, 3, 3), classes(SAMPLES)[1]


def tokens() -> tuple[Tensor, Tensor]:
    x, y = classes(SAMPLES)
    return (x.abs() * 100).long() % 40, y


def mostly_ignored() -> tuple[Tensor, Tensor]:
    x, y = classes(SAMPLES)
    return x, y.masked_fill(torch.arange(SAMPLES) % 7 > 0, -100)


def load_pretrained(model: Any) -> None:
    model.load_state_dict({name: value + 2 for name, value in model.state_dict().items()})
    model[1].eval()


class FunctionalEmbedding(nn.Embedding):
    def forward(self, x: Tensor) -> Tensor:
        return nn.functional.embedding(x, self.weight, sparse=True).mean(1)


def with_momentum(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def fused_adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)


def sparse_adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SparseAdam(model.parameters(), lr=0.01, eps=1e-4)


RECIPES = {
    "edits": Recipe(after_backward=edit_gradients),
    "unfreeze": Recipe(lambda: freeze_first(classifier()), before_forward=swap_frozen),
    "add_param_group": Recipe(
        optimizer=lambda model: with_momentum(model[2]),
        setup=freeze_first,
        before_forward=add_groups,
    ),
    "channels_last": Recipe(convolution, fused_adamw, images),
    "channels_last_after_init": Recipe(
        lambda: convolution().to(memory_format=torch.contiguous_format),
        fused_adamw,
        images,
        setup=lambda model: model.to(memory_format=torch.channels_last),
    ),
    "sparse_momentum": Recipe(
        lambda: nn.Sequential(nn.EmbeddingBag(40, 4, sparse=True), nn.Linear(4, 3)),
        with_momentum,
        tokens,
    ),
    "sparse_adam": Recipe(lambda: FunctionalEmbedding(40, 3), sparse_adam, tokens),
    "zero_weight": Recipe(data=mostly_ignored),
    "load_after_init": Recipe(lambda: classifier(norm=True), setup=load_pretrained),
    "load_in_step": Recipe(
        lambda: classifier(norm=True).eval(),
        before_forward=lambda model, optimizer, step: step == 0 and load_pretrained(model),
    ),
    "sync_batch_norm": Recipe(
        lambda: nn.SyncBatchNorm.convert_sync_batchnorm(classifier(norm=True)), data=mostly_ignored
    ),
}


def tolerance(name: str) -> float:
    """A weight other than the sample count is applied in two multiplications, which round."""
    return 1e-5 if RECIPES[name].data is mostly_ignored else 0.0


@pytest.mark.parametrize("name", RECIPES)
@pytest.mark.fast_cases(2)
def test_one_worker_with_a_resume(name: str, tmp_path: Path) -> None:
    recipe = RECIPES[name]
    recipe.train(epochs=2, run_dir=tmp_path)
    resumed = recipe.train(run_dir=tmp_path, resume=True)
    assert_same_state(resumed, recipe.train_plain(), tolerance(name))


@pytest.mark.parametrize("name", RECIPES)
@pytest.mark.fast_cases(1)
def test_several_workers_with_a_join_and_a_kill(name: str) -> None:
    recipe, script = RECIPES[name], ThreadScript(joins={2: 3}, kills={0: 4})
    if name == "sync_batch_norm":
        # A thread that is killed inside the forward pass would still run the loop's cleanup.
        script = ThreadScript(joins={2: 3}, failures={1: {1}}, leaves={0: 4})
    _, survivor, joiner = run_workers(3, partial(recipe.train, local_batch=4), script)
    assert_same_state(survivor, joiner)
    assert_same_state(joiner, recipe.train_plain(), 2e-5)


@pytest.mark.parametrize("name", [name for name in RECIPES if name != "unfreeze"])
@pytest.mark.fast_cases(2)
def test_one_worker_under_a_sync_rule(name: str) -> None:
    trained = RECIPES[name].train(sync=shoal.sync.Leader(sync_every=1, pull=0.1))
    assert_same_state(trained, RECIPES[name].train_plain(), tolerance(name))


@pytest.mark.parametrize("name", ["unfreeze", "sparse_adam", "zero_weight", "channels_last"])
@pytest.mark.fast_cases(1)
def test_accumulation_and_exact_sums(name: str) -> None:
    train = partial(RECIPES[name].train, local_batch=2)
    assert_same_state(train(), RECIPES[name].train_plain(), 2e-5)
    try:
        alone = train(deterministic=True)
        assert_same_state(alone, RECIPES[name].train_plain(), 2e-5)
        assert_same_state(alone, run_workers(2, partial(train, deterministic=True))[1])
    finally:
        torch.use_deterministic_algorithms(False)


def test_replacing_a_partial_gradient_is_rejected() -> None:
    recipe = Recipe(after_backward=lambda m: setattr(m[0].bias, "grad", m[0].bias.grad * 2))
    with pytest.raises(shoal.UsageError, match="sync_gradients"):
        recipe.train(local_batch=2)


@pytest.mark.parametrize(
    "name", ["Leader", "LocalSGD", "DiLoCo", "EASGD", "SlowMo", "Lookahead", "Downpour"]
)
@pytest.mark.fast_cases(1)
def test_unfreezing_under_a_sync_rule_equals_exchanging_from_the_start(name: str, tmp_path) -> None:
    # A round at the end of the shorter run would lack the outer step that the longer one takes there.
    period = 4 if name in ("DiLoCo", "SlowMo") else 3
    recipe, rule = RECIPES["unfreeze"], getattr(shoal.sync, name)(sync_every=period)
    expected = replace(recipe, model=classifier, setup=freeze_first).train(sync=rule)
    assert_same_state(recipe.train(sync=rule), expected, 1e-6)
    recipe.train(sync=rule, epochs=2, run_dir=tmp_path)
    assert_same_state(recipe.train(sync=rule, run_dir=tmp_path, resume=True), expected, 1e-6)


def test_powersgd_needs_freezing_to_follow_init() -> None:
    recipe, rule = RECIPES["unfreeze"], shoal.sync.PowerSGD()
    with pytest.raises(shoal.UsageError, match=r"0\.weight .* just after shoal\.init"):
        recipe.train(sync=rule)
    advised = replace(recipe, model=classifier, setup=freeze_first)
    assert_same_state(advised.train(sync=rule), recipe.train_plain())


def test_a_group_of_foreign_parameters_is_rejected() -> None:
    def add(model: Any, optimizer: Any, step: int) -> None:
        optimizer.add_param_group({"params": nn.Parameter(torch.zeros(1))})

    with pytest.raises(shoal.UsageError, match="not parameters of the model"):
        Recipe(before_forward=add).train()


# Every sample is the same, so averaging replicas must give the result of a single worker.
COMBINED = Recipe(
    convolution,
    lambda model: fused_adamw(model[2:]),
    lambda: tuple(part[[0] * 24] for part in images()),
    setup=freeze_first,
    before_forward=add_groups,
    after_backward=lambda model: setattr(model[-1].bias, "grad", None),
)
SCRIPT = """
import os, sys, torch
sys.path.insert(0, {root!r})
from shoal.sync import *
from tests.fleet.step.test_gradients import COMBINED
torch.save(COMBINED.train(local_batch=4, {options}), os.environ["SHOAL_WORKER"] + ".pt")
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("options", "flags"),
    [
        ("sync=LocalSGD(sync_every=2, warmup_steps=2)", []),
        ("sync=LocalSGD(sync_every=2)", ["--groups", "2"]),
    ],
    ids=["periodic", "groups"],
)
@pytest.mark.ci_cases("groups")
def test_two_processes_under_a_sync_rule(options: str, flags: list[str], tmp_path: Path) -> None:
    root = str(Path(__file__).parents[3])
    (tmp_path / "train.py").write_text(SCRIPT.format(root=root, options=options))
    done = run_shoal("run", "--workers", "2", "--no-report", *flags, "train.py", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    models = [torch.load(path, weights_only=False) for path in tmp_path.glob("*.pt")]
    assert len(models) == 2
    for model in models:
        assert_same_state(model, COMBINED.train_plain(), 2e-5)
        assert model[0].weight.is_contiguous(memory_format=torch.channels_last)
