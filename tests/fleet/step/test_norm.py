"""BatchNorm statistics per worker, per ghost batch and synchronized."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import shoal
from shoal import VirtualWorld
from tests.fleet.small_fleet import Run, classes, classifier, plain, same_bits, train
from tests.support.threads import ThreadScript, run_workers

pytestmark = pytest.mark.slow


class Crossed(nn.Module):
    """Calls its BatchNorm layers out of registration order, starting on the input."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.late = nn.BatchNorm1d(8)
        self.early = nn.BatchNorm1d(6, affine=False)
        self.bare = nn.BatchNorm1d(8, track_running_stats=False)
        self.one, self.two, self.out = nn.Linear(6, 8), nn.Linear(8, 8), nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        x = torch.tanh(self.one(self.early(x)))
        return self.out(self.late(torch.tanh(self.two(self.bare(x)))))


def seeded(seed: int) -> nn.Sequential:
    return classifier(norm=True, seed=seed)


def on_threads(
    workers: int, make: Any = seeded, script: ThreadScript | None = None, **settings: Any
) -> list[Run]:
    def worker(world: Any) -> Run:
        return train(world, model=make(seed=world.number), **settings)

    return [run for run in run_workers(workers, worker, script) if isinstance(run, Run)]


def norms(model: nn.Module) -> list[Tensor]:
    return [b for name, b in model.named_buffers() if "running" in name or "tracked" in name]


@pytest.mark.parametrize("mode", ["worker", "ghost:2", "sync"])
@pytest.mark.parametrize("workers", [2, 3, 5])
def test_statistics_are_equal_on_all_workers(mode: str, workers: int) -> None:
    data = classes({2: 21, 3: 29, 5: 33}[workers])  # An epoch's last step is uneven.
    runs = on_threads(workers, batch_norm=mode, data=data, local_batch=4)
    for run in runs:
        assert same_bits(run.model, runs[0].model)
        assert run.weights().isfinite().all()


@pytest.mark.parametrize("make", [seeded, Crossed])
@pytest.mark.parametrize("workers", [1, 2, 3, 4])
def test_sync_equals_one_big_batch(make: Any, workers: int) -> None:
    """Compares weights and running statistics, with uneven shares."""
    shifted, y = classes(30)
    shifted = shifted * 3 + 40
    settings: dict[str, Any] = {"data": (shifted, y), "epochs": 2}
    runs = on_threads(
        workers, make=make, batch_norm="sync", batch_policy="constant:10", local_batch=-(-10 // workers),
        **settings,
    )  # fmt: skip
    big = plain(model=make(seed=0), batch=10, **settings)
    for (name, ours), theirs in zip(
        runs[0].model.state_dict().items(), big.state_dict().values(), strict=True
    ):
        torch.testing.assert_close(
            ours, theirs, rtol=2e-5, atol=2e-5, msg=lambda m, n=name: f"{n}: {m}"
        )


@pytest.mark.parametrize("make", [seeded, Crossed])
def test_sync_with_uneven_micro_batch_counts(make: Any) -> None:
    """Three workers get micro-batches of [3, 3], [3] and [1] samples."""
    settings: dict[str, Any] = {
        "batch_norm": "sync",
        "batch_policy": "constant:10",
        "local_batch": 6,
        "micro_batch": 3,
        "clip": 1.0,
        "evaluate": True,
        "data": classes(30),
    }
    runs = on_threads(3, make=make, **settings)
    assert all(same_bits(run.model, runs[0].model) for run in runs)
    assert runs[0].scores[-1]["loss"] < runs[0].scores[0]["loss"] * 1.2


@pytest.mark.release_check
def test_sync_with_idle_workers() -> None:
    runs = on_threads(4, batch_norm="sync", batch_policy="constant:8", local_batch=8)
    assert all(same_bits(run.model, runs[0].model) for run in runs)
    big = Run(plain(model=seeded(0)), None, None)  # type: ignore[arg-type]
    torch.testing.assert_close(runs[0].weights(), big.weights(), rtol=1e-5, atol=1e-5)


def test_sync_with_a_joiner_that_starts_idle() -> None:
    steps: list[int] = []

    def worker(world: Any) -> nn.Module:
        model = Crossed(seed=world.number)
        run = train(
            world,
            model=model,
            batch_norm="sync",
            batch_policy="constant:4",
            local_batch=2,
            data=classes(16),
        )
        steps.append(run.fleet.step_count)
        return model

    models: list[Any] = run_workers(3, worker, ThreadScript(joins={2: 3}))
    assert steps == [8, 8, 8]
    assert same_bits(models[0], models[1]) and same_bits(models[0], models[2])


def test_sync_survives_a_failure_inside_the_forward_pass() -> None:
    runs = on_threads(
        3,
        batch_norm="sync",
        local_batch=4,
        epochs=1,
        script=ThreadScript(failures={2: {1}, 4: {0, 2}, 5: {0}}),
    )
    assert len(runs) == 3 and all(same_bits(run.model, runs[0].model) for run in runs)


def test_sync_with_a_nonfinite_loss_on_one_worker() -> None:
    """Peers wait for this worker's backward, and all must stop at the same step."""
    x, y = classes(40)

    def worker(world: Any) -> int:
        model = seeded(0)

        def loss(m: nn.Module, batch: Any) -> Tensor:
            value = F.cross_entropy(m(batch[0]), batch[1])
            return value * float("nan") if world.number == 1 and world.exchange == 2 else value

        with pytest.raises(shoal.DivergedError) as error:
            train(world, model=model, data=(x, y), local_batch=4, batch_norm="sync", loss=loss)
        assert "step 2" in str(error.value)
        return world.exchange

    assert run_workers(3, worker) == [2, 2, 2]


def test_sync_continues_after_a_worker_breaks_mid_step() -> None:
    for after_forward in (False, True):

        def worker(world: Any, after_forward: bool = after_forward) -> int:
            model = seeded(world.number)
            fleet = shoal.init(
                model,
                torch.optim.SGD(model.parameters(), lr=0.05),
                world=world,
                batch_norm="sync",
            )
            for _ in fleet.epochs(1):
                for x, y in fleet.batches(classes(60), local_batch=6, micro_batch=3):
                    if world.number == 1 and fleet.step_count == 2:
                        if after_forward:
                            model(x)
                        break
                    fleet.backward(F.cross_entropy(model(x), y))
                    fleet.step()
            fleet.close()
            return fleet.samples_seen

        assert run_workers(3, worker) == [60, 36, 60]


def test_sync_is_refused_in_a_virtual_world() -> None:
    model = seeded(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(shoal.UsageError, match="one after the other"):
        shoal.init(model, optimizer, world=VirtualWorld(2), batch_norm="sync")


@pytest.mark.parametrize("mode", ["worker", "ghost:2", "sync"])
def test_a_single_sample_batch_trains(mode: str) -> None:
    run = on_threads(1, batch_norm=mode, data=classes(21), local_batch=4, epochs=3)[0]
    assert run.weights().isfinite().all()


def test_one_sample_uses_and_keeps_the_running_statistics() -> None:
    model = seeded(0)
    with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.0)) as fleet:
        for _ in fleet.epochs(1):
            for x, _y in fleet.batches(classes(5), local_batch=4):
                if len(x) == 1:
                    held = [b.clone() for b in norms(model)]
                    out = model(x)
                    model.eval()
                    torch.testing.assert_close(out, model(x))
                    model.train()
                else:
                    out = model(x)
                fleet.backward(out.mean())
                fleet.step()
    for before, after in zip(held[:2], norms(model)[:2], strict=True):
        assert torch.equal(before, after)


def test_ghost_batches_are_normalized_separately() -> None:
    x, _ = classes(8)
    model = nn.Sequential(nn.BatchNorm1d(6))
    twin = copy.deepcopy(model)
    fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), batch_norm="ghost:4")
    ours = model(x)
    halves = [copy.deepcopy(twin) for _ in range(2)]
    theirs = torch.cat([half(part) for half, part in zip(halves, x.split(4), strict=True)])
    torch.testing.assert_close(ours, theirs)
    mean = (halves[0][0].running_mean + halves[1][0].running_mean) / 2
    torch.testing.assert_close(model[0].running_mean, mean)
    fleet.close()


def test_a_leftover_sample_joins_the_previous_ghost_batch() -> None:
    x, _ = classes(5)
    model = nn.Sequential(nn.BatchNorm1d(6))
    with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), batch_norm="ghost:2"):
        assert model(x).isfinite().all()


def test_running_statistics_take_the_weighted_mean_update() -> None:
    x, y = classes(24)
    settings: dict[str, Any] = {
        "data": (x, y),
        "epochs": 1,
        "batch_policy": "constant:12",
        "until": 1,
    }
    alone = train(model=seeded(0), local_batch=12, micro_batch=5, **settings)
    threads = on_threads(3, local_batch=5, **settings)[0]
    for ours, theirs in zip(norms(alone.model), norms(threads.model), strict=True):
        torch.testing.assert_close(ours.double(), theirs.double(), rtol=1e-6, atol=1e-6)
    rows = torch.as_tensor(shoal.data.Order(n=24, seed=0, epoch=0).take(0, 12))
    fresh = seeded(0)
    moved = torch.zeros(8)
    for piece in rows.split(5):
        trial = copy.deepcopy(fresh)
        trial(x[piece])
        moved += trial[1].running_mean.detach() * len(piece) / 12
    torch.testing.assert_close(alone.model[1].running_mean, moved)
    assert int(alone.model[1].num_batches_tracked) == 1


@pytest.mark.parametrize("momentum", [0.0, None, 0.3])
def test_momentum_of_the_layer_is_respected(momentum: float | None) -> None:
    def make(seed: int) -> nn.Sequential:
        model = seeded(seed)
        model[1].momentum = momentum
        return model

    big = plain(model=make(0), batch=10)
    for mode in ("worker", "sync"):
        run = on_threads(1, make=make, batch_norm=mode, local_batch=10)[0]
        for ours, theirs in zip(norms(run.model), norms(big), strict=True):
            torch.testing.assert_close(ours, theirs, rtol=1e-4, atol=1e-5)


def test_a_forward_pass_between_steps_keeps_replicas_equal() -> None:

    def worker(world: Any) -> nn.Module:
        model = seeded(world.number)
        fleet = shoal.init(
            model, torch.optim.SGD(model.parameters(), lr=0.05), world=world, batch_norm="sync"
        )
        for epoch in fleet.epochs(2):
            if epoch and world.number == 0:
                model(torch.randn(4, 6) + 100)
            for x, y in fleet.batches(classes(24), local_batch=4):
                fleet.backward(F.cross_entropy(model(x), y))
                fleet.step()
        fleet.close()
        return model

    a, b = run_workers(2, worker)
    assert isinstance(a, nn.Module) and isinstance(b, nn.Module) and same_bits(a, b)


def test_instance_norm_statistics_are_synchronized() -> None:
    def make(seed: int) -> nn.Sequential:
        torch.manual_seed(seed)
        return nn.Sequential(
            nn.Linear(6, 8), nn.Unflatten(1, (2, 4)),
            nn.InstanceNorm1d(2, track_running_stats=True), nn.Flatten(), nn.Linear(8, 3),
        )  # fmt: skip

    runs = on_threads(3, make=make, local_batch=4)
    assert all(same_bits(run.model, runs[0].model) for run in runs)
    assert not torch.equal(runs[0].model[2].running_mean, torch.zeros(2))


@pytest.mark.parametrize("mode", ["ghost:1", "ghost:", "ghost", "synced", "sync:3"])
def test_unknown_modes(mode: str) -> None:
    model = seeded(0)
    with pytest.raises(shoal.UsageError, match="batch_norm must be"):
        shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), batch_norm=mode)


@pytest.mark.parametrize("micro_batch", [2, 4])
@pytest.mark.parametrize("after_forward", [False, True])
def test_one_worker_can_skip_a_batch_under_synchronized_batch_norm(micro_batch, after_forward):
    def worker(world):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.BatchNorm1d(4))
        optimizer, data = torch.optim.SGD(model.parameters(), lr=0.1), torch.randn(32, 3)
        with shoal.init(model, optimizer, world=world, batch_norm="sync") as fleet:
            for i, x in enumerate(fleet.batches(data, local_batch=4, micro_batch=micro_batch)):
                if i % 3 == world.number:
                    if after_forward:
                        model(x)
                    fleet.skip()
                else:
                    fleet.backward(model(x).exp().mean())
                    fleet.step()
        assert fleet.step_count == 4
        return model.state_dict()

    torch.testing.assert_close(*run_workers(2, worker), rtol=0, atol=0)
