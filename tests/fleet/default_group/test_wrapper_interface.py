"""The DDP wrapper and ``get_backend`` answer as torch's own do."""

import copy
import io

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms import Join
from torch.distributed.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import shoal
from tests.support.threads import run_workers


@pytest.fixture
def group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


def read_attributes(**options):
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    wrapper = DistributedDataParallel(model, **options)
    assert wrapper.process_group is wrapper.join_process_group is dist.group.WORLD
    names = {name for name in dir(wrapper) if not name.startswith("_")}
    # shoal has neither of torch's C++ objects, and copies inputs on the current stream.
    names -= {"reducer", "logger", "use_side_stream_for_tensor_copies"}
    values = {name: getattr(wrapper, name) for name in names}
    return {
        name: "present" if callable(value) or "process_group" in name else repr(value)
        for name, value in values.items()
    }


@pytest.mark.parametrize(
    "options", [{}, {"bucket_cap_mb": 2, "gradient_as_bucket_view": True, "device_ids": []}]
)
def test_the_wrapper_has_torchs_public_attributes(options):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        expected = read_attributes(**options)
    finally:
        dist.destroy_process_group()
    shoal.init_process_group()
    try:
        found = read_attributes(**options)
    finally:
        dist.destroy_process_group()
    assert {name: found.get(name) for name in expected} == expected


def test_a_copy_of_the_wrapper_has_the_default_group(group):
    wrapper = DistributedDataParallel(nn.Linear(2, 1))
    file = io.BytesIO()
    torch.save(wrapper, file)
    file.seek(0)
    for other in (copy.deepcopy(wrapper), torch.load(file, weights_only=False)):
        assert other.process_group is dist.group.WORLD
        assert torch.equal(other(torch.ones(2)), wrapper(torch.ones(2)))


@pytest.mark.parametrize("enclose", [lambda model: model.join(), lambda model: Join([model])])
def test_a_loop_under_join_trains_every_sample(group, enclose):
    """The last step has a batch for only one of the two workers."""

    def worker(world):
        model = DistributedDataParallel(nn.Linear(1, 1, bias=False), init_sync=False)
        nn.init.zeros_(model.module.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        with shoal.init(model, optimizer, world=world) as fleet:
            for _ in fleet.epochs(2):
                with enclose(model):
                    for x in fleet.batches(DataLoader(torch.arange(3.0).view(3, 1))):
                        optimizer.zero_grad()
                        model(x).mean().backward()
                        optimizer.step()
        return model.module.weight.item()

    assert run_workers(2, worker) == [-2 * (0.5 + 2.0)] * 2


def test_a_loop_that_finalizes_its_backward_passes_gets_the_mean_gradient(group):
    def worker(world):
        model = DistributedDataParallel(nn.Linear(1, 1, bias=False), init_sync=False)
        model.require_manual_backward_finalization = True
        nn.init.zeros_(model.module.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        with shoal.init(model, optimizer, world=world) as fleet:
            for x in fleet.batches(DataLoader(torch.tensor([[1.0], [3.0]]))):
                loss = model(x).mean()
                assert model.should_finalize_after_backward
                loss.backward()
                model.finalize_backward()
                gradient = model.module.weight.grad.item()
                optimizer.step()
        return gradient, model.module.weight.item()

    assert run_workers(2, worker) == [(2.0, -2.0)] * 2


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"backend": "NCCL"}, "nccl"),
        ({"backend": "cpu:gloo,cuda:nccl"}, "cpu:gloo,cuda:nccl"),
        ({"device_id": torch.device("cuda", 0)}, "nccl"),
        ({}, "undefined"),
    ],
)
def test_get_backend_returns_what_the_script_asked_for(group, arguments, expected):
    assert dist.get_backend() == "shoal"
    dist.init_process_group(**arguments)
    assert dist.get_backend() == dist.get_backend(dist.group.WORLD) == expected
    assert dist.get_backend(dist.new_group()) == expected
    assert dist.get_backend(dist.new_group(backend="gloo")) == "gloo"


@pytest.mark.filterwarnings("ignore:torch.distributed.nn.functional.all_to_all is deprecated")
def test_torch_itself_is_not_told_that_the_backend_is_gloo(group, monkeypatch):
    """For Gloo, its differentiable all-to-all would scatter instead."""
    dist.init_process_group(dist.Backend.GLOO)
    monkeypatch.delattr(dist, "scatter")
    (result,) = functional.all_to_all([torch.zeros(2)], [torch.ones(2)], dist.group.WORLD)
    assert result.tolist() == [1.0, 1.0]
