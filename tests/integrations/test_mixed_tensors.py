"""The whole weights of a model that was sharded answer as replicated DTensors, and stay plain tensors."""

import io
from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor

import shoal
from shoal.fleet.default_group import registration
from shoal.fleet.default_group.peers import SetupPeers
from shoal.fleet.default_group.sum_warnings import SumWarnings
from shoal.ports.accelerate.sharding.mixed_tensors import MIXED_TENSORS, allow_mixed_tensors

VALUES = torch.arange(6.0).view(3, 2)


@pytest.fixture
def weight():
    """A whole weight on the second of two workers, whose peer sends what this one does."""
    if torch.__version__ < "2.13":
        pytest.skip("sharded training needs torch 2.13")
    shoal.init_process_group()
    registration._registration.outside = SetupPeers(1, 2, lambda own: [own, own])
    dist.group.WORLD.on_sum = SumWarnings(2).check_sum
    allow_mixed_tensors(SimpleNamespace(device_type="cpu", mesh_dim_names=("shoal_replica",)))
    yield nn.Parameter(VALUES.clone())
    MIXED_TENSORS.undo()
    dist.destroy_process_group()


def test_the_local_part_is_the_whole_weight(weight):
    assert weight.placements == weight.data.placements == (Replicate(),)
    assert weight.device_mesh.ndim == 1 and weight.device_mesh.get_local_rank() == 0
    weight.to_local().sum().backward()
    assert torch.equal(weight.grad.to_local(), torch.ones(3, 2))
    with torch.no_grad():
        weight.to_local().mul_(2)
    assert torch.equal(weight, 2 * VALUES)


def test_a_sum_over_the_mesh_counts_the_weight_once(weight, caveats):
    total = weight.detach().to_local().sum()
    dist.all_reduce(total, group=weight.device_mesh.get_group())
    assert total == VALUES.sum()
    assert caveats.getvalue() == ""


@pytest.mark.parametrize("reads_placements", [False, True])
def test_the_check_names_a_sum_over_all_workers(weight, reads_placements, caveats):
    if reads_placements:
        assert not weight.placements[0].is_shard()
    dist.all_reduce(weight.detach().to_local().sum())
    assert ("counts that weight 2 times" in caveats.getvalue()) != reads_placements


def test_dtensors_with_a_weights_layout_work_with_it(weight):
    layout = weight.device_mesh, weight.placements
    average = DTensor.from_local(torch.zeros(3, 2), *layout)
    with torch.no_grad():
        average.lerp_(weight, 0.5)
        weight.copy_(distribute_tensor(3 * VALUES, *layout))
        weight.add_(average)
    assert type(weight) is nn.Parameter
    assert torch.equal(weight, 3.5 * VALUES)


@pytest.mark.parametrize("placement", [Replicate(), Shard(0)])
def test_a_weight_can_be_redistributed(weight, placement):
    moved = weight.detach().redistribute(placements=[placement])
    assert moved.placements == (placement,)
    assert torch.equal(moved.to_local(), VALUES) and torch.equal(moved.full_tensor(), VALUES)


def test_saves_are_ordinary_files(weight):
    state = {"weight": weight.detach().to_local(), "whole": weight.detach().clone()}
    torch.save(state, file := io.BytesIO())
    data = safetensors.torch.save(state)
    MIXED_TENSORS.undo()
    assert not hasattr(weight, "placements")
    for loaded in torch.load(io.BytesIO(file.getvalue())), safetensors.torch.load(data):
        assert [(type(each), vars(each)) for each in loaded.values()] == [(torch.Tensor, {})] * 2
        assert torch.equal(loaded["weight"], VALUES)


def test_a_script_can_still_use_these_names_for_attributes_of_its_own(weight):
    weight.placements = "own"
    assert weight.placements == "own"
