"""Device placement, checked on a simulated GPU."""

from __future__ import annotations

from collections import UserDict
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pack_sequence

import shoal
from shoal.fleet.rounds.parameter_server import ParameterServer
from shoal.fleet.step.device import to_device, warm_up
from shoal.scaling import AdaScale
from shoal.sync import Lookahead, PowerSGD
from shoal.testing.threads import run_workers
from shoal.transfer.parameter_server import ParameterServerState, Push
from tests.fleet.small_fleet import Run, classes, classifier, same_bits, train
from tests.pretended_gpu import CPU, GPU, pretended_gpu


class Counting(nn.Module):
    """Counts its forward passes in a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.body = classifier(norm=True)
        self.register_buffer("passes", torch.zeros(2))

    def forward(self, x: Tensor) -> Tensor:
        self.passes.add_(1)
        return self.body(x)


def test_the_simulated_gpu_rejects_mixed_devices() -> None:
    with pretended_gpu():
        there, here = torch.ones(3, device="cuda"), torch.ones(3)
        assert there.device == GPU and (2 * there).is_cuda and (there + torch.tensor(1.0)).is_cuda
        assert there[:2].cpu().device == CPU and there.sum().item() == 3.0
        for mixed in (
            lambda: there + here,
            lambda: here.add_(there.sum()),
            lambda: nn.Linear(3, 1)(there),
            lambda: torch.cat([there, here]),
        ):
            with pytest.raises(RuntimeError, match="same device"):
                mixed()
        with pytest.raises(TypeError, match="numpy"):
            there.numpy()
        with pytest.raises(AssertionError, match="non-blocking"):
            there.to("cpu", non_blocking=True)


@pytest.mark.parametrize(
    "settings",
    [
        {"optimizer": "adamw", "clip": 0.5, "micro_batch": 4},
        {"deterministic": True},
        {"batch_norm": "ghost:2"},
        {"scaling": AdaScale(reference_batch=4)},
        {"sync": Lookahead(sync_every=3)},
        {"sync": PowerSGD()},
    ],
    ids=str,
)
def test_one_worker_matches_the_cpu(settings: dict[str, Any]) -> None:
    def run(device: str) -> Run:
        return train(model=Counting(), device=device, evaluate=True, **settings)

    here = run("cpu")
    with pretended_gpu():
        there = run("cuda")
        assert {p.device for p in there.model.parameters()} == {GPU}
        state = there.model.cpu().state_dict()
    assert all(torch.equal(value, state[name]) for name, value in here.model.state_dict().items())
    assert there.scores == here.scores


def test_workers_reduce_gpu_tensors() -> None:
    """Covers idle workers and synchronized BatchNorm."""
    with pretended_gpu() as gpu:

        def worker(world: Any) -> Run:
            with gpu.in_thread():
                run = train(
                    world,
                    model=Counting(),
                    device="cuda",
                    data=classes(50),
                    batch_norm="sync",
                    clip=1.0,
                    evaluate=True,
                )
                run.model.cpu()
                return run

        first, *others = run_workers(3, worker)
    assert isinstance(first, Run)
    for other in others:
        assert isinstance(other, Run) and same_bits(first.model, other.model)
        assert first.scores == other.scores


@pytest.mark.parametrize("sync", [None, Lookahead(sync_every=3, momentum_policy="interpolate")])
def test_resume_restores_state_to_the_gpu(tmp_path: Path, sync: Any) -> None:

    def run(epochs: int, directory: Path, **more: Any) -> nn.Module:
        torch.manual_seed(0)
        model = classifier(norm=True)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)
        with shoal.init(
            model, optimizer, device="cuda", run_dir=directory, sync=sync, **more
        ) as fleet:
            for _ in fleet.epochs(2):
                for x, y in fleet.batches(classes(), local_batch=8):
                    fleet.backward(nn.functional.cross_entropy(model(x), y))
                    fleet.step()
                fleet.checkpoint()
                if fleet.epoch == epochs:
                    break
        return model.cpu()

    with pretended_gpu():
        whole = run(2, tmp_path / "whole")
        run(1, tmp_path / "cut")
        resumed = run(2, tmp_path / "cut", resume=True)
    assert same_bits(whole, resumed)


def test_a_snapshot_uses_no_gpu_memory() -> None:
    with pretended_gpu():
        fleet = train(model=classifier(norm=True), device="cuda", close=False).fleet
        tree: Any = fleet._replica.snapshot()
        found = [*tree["model"].values(), *tree["optimizer"]["state"][0].values()]
        assert {tensor.device for tensor in found} == {CPU}
        fleet.close()


class Tokens(UserDict[str, Tensor]):
    """A custom batch class, like a tokenizer's output."""

    def to(self, device: torch.device) -> Tokens:
        return Tokens({name: value.to(device) for name, value in self.items()})


def test_custom_batches_move_with_their_to_method() -> None:
    sequences = pack_sequence([torch.ones(3), torch.ones(2)])
    with pretended_gpu():
        packed, tokens = to_device([sequences, Tokens(ids=torch.ones(2))], GPU)
        # Their lengths stay on the CPU, where torch looks for them.
        assert packed.data.is_cuda and not packed.batch_sizes.is_cuda
        assert isinstance(tokens, Tokens) and tokens["ids"].is_cuda


def test_a_transferred_server_variable_stays_on_the_host() -> None:
    with pretended_gpu():
        there = torch.ones(1, 3, device="cuda")
        seat = ParameterServer(value=there)
        seat.accept_handover(ParameterServerState(value=2 * there, version=1), term=0)
        assert seat.add(Push(sender="a", number=1, change=torch.ones(1, 3))) == 2
        assert seat.value is not None and seat.value.tolist() == [[3.0, 3.0, 3.0]]


def test_warm_up_preserves_the_generators_and_gradient_mode() -> None:
    before = torch.get_rng_state()
    with torch.no_grad():
        warm_up(torch.device("cpu"))
        assert not torch.is_grad_enabled()
    assert torch.equal(torch.get_rng_state(), before)
