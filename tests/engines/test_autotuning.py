"""Engine verification and autotuning."""

from __future__ import annotations

import json
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from shoal.errors import UsageError
from shoal.study.engines.autotuning import (
    EngineChoice,
    EngineRejection,
    ProbeTrials,
    _list_sizes,
    autotune,
    largest_difference,
    same_bits,
    trained,
    trials_of,
    verify_engine,
)
from shoal.study.engines.layers import LayersProgram
from shoal.study.engines.registry import EngineConfig, build_engine
from shoal.study.engines.stacked import StackedStep
from shoal.study.engines.task import Task
from shoal.study.trials.curve_spec import CurveSpec
from shoal.study.trials.space import Log, Space
from shoal.study.workloads.workload import Workload, cross_entropy


def task(model, *, inputs=(12,), batch: int = 4) -> Task:
    generator = torch.Generator().manual_seed(3)
    x = torch.randn((40, *inputs), generator=generator)
    y = torch.randint(0, 4, (40,), generator=generator)
    workload = Workload(
        name="small",
        model=model,
        loss=cross_entropy,
        train=(x, y),
        val=(x[:8], y[:8]),
        allow_batch_norm=True,
    )
    curve = CurveSpec(optimizer="sgd", space=Space({"lr": Log(min=1e-3, max=0.3)}))
    return Task(workload=workload, curve=curve, global_batch=batch)


def mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(12, 9), nn.ReLU(), nn.Linear(9, 4))


class Dropping(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer, self.drop = nn.Linear(12, 4), nn.Dropout(0.5)

    def forward(self, x: Tensor) -> Tensor:
        return self.drop(self.layer(x))


class Reassigning(nn.Module):
    """Reassigns its buffer in every step, which a stacked engine misses."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(12, 4)
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, x: Tensor) -> Tensor:
        self.seen = self.seen + x.detach().mean()
        return self.layer(x)


class Branching(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(12, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x) if bool(x.sum() > 0) else self.layer(-x)


class WrongSlope(torch.autograd.Function):
    """Computes a different function under vmap."""

    generate_vmap_rule = False

    @staticmethod
    def forward(x: Tensor) -> Tensor:
        return x.clone()

    @staticmethod
    def setup_context(ctx, inputs, output) -> None:
        pass

    @staticmethod
    def backward(ctx, gradient: Tensor) -> Tensor:
        return gradient

    @staticmethod
    def vmap(info, in_dims, x: Tensor) -> tuple[Tensor, int]:
        return x * 2, in_dims[0]


class Slanted(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(12, 4)

    def forward(self, x: Tensor) -> Tensor:
        return WrongSlope.apply(self.layer(x))


@pytest.mark.parametrize("engine", ("vmap", "layers"))
def test_equal_engines_are_accepted_with_sizes(engine) -> None:
    verdict = verify_engine(task(mlp), EngineConfig(engine=engine, slots=5))
    assert isinstance(verdict, EngineConfig)
    assert verdict.sizes[-1] == 5
    trials = trials_of(task(mlp), 3)
    plain = trained(build_engine(task(mlp), EngineConfig(engine="pool")), trials, 3)
    ours = trained(build_engine(task(mlp), verdict), trials, 3)
    assert all(largest_difference(ours[n], plain[n])[0] < 1e-5 for n in plain)


@pytest.mark.parametrize(
    ("model", "reason"),
    [
        (Dropping, "RuntimeError: vmap: called random operation"),
        (Branching, "RuntimeError: vmap: It looks like you"),
        (Reassigning, "buffer seen differs from the plain loop's"),
        (Slanted, "parameter layer.* differs from the plain loop's"),
    ],
)
def test_refusals_carry_their_reason(model, reason: str) -> None:
    verdict = verify_engine(task(model), EngineConfig(engine="vmap", slots=3))
    assert isinstance(verdict, EngineRejection)
    with pytest.raises(AssertionError, match=reason):
        raise AssertionError(verdict.reason)
    assert "\n" not in verdict.reason and len(verdict.reason) <= 200


@pytest.fixture(autouse=True)
def unlimited_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a slow machine from changing which engines are tried."""
    monkeypatch.setattr("shoal.study.engines.autotuning.MIN_BUDGET_SECONDS", float("inf"))


def test_refused_models_fall_back_to_the_plain_loop() -> None:
    choice = autotune(task(Branching))
    assert choice.candidate == EngineConfig(engine="pool")
    assert choice.speedup == 1.0
    assert choice.refusals.keys() == {"vmap", "layers"}
    assert "cannot be traced" in choice.refusals["layers"]


def test_choice_round_trips_through_json() -> None:
    choice = autotune(task(mlp), trials=8)
    assert set(choice.step_seconds) >= {"pool"}
    again = EngineChoice.from_json(json.loads(json.dumps(choice.as_json())))
    assert again == choice
    trials = trials_of(task(mlp), 4)
    one = trained(build_engine(task(mlp), choice.candidate), trials, 5)
    other = trained(build_engine(task(mlp), again.candidate), trials, 5)
    assert all(same_bits(one[n], other[n]) for n in one)


def test_engines_over_the_time_budget_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.study.engines.autotuning.MIN_BUDGET_SECONDS", 0.0)
    choice = autotune(task(mlp))
    assert choice.candidate.engine == "pool"
    assert all("not tried" in reason for reason in choice.refusals.values())


def test_out_of_memory_falls_back_to_a_smaller_stack(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def build(task: Task, candidate: EngineConfig, **more: Any) -> Any:
        if candidate.slots > 8:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return build_engine(task, candidate, **more)

    monkeypatch.setattr("shoal.study.engines.autotuning.build_engine", build)
    monkeypatch.setattr("shoal.study.engines.autotuning.MIN_SPEEDUP", 0.0)
    choice = autotune(task(mlp), search_steps=1e9)
    assert choice.candidate.slots == 8
    assert "does not fit" in choice.refusals["layers-16"]


def test_a_small_gain_does_not_replace_the_plain_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.study.engines.autotuning.MIN_SPEEDUP", 1e9)
    assert autotune(task(mlp), trials=8).candidate.engine == "pool"


def test_only_the_fastest_stack_is_verified(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asked: list[EngineConfig] = []

    def noting(
        task_: Task, candidate: EngineConfig, probes: ProbeTrials
    ) -> EngineConfig | EngineRejection:
        asked.append(candidate)
        return verify_engine(task_, candidate, probes)

    monkeypatch.setattr("shoal.study.engines.autotuning.verify_engine", noting)
    monkeypatch.setattr("shoal.study.engines.autotuning.MIN_SPEEDUP", 0.0)
    choice = autotune(task(mlp), trials=16)
    assert len(asked) == 1
    stacks = {n: s for n, s in choice.step_seconds.items() if n != "pool"}
    assert str(asked[0]) == str(choice.candidate) == min(stacks, key=lambda name: stacks[name])
    assert choice.candidate.sizes[-1] == choice.candidate.slots


def test_rejected_engine_falls_back_to_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    def refusing(
        task_: Task, candidate: EngineConfig, probes: ProbeTrials
    ) -> EngineConfig | EngineRejection:
        if candidate.engine == "layers":
            return EngineRejection("not today")
        return verify_engine(task_, candidate, probes)

    monkeypatch.setattr("shoal.study.engines.autotuning.verify_engine", refusing)
    monkeypatch.setattr("shoal.study.engines.autotuning.MIN_SPEEDUP", 0.0)
    choice = autotune(task(mlp), trials=8)
    assert choice.candidate.engine == "vmap" and choice.candidate.sizes
    assert choice.refusals == {"layers": "not today"}


@pytest.mark.parametrize("row", (0, 2))
def test_sizes_that_change_results_are_excluded(monkeypatch: pytest.MonkeyPatch, row: int) -> None:
    right = LayersProgram.step

    def wrong(self: LayersProgram, call: StackedStep) -> None:
        right(self, call)
        if call.rows == 3:
            call.stack.parameters[row] += 1e-7

    monkeypatch.setattr(LayersProgram, "step", wrong)
    verdict = verify_engine(task(mlp), EngineConfig(engine="layers", slots=5))
    assert isinstance(verdict, EngineConfig) and verdict.sizes == (1, 2, 4, 5)


def test_row_dependent_results_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    right = LayersProgram.step

    def wrong(self: LayersProgram, call: StackedStep) -> None:
        right(self, call)
        call.stack.parameters[1] *= 1 + 1e-6

    monkeypatch.setattr(LayersProgram, "step", wrong)
    verdict = verify_engine(task(mlp), EngineConfig(engine="layers", slots=5))
    assert verdict == EngineRejection("a trial's result depends on its row")


def test_probe_trials_are_initialized_from_their_seeds() -> None:
    probes, made = ProbeTrials(task(mlp)), task(mlp)
    trials = probes.trials(2)
    assert [*probes.trials(4)[:2]] == trials == trials_of(made, 2, reach=0.5)
    engine = build_engine(made, EngineConfig(engine="layers", slots=4))
    probes.admit(engine, reversed(probes.trials(4)))
    for trial in probes.trials(4):
        assert same_bits(engine.weights(trial.id), made.initial(trial.seed).state_dict())
        assert engine.step(trial.id) == 0


def test_sizes_ascend_to_the_slot_count() -> None:
    assert _list_sizes(1) == [1]
    assert _list_sizes(8) == [1, 2, 3, 4, 5, 6, 8]
    for slots in range(1, 70):
        sizes = _list_sizes(slots)
        assert sizes == sorted(set(sizes)) and sizes[0] == 1 and sizes[-1] == slots


def test_largest_difference_names_the_tensor() -> None:
    one = {"a": torch.ones(3), "b": torch.tensor([1.0, float("nan")])}
    other = {"a": torch.ones(3) * 1.01, "b": torch.tensor([1.0, float("nan")])}
    difference, name = largest_difference(one, other)
    assert name == "a" and difference == pytest.approx(0.01 / 1.01)
    assert same_bits(one, {n: t.clone() for n, t in one.items()})
    assert not same_bits(one, other)
    assert not same_bits(one, {**one, "b": torch.tensor([float("nan"), 1.0])})
    assert largest_difference(one, {"a": one["a"]}) == (float("inf"), "b")
    finite = {"a": one["a"], "b": torch.ones(2)}
    assert largest_difference(finite, one) == (float("inf"), "b")


def test_unknown_engines_are_refused() -> None:
    with pytest.raises(UsageError, match="pool, vmap, layers"):
        EngineConfig(engine="jax")  # pyright: ignore[reportArgumentType]
