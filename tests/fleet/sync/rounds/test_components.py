"""Unit tests for triggers, flat weights, local steps and probes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import shoal
from shoal.distributed.base import Membership, SyncMetadata, SyncPoint
from shoal.distributed.single import SingleWorld
from shoal.errors import UsageError
from shoal.fleet.optim.scaling import RateScaling
from shoal.fleet.state.progress import TrainingProgress
from shoal.fleet.step.buffers import RunningStatistics
from shoal.fleet.step.executor import StepSettings
from shoal.fleet.step.local import LocalProgress, LocalStepExecutor
from shoal.fleet.step.plan import StepPlan
from shoal.fleet.strategies.factory import RoundOptions
from shoal.fleet.sync.rounds.exchange import FleetExchange, worker_number
from shoal.fleet.sync.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.sync.rounds.parameter_server import ParameterServer
from shoal.fleet.sync.rounds.score import ProbeScorer
from shoal.fleet.sync.rounds.transport import ChainTransport
from shoal.fleet.sync.rounds.trigger import TotalCountTrigger
from shoal.scaling import Unscaled
from shoal.sync import (
    EAMSGD,
    EASGD,
    RULES,
    SGP,
    DiLoCo,
    Downpour,
    Independent,
    Leader,
    LocalSGD,
    PowerSGD,
    Pull,
    Stacked,
    SyncRule,
)
from shoal.sync.policies import AuxiliaryState, merge_momentum
from shoal.sync.traffic import TrafficLog


def check_trigger(name: str, rule: Any) -> None:
    RoundOptions(trigger=name).check(rule, SingleWorld(), has_groups=False)


def test_worker_numbers_are_unique() -> None:
    names = [f"{head}{n}" for head in ("w", "x", "node", "a") for n in range(200)]
    numbers = [worker_number(name) for name in names]
    assert len(set(numbers)) == len(names)
    assert all(isinstance(number, int) and number >= 0 for number in numbers)
    assert worker_number("rank7") == worker_number("w7") == 7


def test_a_leaders_weights_enter_each_host_once() -> None:
    """All workers use the same order, and bytes are counted by link class."""
    hosts = {"w0": "a", "w1": "a", "x0": "b", "x1": "c", "x2": "b"}
    names = tuple(hosts)
    notes: dict[str, SyncMetadata] = {
        n: {"address": f"{host}:{7 + i}"} for i, (n, host) in enumerate(hosts.items())
    }
    lines: list[list[int]] = []

    class Told(ChainTransport):
        def broadcast(
            self, row: Tensor, line: Sequence[int], sync_point: SyncPoint, key: str
        ) -> Tensor:
            lines.append(list(line))
            return row

    for rank in range(5):
        world, traffic = SingleWorld(), TrafficLog(nodes={})
        exchange = FleetExchange(
            world,
            SyncPoint(Membership(names=names, ranks=(rank,), token="t"), notes),
            transport=Told(world),
            server_state=ParameterServer(),
            joiners=frozenset(),
            wire="full",
            traffic=traffic,
            key="k",
        )
        exchange.from_workers(torch.ones(1, 25), (2,) * 5)
        assert traffic.payload_bytes == {"intra": 200, "inter": 200}
    assert lines == [[2, 4, 0, 1, 3]] * 5


def test_every_rule_supports_the_fixed_trigger() -> None:
    for rule in RULES.values():
        check_trigger("fixed", rule())


@pytest.mark.parametrize(
    "rule",
    [PowerSGD(), LocalSGD(warmup_steps=3), EAMSGD(), DiLoCo(fragments=2), DiLoCo(delay=1)],
    ids=repr,
)
def test_rules_that_act_in_every_step_need_equal_numbers_of_steps(rule: SyncRule[Any]) -> None:
    with pytest.raises(UsageError, match=r"same number of steps.*'fixed'"):
        check_trigger("total-count", rule)


def test_other_rules_support_total_count() -> None:
    for rule in (Leader(), LocalSGD(), Independent()):
        check_trigger("total-count", rule)
    with pytest.raises(UsageError, match="got 'sometimes'"):
        check_trigger("sometimes", Leader())


def test_background_needs_a_leader_or_a_parameter_server() -> None:
    for rule in (Leader(), Independent(), EASGD(), EAMSGD(), Downpour()):
        check_trigger("background", rule)
    for rule in (LocalSGD(), PowerSGD(), SGP(), EASGD(synchronous=True)):
        with pytest.raises(UsageError, match=r"runs a background round alone"):
            check_trigger("background", rule)


def test_total_count_is_due_at_workers_times_the_period() -> None:
    trigger, rounds = TotalCountTrigger(None), FakeRounds(Leader(sync_every=8, global_sync_every=8))
    assert not trigger.is_due(rounds, [8, 8, 7], before=3)
    assert trigger.is_due(rounds, [20, 2, 2], before=3)
    assert trigger.is_due(rounds, [10, 6], before=3), "one of three is lost: two are waited for"
    assert not trigger.is_due(rounds, [], before=3)
    assert trigger.lease_steps(rounds, 64) == 16
    assert TotalCountTrigger(None).lease_steps(FakeRounds(Independent()), 64) == 64


def test_total_count_target_excludes_the_steps_since_the_last_round() -> None:
    counter = FakeStepCounter()
    TotalCountTrigger(counter).begin(
        FakeRounds(Leader(sync_every=64)), "key", {"w0": 12, "w1": 100, "w2": 3}
    )
    assert counter.target == 3 * 64 - 115


class FakeRounds:
    """The driver state that a trigger reads."""

    def __init__(self, rule: SyncRule[Any]) -> None:
        self.rule, self.since = rule, 0


class FakeStepCounter:
    """Records the target of the current round."""

    def begin_round(self, key: str, target: int, members: Sequence[str] = ()) -> None:
        self.target = target


def small() -> nn.Sequential:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))


def test_parameters_are_views_of_one_vector() -> None:
    model = small()
    before = {name: p.detach().clone() for name, p in model.named_parameters()}
    frozen = model[2].bias
    frozen.requires_grad_(False)
    flat = FlatWeights(model)
    assert flat.flat.numel() == sum(p.numel() for p in model.parameters()) - 2
    assert flat.layout == [p.shape for p in model.parameters() if p.requires_grad]
    for name, parameter in model.named_parameters():
        assert torch.equal(parameter, before[name]), name
    flat.write(torch.arange(flat.flat.numel(), dtype=torch.float32).unsqueeze(0))
    assert model[0].weight.flatten().tolist() == [float(n) for n in range(12)]
    assert torch.equal(model[2].bias, before["2.bias"]), "what is not trained is not exchanged"
    with torch.no_grad():
        model[0].weight.mul_(2)
    assert flat.x[0, 5].item() == 10.0


def test_reassigned_parameter_storage_is_flattened_again() -> None:
    model = small()
    flat = FlatWeights(model)
    model[0].weight.data = torch.full((4, 3), 7.0)
    assert flat.x[0, :12].tolist() == [7.0] * 12
    flat.write(torch.zeros_like(flat.x))
    assert not model[0].weight.any()


def test_writing_the_current_weights_is_a_no_op() -> None:
    flat = FlatWeights(small())
    x = flat.x
    before = x.clone()
    flat.write(x)
    assert torch.equal(flat.x, before)


def test_gradients_travel_as_one_row() -> None:
    model = small()
    flat = FlatWeights(model)
    assert not flat.gradients().any(), "zeros where there are none"
    model[0](torch.ones(5, 3)).sum().backward()
    gradients = flat.gradients()
    assert gradients[0, :12].tolist() == [5.0] * 12 and not gradients[0, 16:].any()
    flat.write_gradients(gradients + 1)
    assert model[0].weight.grad is not None and model[2].weight.grad is not None
    assert model[0].weight.grad.flatten().tolist() == [6.0] * 12
    assert model[2].weight.grad.flatten().tolist() == [1.0] * 8


def test_no_parameters_and_mixed_dtypes_are_rejected() -> None:
    model = small()
    for parameter in model.parameters():
        parameter.requires_grad_(False)
    with pytest.raises(UsageError, match="no parameter requires a gradient"):
        FlatWeights(model)
    mixed = small()
    mixed[2].double()
    with pytest.raises(UsageError, match=r"one device and one dtype"):
        FlatWeights(mixed)


def test_momentum_and_statistics_are_carried_as_rows() -> None:
    model = small()
    optimizer = torch.optim.Adam(model.parameters())
    flat = FlatWeights(model)
    assert not AuxiliaryStateView(flat, optimizer, RunningStatistics(model)).read().momentum
    model(torch.randn(6, 3)).sum().backward()
    optimizer.step()
    auxiliary = AuxiliaryStateView(flat, optimizer, RunningStatistics(model))
    carried = auxiliary.read()
    kinds = {name.split(".", 1)[1] for name in carried.momentum}
    assert kinds == {"exp_avg", "exp_avg_sq", "step"}
    kept = ["0.running_mean", "0.running_var", "0.num_batches_tracked"]
    assert list(carried.statistics) == kept
    assert all(value.shape[0] == 1 for value in carried.momentum.values())
    moved = optimizer.state[model[0].weight]["exp_avg"].clone()
    mean, count = model[1].running_mean.clone(), model[1].num_batches_tracked.clone()
    auxiliary.take(
        AuxiliaryState(
            momentum={name: value * 2 for name, value in carried.momentum.items()},
            statistics={name: value + 1 for name, value in carried.statistics.items()},
            slow_momentum={"0.exp_avg": torch.ones(1)},
        )
    )
    assert torch.equal(optimizer.state[model[0].weight]["exp_avg"], moved * 2)
    assert torch.equal(model[1].running_mean, mean + 1)
    assert torch.equal(model[1].num_batches_tracked, count + 1)
    other = AuxiliaryStateView(flat, optimizer, RunningStatistics(model))
    other.load_state_dict(auxiliary.state_dict())
    assert list(other.read().slow_momentum) == ["0.exp_avg"]


@pytest.mark.parametrize(
    ("kind", "scale"), [(torch.optim.Rprop, "step_size"), (torch.optim.NAdam, "mu_product")]
)
def test_state_not_initialized_to_zero_is_not_momentum(
    kind: type[torch.optim.Optimizer], scale: str
) -> None:
    model = small()
    optimizer, flat = kind(model.parameters(), lr=0.01), FlatWeights(model)  # type: ignore[call-arg]
    for _ in range(2):
        model(torch.randn(6, 3)).square().sum().backward()
        optimizer.step()
    auxiliary, state = (
        AuxiliaryStateView(flat, optimizer, RunningStatistics(model)),
        optimizer.state,
    )
    carried, before = auxiliary.read(), state[model[0].weight][scale].clone()
    pull = Pull(toward="workers", fraction=0.1, rows=(0,), sources=(1, 1))
    gone = merge_momentum("reset", carried.momentum, pull, Stacked(1))
    assert gone and all(not value.any() for value in gone.values())
    auxiliary.take(replace(carried, momentum=gone))
    assert torch.equal(state[model[0].weight][scale], before), (
        "a step of size 0 would train nothing"
    )
    assert not state[model[0].weight]["step"].any()
    state[model[0].weight][scale].fill_(float("nan"))
    auxiliary.take(auxiliary.read())
    start = 0.01 if scale == "step_size" else 1.0
    assert state[model[0].weight][scale].unique().tolist() == pytest.approx([start])


@pytest.mark.parametrize(
    "kind",
    [torch.optim.NAdam, torch.optim.Rprop, torch.optim.ASGD, torch.optim.Adam],
    ids=lambda kind: kind.__name__,
)
def test_parameter_first_used_by_peers_can_be_trained_locally(
    kind: type[torch.optim.Optimizer],
) -> None:
    """Receiving its momentum must leave the optimizer state complete."""
    model, plain = small(), small()
    optimizer, flat = kind(model.parameters(), lr=0.01), FlatWeights(model)  # type: ignore[call-arg]
    auxiliary = AuxiliaryStateView(flat, optimizer, RunningStatistics(model))
    model[0](torch.ones(5, 3)).sum().backward()
    optimizer.step()
    auxiliary.expect(auxiliary.buffer_names())
    auxiliary.take(auxiliary.read())
    peer = kind(plain.parameters(), lr=0.01)  # type: ignore[call-arg]
    plain[2].weight.data.copy_(model[2].weight.data)
    for one, updates in ((model, optimizer), (plain, peer)):
        one.zero_grad()
        one[2](torch.ones(5, 4)).square().sum().backward()
        updates.step()
    assert torch.equal(model[2].weight, plain[2].weight), "as if it had trained alone"


def test_parameters_that_no_optimizer_updates_have_no_momentum() -> None:
    """For example, only the head is optimized but the body is not frozen."""
    model = small()
    optimizer, flat = torch.optim.Adam(model[2].parameters()), FlatWeights(model)
    model(torch.randn(6, 3)).sum().backward()
    optimizer.step()
    auxiliary = AuxiliaryStateView(flat, optimizer, RunningStatistics(model))
    auxiliary.expect(auxiliary.buffer_names())
    auxiliary.take(auxiliary.read())
    assert len(optimizer.state_dict()["state"]) == 2


def plan(start: int, stop: int) -> StepPlan:
    alone = Membership(names=("w0",), ranks=(0,), token="t")
    return StepPlan(
        membership=alone,
        start=start,
        stop=stop,
        global_batch=stop - start,
        micro_batches=((start, stop),),
        shares=(1,),
        has_idle_workers=False,
    )


@pytest.fixture
def executor():
    torch.manual_seed(0)
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    progress = TrainingProgress(commits=0, samples=64)
    made = LocalStepExecutor(
        model,
        optimizer,
        scaling=RateScaling(Unscaled()),
        clock=LocalProgress(progress),
        settings=StepSettings(),
        on_wait=lambda _: None,
    )
    made.update.use_schedule(shoal.schedules.constant())
    yield made
    made.close()


def one_step(executor: LocalStepExecutor, scale: float) -> Any:
    executor.begin(plan(0, 4))
    executor.backward(
        executor.model(torch.ones(4, 2)).mean() * scale,
        samples=4,
        weight=4.0,
        summed=False,
        last=True,
    )
    return executor.finish()


def test_a_loss_that_is_not_finite_is_counted_and_changes_nothing(
    executor: LocalStepExecutor,
) -> None:
    executor.clock.restart("t", 8)
    before = executor.model.weight.detach().clone()
    done = one_step(executor, math.nan)
    assert done is not None and math.isnan(done.loss) and done.lr == 0.5
    assert torch.equal(executor.model.weight, before)
    assert (executor.clock.step, executor.clock.since) == (1, 8)
    good = one_step(executor, 1.0)
    assert good is not None and math.isfinite(good.loss)
    assert torch.equal(executor.model.weight, before - 0.5)
    assert executor.clock.step == 2


def test_local_progress_extrapolates_until_the_next_sync() -> None:
    progress = TrainingProgress(commits=0, samples=20, cursor=4)
    clock = LocalProgress(progress)
    clock.restart("t", 8)
    assert clock.cursor == 4
    for _ in range(3):
        clock.commit(token="t")
    # No worker is taken to have trained past the end of the epoch.
    assert (clock.cursor, clock.step, progress.cursor) == (20, 3, 4)
    rows = {clock.row}
    clock.restart("u", 8)
    assert clock.since == 0
    clock.commit(token="u")
    assert clock.row not in rows


def test_slow_worker_follows_the_global_sample_count() -> None:
    clock = LocalProgress(TrainingProgress(commits=0, samples=1000, cursor=100))
    clock.restart("t", 8)
    clock.correct(100)
    for _ in range(2):
        clock.commit(token="t")
    assert clock.cursor == 116
    clock.correct(164)
    assert clock.cursor == 164
    clock.commit(token="t")
    assert clock.cursor == 164 + 32, "at the others' pace"
    clock.correct(180)
    assert clock.cursor == 196, "it never goes back"
    clock.commit(token="t")
    assert clock.cursor == 196 + 27


def test_a_probe_scores_any_weights_and_leaves_the_workers_alone() -> None:
    model = small()
    flat = FlatWeights(model)
    seen: list[bool] = []

    def loss(model: nn.Module, batch: Any) -> tuple[torch.Tensor, int]:
        seen.append(model.training)
        return model(batch[0]).square().sum(), len(batch[0])

    data = (torch.randn(10, 3),)
    probe = ProbeScorer(
        model, flat, data, loss, local_batch=4, device=torch.device("cpu"), kept=nullcontext
    )
    before, statistics = flat.flat.clone(), model[1].running_mean.clone()
    (zero,) = probe.judge(torch.zeros_like(flat.x))
    own = probe.score()
    model.eval()
    with torch.no_grad():
        expected = model(data[0]).square().sum().item() / 10
    assert zero == 0.0 and own == pytest.approx(expected)
    assert set(seen) == {False}, "in evaluation mode"
    assert torch.equal(flat.flat, before) and torch.equal(model[1].running_mean, statistics)


def test_verification_ignores_the_followers_statistics() -> None:
    model = small()
    flat = FlatWeights(model)
    data = (torch.randn(40, 3),)

    def loss(model: nn.Module, batch: Any) -> tuple[torch.Tensor, int]:
        return model(batch[0]).square().sum(), len(batch[0])

    probe = ProbeScorer(
        model, flat, data, loss, local_batch=40, device=torch.device("cpu"), kept=nullcontext
    )
    leader = flat.x.clone()
    leader[0, :16] *= 100  # the layer before BatchNorm
    one, other = probe.judge(torch.cat([leader, flat.x]))
    assert one == pytest.approx(other, rel=1e-3)
