"""Where a ported script finds its model, its batches and its registered tensors."""

from __future__ import annotations

import copy
import gc
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils.rnn import pack_sequence
from torch.utils.data import DataLoader, IterableDataset

import shoal
from shoal.fleet.step import buffers
from shoal.sync import DiLoCo, Leader
from tests.gpu import placement_job
from tests.gpu.devices import CPU, GPU, ON_GPU, needs_cuda_build, needs_two
from tests.gpu.placement_job import FrozenOnCpu, Registered
from tests.gpu.test_jobs import list_exits, run_job
from tests.support.processes import WorkerProcesses, reserve_port

pytestmark = ON_GPU
DATA = torch.arange(32.0).view(8, 4) / 32


@pytest.fixture
def group() -> Iterator[None]:
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


def create_fleet(model: nn.Module, **options: Any) -> shoal.Fleet:
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
    return shoal.init(model, optimizer, unregistered_state="ignore", **options)


def list_devices(module: nn.Module) -> set[torch.device]:
    return {tensor.device for tensor in module.state_dict().values()}


# The model


@pytest.mark.parametrize(
    ("backend", "wrapping", "options", "expected"),
    [
        ("gloo", {}, {}, CPU),
        (None, {}, {}, CPU),
        ("gloo", {}, {"device": "cuda"}, GPU),
        ("gloo", None, {}, GPU),
        # torch's DDP would refuse these two. They have relied on shoal's move.
        ("nccl", {}, {}, GPU),
        ("gloo", {"device_ids": [0]}, {}, GPU),
    ],
)
def test_a_model_that_ddp_has_wrapped_on_the_cpu_stays_there(
    group, backend, wrapping, options, expected, caplog
) -> None:
    dist.init_process_group(backend)
    model = nn.Linear(4, 1)
    if wrapping is not None:
        model = DistributedDataParallel(model, **wrapping)
    with create_fleet(model, **options) as fleet:
        for x in fleet.steps(DataLoader(DATA, 4), max_steps=1):
            assert x.device == expected
            fleet.backward(model(x).mean())
            fleet.step()
    assert list_devices(model) == {expected} == {getattr(model, "device", expected)}
    assert ("so it trains there" in caplog.text) == (backend is None)


def test_a_chosen_device_also_gets_the_frozen_part(group) -> None:
    model = FrozenOnCpu()
    model.head = DistributedDataParallel(model.head, device_ids=[0])
    with create_fleet(model, device="cuda"):
        assert list_devices(model) == {GPU}


def test_a_wrapper_also_counts_if_shoal_gets_its_module(group) -> None:
    wrapper = DistributedDataParallel(nn.Linear(4, 1))
    with create_fleet(wrapper.module), create_fleet(other := nn.Linear(4, 1)):
        assert list_devices(wrapper) == {CPU} and list_devices(other) == {GPU}


def test_a_trained_part_beside_the_wrapper_joins_it_on_the_gpu(group) -> None:
    model = nn.Sequential(DistributedDataParallel(nn.Linear(4, 4).to(GPU)), nn.Linear(4, 1))
    with create_fleet(model):
        assert list_devices(model) == {GPU}


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"sync": Leader(sync_every=2, pull=0.1)},
        {"sync": DiLoCo(sync_every=2, outer_lr=0.7, outer_momentum=0.9)},
    ],
    ids=["auto", "leader", "diloco"],
)
def test_a_frozen_part_stays_on_the_cpu(group, tmp_path, options) -> None:
    def train(steps: int, resume: bool, directory: str) -> FrozenOnCpu:
        model = FrozenOnCpu()
        model.head = DistributedDataParallel(model.head, device_ids=[0])
        with create_fleet(model, run_dir=tmp_path / directory, resume=resume, **options) as fleet:
            for x in fleet.steps(DataLoader(DATA, 4), max_steps=steps):
                fleet.backward(model(x).square().mean())
                fleet.step()
        assert list_devices(model.frozen) == {CPU} and list_devices(model.head) == {GPU}
        model.head = model.head.module
        return model

    train(3, False, "run")  # A run that ends on a round would omit its outer step.
    resumed = train(4, True, "run")
    if "sync" in options:
        expected = train(4, False, "whole")
    else:
        expected = FrozenOnCpu()
        optimizer = torch.optim.SGD(expected.head.parameters(), lr=0.1)
        for x in 2 * DATA.split(4):
            optimizer.zero_grad()
            expected(x).square().mean().backward()
            optimizer.step()
    torch.testing.assert_close(resumed.state_dict(), expected.state_dict())


def test_running_statistics_on_two_devices_are_not_copied_in_one_call(monkeypatch) -> None:

    calls = []
    monkeypatch.setattr(buffers, "copy_all", lambda *lists: calls.append(lists))
    model = FrozenOnCpu()
    statistics = buffers.RunningStatistics(model)
    statistics.begin()
    model(DATA)
    statistics.abort()
    assert calls == []
    torch.testing.assert_close(model.frozen[1].running_mean, torch.zeros(4))
    torch.testing.assert_close(model.head[0].running_mean.cpu(), torch.zeros(4))


def test_a_device_that_torch_does_not_know_is_named() -> None:
    with pytest.raises(shoal.UsageError, match="got 'gpu'"):
        create_fleet(nn.Linear(4, 1), device="gpu")


def train_as_under_torchrun(rank: int, port: int, device: str, is_torch_first: bool) -> Any:
    """On the CPU, both ranks see the same GPU, on which NCCL could not connect them."""
    gpu = rank if device == "cuda" else 0
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(gpu), WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    backend = "nccl" if device == "cuda" else "gloo"
    if device == "cuda":
        torch.cuda.set_device(gpu)
    if is_torch_first:
        dist.init_process_group(backend)
    shoal.init_process_group()
    dist.init_process_group(backend)
    dist.new_group([0])
    model = DistributedDataParallel(nn.Linear(4, 1, bias=False, device=device))
    nn.init.zeros_(model.module.weight)
    with create_fleet(model) as fleet:
        for x in fleet.steps(DataLoader(DATA, 4), max_steps=1):
            fleet.backward(model(x).mean())
            fleet.step()
    dist.destroy_process_group()
    return model.device.type, model.module.weight[0].tolist()


@needs_two
@needs_cuda_build
@pytest.mark.parametrize(
    ("device", "is_torch_first"), [("cpu", False), ("cuda", False), ("cuda", True)]
)
def test_under_torchrun_only_a_model_on_a_gpu_needs_nccl(tmp_path, device, is_torch_first) -> None:
    port = reserve_port()
    with WorkerProcesses(tmp_path) as processes:
        children = [
            processes.start(
                train_as_under_torchrun, rank, port, device, is_torch_first, name=f"w{rank}"
            )
            for rank in range(2)
        ]
        for child in children:
            found, weights = child.result(200)
            assert found == device and weights == pytest.approx((-0.1 * DATA.mean(0)).tolist())


# The DDP wrapper


class Echo(nn.Linear):
    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return args, kwargs


@pytest.mark.parametrize("device_ids", [[0], [GPU], ["cuda"], None])
def test_the_wrapper_moves_its_inputs_if_it_has_device_ids(group, device_ids) -> None:
    wrapper = DistributedDataParallel(Echo(1, 1).to(GPU), device_ids=device_ids)
    x, empty = torch.ones(2), []
    for each in (wrapper, copy.deepcopy(wrapper)):
        (first, nested, packed), named = each(x, [{"x": x}], pack_sequence([x]), x=x, out=empty)
        moved = {t.device for t in (first, nested[0]["x"], packed.data, named["x"])}
        assert moved == {GPU if device_ids else CPU}
        assert packed.batch_sizes.device == CPU and named["out"] is empty
        assert (each.device, each.device_type) == (GPU, "cuda")
        assert (each.device_ids, each.output_device) == (([0], 0) if device_ids else (None, None))


# Batches


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[Tensor]:
        return iter(DATA)


def read_batch(data: Any, **options: Any) -> Any:
    batches = []
    with create_fleet(nn.Linear(4, 1)) as fleet:
        for batch in fleet.steps(data, max_steps=1, **options):
            batches.append(batch)
            fleet.skip()
    return batches[0]


@pytest.mark.parametrize("data", [DATA, Stream()], ids=["data set", "stream"])
def test_batches_move_unless_the_script_asks_otherwise(data) -> None:
    assert read_batch(DataLoader(data, 4)).device == GPU
    assert read_batch(DataLoader(data, 4), to_device=False).device == CPU


@pytest.mark.parametrize(
    ("data", "options", "is_pinned"),
    [
        (DataLoader(DATA, 4), {}, False),
        (DataLoader(DATA, 4, pin_memory=True), {"to_device": False}, True),
        (DataLoader(list(DATA), 4, num_workers=1), {}, False),
        (DataLoader(list(DATA), 4, num_workers=1, pin_memory=True), {}, True),
        (DataLoader(Stream(), 4), {}, False),
        (DataLoader(Stream(), 4, pin_memory=True), {}, True),
        (DATA, {"local_batch": 4, "shuffle": False}, True),
        (DATA, {"local_batch": 4, "shuffle": False, "to_device": False}, False),
    ],
)
def test_pinning_follows_the_loader(monkeypatch, data, options, is_pinned) -> None:
    pinned, pin = [], Tensor.pin_memory
    monkeypatch.setattr(Tensor, "pin_memory", lambda x: pinned.append(x.shape) or pin(x))
    assert torch.equal(read_batch(data, **options).cpu(), DATA[:4])
    assert ((4, 4) in pinned) == is_pinned


def expand_first(rows: list[Tensor]) -> Tensor:
    return rows[0].expand(4, 4)


def test_batches_that_cannot_be_pinned_arrive() -> None:
    options = {"local_batch": 4, "shuffle": False}
    moving = DataLoader(list(DATA), 4, collate_fn=lambda rows: torch.stack(rows).to(GPU))
    for batch in (read_batch(DATA.to(GPU), **options), read_batch(moving)):
        assert torch.equal(batch.cpu(), DATA[:4])
    for processes in (0, 1):
        batch = read_batch(list(DATA), collate=expand_first, num_workers=processes, **options)
        assert torch.equal(batch.cpu(), DATA[0].expand(4, 4))


class Cycle:
    """Garbage that only the collector frees. Freeing its event aborts a fork."""

    freed_in = None

    def __init__(self):
        Cycle.freed_in = None
        self.itself = self
        self.event = torch.cuda.Event()
        self.event.record()

    def __del__(self):
        Cycle.freed_in = os.getpid()


def collect_garbage(_rows):
    gc.collect()
    return torch.tensor([gc.isenabled(), Cycle.freed_in == os.getpid()])


@pytest.mark.parametrize("is_the_fleets", [True, False], ids=["training", "validation"])
def test_a_loader_process_does_not_free_inherited_garbage(is_the_fleets) -> None:
    loader = DataLoader(list(DATA), 4, num_workers=1, collate_fn=collect_garbage)
    with create_fleet(nn.Linear(4, 1)) as fleet:
        kept = [Cycle()]
        gc.collect()  # It is now in the oldest generation, so only a full collection frees it.
        kept.clear()
        for batch in fleet.steps(loader, max_steps=1) if is_the_fleets else loader:
            assert batch.tolist() == [True, False]
            if is_the_fleets:
                fleet.skip()
    assert gc.isenabled()
    gc.collect()
    assert Cycle.freed_in == os.getpid()


# Registered tensors


def count_steps(directory: Path, steps: int, start: str, device: str = "cuda") -> Any:
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    options = {"run_dir": directory, "resume": True, "unregistered_state": "ignore"}
    with shoal.init(model, optimizer, device=device, **options) as fleet:
        registered = Registered(fleet, optimizer, start, device)
        tensors = registered.tensor, registered.in_place[0]
        for x in fleet.steps(DataLoader(DATA, 4), max_steps=steps):
            registered.count()
            fleet.backward(model(x).mean())
            fleet.step()
        assert tensors[1] is registered.in_place[0]
        return registered.describe()


def assert_counts(found: dict[str, Any], gpu: str, steps: int) -> None:
    for way, sums in found.items():
        expected = {"gpu": (gpu, steps), "cpu": ("cpu", steps)}
        assert sums == {name: expected[name] for name in sums} and sums, way


@pytest.mark.parametrize("start", ["empty", "placed", "swapped"])
def test_registered_tensors_return_to_their_devices_at_a_resume(tmp_path, start) -> None:
    count_steps(tmp_path, 2, start)
    assert_counts(count_steps(tmp_path, 4, start), "cuda:0", 4)


def test_a_checkpoint_moves_between_cpus_and_gpus(tmp_path) -> None:
    """That of a CPU run records no devices, like those of earlier releases."""
    count_steps(tmp_path, 2, "placed", "cpu")
    found = count_steps(tmp_path, 4, "placed")
    del found["extra state"]  # The CPU run has none.
    assert_counts(found, "cuda:0", 4)
    assert_counts(count_steps(tmp_path, 6, "placed", "cpu"), "cpu", 6)


@needs_two
def test_registered_tensors_return_to_each_workers_gpu_at_a_retry_and_a_join(tmp_path) -> None:
    results = run_job(tmp_path, "kill", 2, "--scaling", "unscaled", script=placement_job.__file__)
    assert list_exits(tmp_path) == ["killed"]
    survivor, replacement = results["w0"], results["w2"]
    assert (survivor["gpu"], replacement["gpu"]) == (0, 1)
    # Rank 1 was vacant for some steps.
    own = replacement["registered"].pop("per rank")
    assert (own["gpu"][0], own["cpu"][0]) == ("cuda:1", "cpu")
    assert placement_job.KILL_STEP < own["gpu"][1] == own["cpu"][1] <= survivor["steps"]
    for result in (survivor, replacement):
        gpu = f"cuda:{result['gpu']}"
        assert_counts(result["registered"], gpu, survivor["steps"])
        for name, device in result["devices"].items():
            assert device == ("cpu" if name.startswith("frozen") else gpu)
    torch.testing.assert_close(survivor["weights"], replacement["weights"], rtol=0, atol=0)
