"""Finding which of the script's values a registered part has saved."""

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.testing._internal.distributed.fake_pg import FakeStore

from shoal.check.variables.coverage import _list_leaves


def test_a_small_dtensor_is_read_as_this_workers_part():
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    try:
        sums = DTensor.from_local(
            torch.tensor([1.0, 2.0]), init_device_mesh("cpu", (2,)), [Shard(0)]
        )
        leaves = [leaf for _, leaf in _list_leaves({"sums": sums})]
    finally:
        dist.destroy_process_group()
    assert sorted(leaf for leaf in leaves if isinstance(leaf, float)) == [1.0, 2.0]
