"""A DDP script with collectives everywhere. With ``shoal`` as its first argument, it is ported."""

import os
import sys

import torch
import torch.distributed as dist
import torchmetrics
from torch import nn
from torch.distributed import _functional_collectives as functional
from torch.distributed.nn.functional import all_gather
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import shoal


def call_every_collective():
    rank, size = dist.get_rank(), dist.get_world_size()
    own, results = torch.arange(4.0) + 10 * rank, []

    def keep(output, _work=None):
        results.append(output)

    for op in ("SUM", "PRODUCT", "MIN", "MAX"):
        keep(out := own.clone(), dist.all_reduce(out, getattr(dist.ReduceOp, op)))
    for dtype in (torch.int64, torch.float64, torch.int32):
        keep(out := own.repeat(50_000).to(dtype), dist.all_reduce(out, async_op=True).wait())
    keep(out := own.clone(), dist.broadcast(out, 1))
    keep(out := [torch.empty(4) for _ in range(size)], dist.all_gather(out, own))
    keep(out := torch.empty(size * 4), dist.all_gather_into_tensor(out, own))
    keep(out := torch.empty(2), dist.reduce_scatter_tensor(out, own))
    keep(out := torch.empty(4), dist.all_to_all_single(out, own))
    keep(out := [torch.empty(4), torch.empty(4)] if rank else [], dist.gather(own, out, dst=1))
    keep(out := torch.empty(2), dist.scatter(out, list(own.chunk(2)) if rank else None, src=1))
    dist.reduce(out := own.clone(), dst=0)
    keep([] if rank else out)
    keep(out := [None] * size, dist.all_gather_object(out, {"rank": rank}))
    keep(out := [rank, own], dist.broadcast_object_list(out, src=1))
    keep(out := [] if rank else [None] * size, dist.gather_object(rank, out))
    keep(out := [None], dist.scatter_object_list(out, [rank + 5, rank + 6]))
    keep(functional.all_reduce(own, "sum", dist.group.WORLD) + 0)
    keep(functional.all_gather_tensor(own, 0, dist.group.WORLD) + 0)
    dist.barrier()
    return results


def main(mode, output):
    is_ported = mode == "shoal"
    if is_ported:
        shoal.init_process_group()
    dist.init_process_group("gloo", world_size=int(os.environ["WORLD_SIZE"]))
    probe = call_every_collective
    name = [os.getpid()]
    dist.broadcast_object_list(name)
    results = {"setup": probe(), "size": dist.get_world_size(), "name": name[0]}
    torch.manual_seed(0)
    # The last step is short.
    data = TensorDataset(torch.randn(22, 4), torch.randint(1, 9, (22,)).float())
    loader = DataLoader(data, 4, sampler=DistributedSampler(data, shuffle=False))
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 3))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    samples = torchmetrics.SumMetric()
    fleet = shoal.init(model, optimizer) if is_ported else None
    for _ in fleet.epochs(2) if fleet else range(2):
        for x, boxes in fleet.batches(loader) if fleet else loader:
            z, count = model(x), boxes.sum()
            dist.all_reduce(count)
            detection = (z.sum(1) * boxes).sum() / (count / dist.get_world_size())
            loss = detection + (z @ torch.cat(all_gather(z)).T).logsumexp(1).mean()
            results["forward"] = probe()
            fleet.backward(loss) if fleet else loss.backward()
            results["update"] = probe()
            fleet.step() if fleet else (optimizer.step(), optimizer.zero_grad())
            results["body"] = probe()
            samples.update(len(x))
        results["epoch"] = probe()
    results["samples"] = samples.compute()
    if fleet:
        fleet.close()
    results["closed"] = probe()
    torch.save({**results, "model": model.module.state_dict()}, f"{output}-{dist.get_rank()}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
