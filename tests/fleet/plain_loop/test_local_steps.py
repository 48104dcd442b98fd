"""A plain loop under a sync rule, in one process. ``test_sync_rules.py`` has the cases with several."""

import copy
import math

import pytest
import torch
from torch import nn

import shoal
from shoal.fleet.sync.rounds.accumulation import Accumulation, Update
from shoal.scaling import Linear
from shoal.sync import DiLoCo, Leader, PowerSGD

X = torch.randn(48, 3, generator=torch.Generator().manual_seed(0))


def build():
    torch.manual_seed(0)
    model = nn.Linear(3, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def train(sync, *, accumulation, is_plain, **options):
    model, optimizer = build()
    local_batch = 4 if is_plain else 4 * accumulation
    with shoal.init(model, optimizer, sync=sync, seed=0, **options) as fleet:
        for _ in fleet.epochs(2):
            for i, x in enumerate(fleet.batches(X, local_batch=local_batch)):
                loss = model(x).square().mean()
                if not is_plain:
                    fleet.backward(loss)
                    fleet.step()
                    continue
                (loss / accumulation).backward()
                if (i + 1) % accumulation == 0:
                    optimizer.step()
                    optimizer.zero_grad()
    return model.state_dict()


@pytest.mark.parametrize("accumulation", [1, 3])
@pytest.mark.parametrize(
    "options", [{}, {"scaling": Linear(reference_batch=8)}], ids=["", "scaled"]
)
def test_the_period_and_the_scaling_rule_count_updates(accumulation, options):
    plain, explicit = (
        train(DiLoCo(sync_every=3), accumulation=accumulation, is_plain=is_plain, **options)
        for is_plain in (True, False)
    )
    torch.testing.assert_close(plain, explicit)


def test_the_score_is_the_loss_of_the_update_without_the_scalers_factor():
    model, optimizer = build()
    scaler = torch.amp.GradScaler("cpu")
    losses = []
    with shoal.init(model, optimizer, sync=Leader()) as fleet:
        for i, x in enumerate(fleet.steps(X, local_batch=4, max_samples=120)):
            if i == 6:
                scores = list(fleet._rounds.score.losses)
            loss = model(x).square().mean() * (math.nan if i == 5 else 1)
            losses.append(loss.item())
            scaler.scale(loss / 2).backward()
            if i % 2:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
    expected = [sum(losses[i : i + 2]) / 2 for i in (0, 2, 4)]
    assert scores == pytest.approx(expected, nan_ok=True)
    assert all(parameter.isfinite().all() for parameter in model.parameters())


def test_an_update_that_the_scaler_skips_is_no_accumulation():
    model, optimizer = build()
    initial = copy.deepcopy(model.state_dict())
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127)
    with shoal.init(model, optimizer, sync=Leader()) as fleet:
        for x in fleet.steps(X, local_batch=4, max_steps=3):
            optimizer.zero_grad()
            scaler.scale(1000 * model(x).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
        assert fleet._rounds.steps == 3
    assert scaler.get_scale() == 2.0**124
    torch.testing.assert_close(model.state_dict(), initial)


def test_a_resume_continues_with_the_rule_and_the_scaler(tmp_path):
    def run(epochs, directory, **options):
        model, optimizer = build()
        scaler = torch.amp.GradScaler("cpu", growth_interval=2)
        options |= {"sync": DiLoCo(sync_every=3), "seed": 0, "run_dir": tmp_path / directory}
        with shoal.init(model, optimizer, **options) as fleet:
            for _ in fleet.epochs(epochs):
                for i, x in enumerate(fleet.batches(X, local_batch=4)):
                    scaler.scale(model(x).square().mean() / 3).backward()
                    if i % 3 == 2:
                        scaler.step(optimizer)
                        scaler.update()
                        optimizer.zero_grad()
        return model.state_dict(), scaler.get_scale()

    run(1, "resumed")
    torch.testing.assert_close(run(2, "resumed", resume=True), run(2, "whole"))


def test_a_rule_that_exchanges_gradients_refuses_a_second_backward_pass():
    model, optimizer = build()
    with (
        shoal.init(model, optimizer, sync=PowerSGD()) as fleet,
        pytest.raises(shoal.UsageError, match="--sync diloco"),
    ):
        for x in fleet.steps(X, local_batch=4, max_steps=2):
            model(x).mean().backward()
            model(x).mean().backward()


def test_a_short_update_scores_like_a_full_one():
    accumulation = Accumulation()
    updates = [
        accumulation.add(loss=0.5, samples=4, has_update=has_update)
        for has_update in (False, False, True, True)
    ]
    assert updates == [None, None, Update(1.5, 12), Update(1.5, 4)]


def test_a_skipped_batch_is_a_step_only_without_accumulation():
    accumulation = Accumulation()
    assert accumulation.add(loss=0.0, samples=0, has_update=False) == Update()
    accumulation.add(loss=0.5, samples=4, has_update=False)
    assert accumulation.add(loss=0.0, samples=0, has_update=False) is None


def test_a_script_that_never_steps_its_optimizer_still_has_rounds():
    accumulation = Accumulation()
    updates = [accumulation.add(loss=1.0, samples=1, has_update=False) for _ in range(512)]
    assert [update.samples for update in updates if update] == [256, 256]
