"""Training in one process on a GPU, compared with the CPU and with plain PyTorch."""

from __future__ import annotations

import copy
import math
import threading
from collections import UserDict
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pack_sequence
from torch.utils.data import DataLoader

import shoal
from shoal.distributed.transfer.parameter_server import ParameterServerState, Push
from shoal.fleet.checks.replica_check import ReplicaCheck
from shoal.fleet.step.device import to_device
from shoal.fleet.sync.rounds.parameter_server import ParameterServer
from shoal.scaling import AdaScale
from shoal.sync import Leader, Lookahead, PowerSGD
from tests.fleet.small_fleet import Run, classes, classifier, same_bits, train
from tests.fleet.step.test_user_objects import DataclassOutput, DictOutput
from tests.gpu.devices import CPU, GPU, GPUS, IS_SIMULATED, ON_GPU
from tests.support.threads import run_workers

pytestmark = ON_GPU
# The simulation runs the CPU's kernels.
TOLERANCE = {"rtol": 0, "atol": 0} if IS_SIMULATED else {"rtol": 1e-3, "atol": 1e-3}


class Counting(nn.Module):
    """Counts its forward passes in a buffer, and has a constant one that cannot be written."""

    def __init__(self, *, norm: bool = True) -> None:
        super().__init__()
        self.body = classifier(norm=norm)
        self.register_buffer("passes", torch.zeros(2))
        self.register_buffer("scale", torch.ones(1).expand(3))

    def forward(self, x: Tensor) -> Tensor:
        self.passes.add_(1)
        return self.body(x) * self.scale


@pytest.mark.filterwarnings("ignore:Synchronization debug mode")
def test_the_device_rejects_cpu_operands_and_reports_waits() -> None:
    there, here = torch.ones(3, device="cuda"), torch.ones(3)
    assert there.device == GPU and (there + torch.tensor(1.0)).is_cuda and there.to(GPU) is there
    assert there[:2].cpu().device == CPU and there.sum().item() == 3.0
    for mixed in (
        lambda: there + here,
        lambda: here.add_(there.sum()),
        lambda: nn.Linear(3, 1)(there),
        lambda: torch.cat([there, here]),
    ):
        with pytest.raises(RuntimeError, match="device"):
            mixed()
    with pytest.raises(TypeError, match="numpy"):
        there.numpy()
    torch.cuda.set_sync_debug_mode("error")
    try:
        for wait in (there.tolist, there[0].item, there.nonzero, here.cuda):
            with pytest.raises(RuntimeError, match="synchronizing"):
                wait()
    finally:
        torch.cuda.set_sync_debug_mode("default")


@pytest.mark.parametrize(
    "settings",
    [
        {"optimizer": "adamw", "clip": 0.5, "micro_batch": 4},
        {"deterministic": True},
        {"batch_norm": "ghost:2"},
        {"scaling": AdaScale(reference_batch=4)},
        {"sync": Lookahead(sync_every=3), "micro_batch": 4},
        {"sync": PowerSGD()},
    ],
    ids=lambda settings: "-".join(settings),
)
def test_one_worker_matches_the_cpu(settings: dict[str, Any]) -> None:
    def run(device: str) -> Run:
        # Adam would amplify the rounding errors in the gradient of a bias before BatchNorm.
        model = Counting(norm="optimizer" not in settings)
        return train(model=model, data=classes(28), device=device, evaluate=True, **settings)

    here, there = run("cpu"), run("cuda")
    assert {p.device for p in there.model.parameters()} == {GPU}
    losses = [
        [*(s["loss"] for s in r.scores), r.fleet._session.steps.last.loss] for r in (here, there)
    ]
    torch.testing.assert_close(*losses, **TOLERANCE)
    torch.testing.assert_close(there.model.cpu().state_dict(), here.model.state_dict(), **TOLERANCE)


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_mixed_precision_matches_the_plain_loop(precision: str) -> None:
    """The factor on the loss makes the first float16 steps overflow."""
    model, is_scaled = classifier(), precision == "fp16"
    plain = copy.deepcopy(model).to(GPU)
    optimizer, scaler = torch.optim.SGD(plain.parameters(), lr=0.01), 2.0**16
    with shoal.init(
        model, torch.optim.SGD(model.parameters(), lr=0.01), precision=precision
    ) as fleet:
        for x, y in fleet.steps(classes(), local_batch=8, max_steps=10):
            fleet.backward(20 * nn.functional.cross_entropy(model(x), y))
            fleet.step()
            optimizer.zero_grad()
            with torch.autocast("cuda", torch.float16 if is_scaled else torch.bfloat16):
                output = plain(x)
            assert output.dtype != torch.float32
            scale = scaler if is_scaled else 1.0
            (20 * nn.functional.cross_entropy(output.float(), y) * scale).backward()
            if all([p.grad.div_(scale).isfinite().all() for p in plain.parameters()]):  # noqa: C419
                optimizer.step()
            else:
                scaler /= 2
        assert not is_scaled or 2**6 < fleet.loss_scale == scaler < 2**16
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), **TOLERANCE)


@pytest.mark.parametrize(
    "sync", [None, Leader(sync_every=100, pull=0.1)], ids=["all_reduce", "leader"]
)
def test_a_loss_that_is_not_finite_changes_nothing(sync: Any) -> None:
    """The host learns of it only after backward has run."""
    model = Counting()
    fleet = shoal.init(model, torch.optim.AdamW(model.parameters()), sync=sync)
    with fleet, pytest.raises(shoal.DivergedError):
        for x, y in fleet.steps(classes(), local_batch=8, micro_batch=4, max_steps=3):
            is_bad = fleet.step_count == 2 and not fleet.sync_gradients
            loss = nn.functional.cross_entropy(model(x), y)
            fleet.backward(loss * math.nan if is_bad else loss)
            if fleet.step() and fleet.step_count == 2:
                before = copy.deepcopy(model.state_dict())
    # A local step is counted and skipped, and the error comes when no worker can lead.
    assert fleet.step_count == (2 if sync is None else 3)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


@pytest.mark.parametrize(
    "create",
    [partial(torch.optim.AdamW, fused=True), torch.optim.Adagrad],
    ids=["fused", "state_created_on_the_cpu"],
)
def test_channels_last_matches_the_plain_loop(create) -> None:
    model = nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
    plain, x = copy.deepcopy(model).to(GPU), torch.randn(8, 3, 5, 5)
    optimizer = create(plain.parameters(), lr=0.01)
    fleet = shoal.init(model, create(model.parameters(), lr=0.01), device=GPU)
    with fleet:
        for batch, _ in fleet.steps((x, x), local_batch=8, max_steps=5):
            fleet.backward(model(batch).square().mean())
            fleet.step()
            optimizer.zero_grad()
            plain(batch).square().mean().backward()
            optimizer.step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_workers_on_threads_stay_equal() -> None:
    """Covers idle workers, synchronized BatchNorm and a buffer that changes."""

    def worker(world: Any) -> Run:
        settings = {"batch_norm": "sync", "clip": 1.0, "evaluate": True}
        # Autograd has one thread per GPU, in which a worker's backward would wait for another's.
        with torch.autograd.set_multithreading_enabled(False):
            return train(world, model=Counting(), data=classes(50), **settings)

    first, *others = run_workers(3, worker)
    assert isinstance(first, Run)
    for other in others:
        assert isinstance(other, Run) and same_bits(first.model, other.model)
        assert first.scores == other.scores


@pytest.mark.parametrize("sync", [None, Lookahead(sync_every=3, momentum_policy="interpolate")])
def test_a_resumed_run_with_dropout_is_exact(tmp_path: Path, sync: Any) -> None:

    def run(epochs: int, directory: Path, **more: Any) -> nn.Module:
        torch.manual_seed(0)
        model = classifier(norm=True, dropout=0.5)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)
        with shoal.init(
            model, optimizer, device="cuda", run_dir=directory, sync=sync, **more
        ) as fleet:
            for _ in fleet.epochs(2):
                for x, y in fleet.batches(classes(32), local_batch=8):
                    fleet.backward(nn.functional.cross_entropy(model(x), y))
                    fleet.step()
                fleet.checkpoint()
                if fleet.epoch == epochs:
                    break
        return model.cpu()

    whole = run(2, tmp_path / "whole")
    run(1, tmp_path / "cut")
    resumed = run(2, tmp_path / "cut", resume=True)
    assert same_bits(whole, resumed)


def test_a_snapshot_uses_no_gpu_memory() -> None:
    fleet = train(model=classifier(norm=True), device="cuda", close=False).fleet
    tree: Any = fleet._worker_state.snapshot()
    found = [*tree["model"].values(), *tree["optimizer"]["state"][0].values()]
    assert {tensor.device for tensor in found} == {CPU}
    fleet.close()


class Tokens(UserDict[str, Tensor]):
    """A custom batch class, like a tokenizer's output."""

    def to(self, device: torch.device) -> Tokens:
        return Tokens({name: value.to(device) for name, value in self.items()})


def test_custom_batches_move_with_their_to_method() -> None:
    sequences = pack_sequence([torch.ones(3), torch.ones(2)])
    packed, tokens = to_device([sequences, Tokens(ids=torch.ones(2))], GPU)
    # Their lengths stay on the CPU, where torch looks for them.
    assert packed.data.is_cuda and not packed.batch_sizes.is_cuda
    assert isinstance(tokens, Tokens) and tokens["ids"].is_cuda


def test_a_transferred_server_variable_stays_on_the_host() -> None:
    there = torch.ones(1, 3, device="cuda")
    seat = ParameterServer(value=there)
    seat.accept_handover(ParameterServerState(value=2 * there, version=1), term=0)
    assert seat.add(Push(sender="a", number=1, change=torch.ones(1, 3))) == 2
    assert seat.value is not None and seat.value.tolist() == [[3.0, 3.0, 3.0]]


@pytest.mark.parametrize("num_workers", [0, 1])
def test_tokenizer_batches_arrive_on_the_device(num_workers: int) -> None:
    encoding = pytest.importorskip("transformers.tokenization_utils_base").BatchEncoding

    def collate(rows: list[int]) -> Any:
        return encoding({"input_ids": torch.tensor(rows)})

    model, seen = nn.Embedding(8, 2), []
    loader = DataLoader(range(8), batch_size=4, collate_fn=collate, num_workers=num_workers)
    with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1)) as fleet:
        for batch in fleet.steps(loader, max_steps=2):
            assert type(batch) is encoding and batch.input_ids.is_cuda
            seen += batch.to(GPU).input_ids.tolist()
            fleet.backward(model(batch["input_ids"]).sum())
            fleet.step()
    assert seen == list(range(8))


@pytest.mark.parametrize("kind", [DictOutput, DataclassOutput])
def test_batches_keep_their_type(kind: Any) -> None:
    batch = to_device(kind(logits=torch.ones(2)), GPU)
    assert type(batch) is kind and batch.logits.device == GPU


def test_the_checkpoint_thread_does_not_wait_for_the_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waited: list[str] = []
    synchronize = torch.cuda.Stream.synchronize

    def record(stream: Any) -> None:
        waited.append(threading.current_thread().name)
        synchronize(stream)

    monkeypatch.setattr(torch.cuda.Stream, "synchronize", record)
    train(data=classes(8), epochs=1, run_dir=tmp_path)
    assert list(tmp_path.glob("checkpoints/step-*")) and "shoal-checkpoint" not in waited


def test_loading_a_state_first_frees_the_optimizers() -> None:
    """Two states might not fit on a full GPU."""
    run = train(optimizer="adam", data=classes(8), epochs=1, close=False)
    snapshot = run.fleet._worker_state.snapshot()
    load = torch.optim.Optimizer._process_value_according_to_param_policy
    held: list[int] = []

    def record(*args: Any) -> Tensor:
        held.append(len(run.optimizer.state))
        return load(*args)

    with pytest.MonkeyPatch.context() as patch, run.fleet:
        patch.setattr(torch.optim.Optimizer, "_process_value_according_to_param_policy", record)
        run.fleet._worker_state.restore(snapshot)
    assert set(held) == {0} and len(run.optimizer.state) == 4


def test_existing_optimizer_state_moves_with_the_model() -> None:
    model = classifier()
    optimizer = torch.optim.Adagrad(model.parameters(), foreach=False)
    train(model=model, optimizer=optimizer, data=classes(8), epochs=1)
    assert all(state["sum"].device == GPU for state in optimizer.state.values())


@pytest.mark.filterwarnings("ignore:Synchronization debug mode")
def test_the_replica_check_reads_the_device_once_and_agrees_with_the_cpu() -> None:
    def create_check(device: str) -> tuple[shoal.Fleet, ReplicaCheck]:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(99, 99), nn.BatchNorm1d(99), nn.Linear(99, 1).half())
        model[2].requires_grad_(False)
        fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), device=device)
        return fleet, ReplicaCheck(fleet._session)

    (first, here), (second, there) = create_check("cpu"), create_check("cuda")
    with first, second, pytest.warns(UserWarning, match="synchronizing") as caught:
        torch.cuda.set_sync_debug_mode("warn")
        try:
            assert there.checksum() == here.checksum()
        finally:
            torch.cuda.set_sync_debug_mode("default")
    assert sum("called a synchronizing" in str(each.message) for each in caught) == 1


def test_a_missing_gpu_is_named() -> None:
    with pytest.raises(shoal.UsageError, match=f"cuda:{GPUS} does not exist"):
        train(device=f"cuda:{GPUS}")
