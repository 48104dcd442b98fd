"""One FSDP2 script that runs under torch alone and under shoal. MODE lists the features that it uses.

Under shoal, rank 1 is killed once in the middle of an accumulation.
"""

import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint import state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler

import shoal

MODE = os.environ["MODE"].split(",")
IS_SHOAL = "SHOAL_CONTROL" in os.environ
UPDATES, PASSES, BATCH, WIDTH = 5, 2, 2, 9
VOCABULARY = 16_001  # A shard of the embedding is too large to be a recorded result.


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(WIDTH, 13)
        self.down = nn.Linear(13, WIDTH)

    def forward(self, x):
        return x + self.down(self.up(x).tanh())


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, WIDTH)
        self.blocks = nn.ModuleList([Block(), Block()])
        self.head = nn.Linear(WIDTH, 3)
        self.register_buffer("shift", torch.zeros(WIDTH))

    def forward(self, tokens):
        x = self.embed(tokens)
        x = x + self.shift.to(x.dtype)
        for block in self.blocks:
            x = checkpoint(block, x, use_reentrant=False) if "recompute" in MODE else block(x)
        return self.head(x).float().clone()


def build(seed, **options):
    torch.manual_seed(seed)
    weights = Model().state_dict() if dist.get_rank() == 0 else {}
    with torch.device("meta"):
        model = Model()
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh, **options)
    model.to_empty(device="cpu")
    loading = state_dict.StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    state_dict.set_model_state_dict(model, weights, options=loading)
    return model


def backward(tokens, index):
    if "no_sync" in MODE:
        model.set_requires_gradient_sync(index % PASSES == PASSES - 1)
        model.set_is_last_backward(index % PASSES == PASSES - 1)
    with torch.no_grad():
        target = teacher(tokens)
    loss = (model(tokens) - target).square().mean() / PASSES
    if IS_SHOAL and index == 5 and dist.get_rank() == 1 and not os.path.exists("killed"):
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    loss.backward()
    return loss.detach()


def update(loss, number):
    norm = nn.utils.clip_grad_norm_(model.parameters(), 3.0)
    optimizer.step()
    optimizer.zero_grad()
    with torch.no_grad():
        for mean, parameter in zip(average, model.parameters(), strict=True):
            mean.lerp_(parameter, 0.5)
    for group in mesh.get_all_groups() if mesh else [None]:
        dist.all_reduce(loss, group=group)
    logged[number] = torch.stack([loss, norm.full_tensor()])
    if "unfreeze" in MODE and number == 0:
        model.blocks[0].up.requires_grad_(True)


if IS_SHOAL:
    shoal.init_process_group()
dist.init_process_group("gloo")
mesh = (
    init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner")) if "hsdp" in MODE else None
)
options = {}
if "bf16" in MODE:
    options["mp_policy"] = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
if "offload" in MODE:
    options |= {"offload_policy": CPUOffloadPolicy(pin_memory=False), "reshard_after_forward": 2}
model = build(0, **options)
teacher = build(1).requires_grad_(False)
model.blocks[0].up.requires_grad_(False)
model.shift += 0.5 + dist.get_rank()
if not IS_SHOAL:  # shoal starts from rank 0's buffers.
    dist.broadcast(model.shift, 0)
if "divide" in MODE:
    model.blocks[1].set_gradient_divide_factor(1.5)
    model.blocks[1].set_force_sum_reduction_for_comms(not IS_SHOAL)  # Gloo has no PREMUL_SUM.
for block in model.blocks if "compile" in MODE and IS_SHOAL else ():
    block.compile(backend="aot_eager")
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
average = [parameter.detach().clone() for parameter in model.parameters()]
data = torch.arange(2 * UPDATES * PASSES * 4 * BATCH) * 97
logged = {}
if IS_SHOAL:
    fleet = shoal.init(model, optimizer, unregistered_state="ignore")
    fleet.register("average", average)

if "updates" in MODE:
    for number in fleet.updates(UPDATES) if IS_SHOAL else range(UPDATES):
        for index in range(number * PASSES, (number + 1) * PASSES):
            loss = backward(data.view(-1, 4, BATCH)[index, dist.get_rank()], index)
        update(loss, number)
else:
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data, shuffle=False))
    for _ in fleet.epochs(1) if IS_SHOAL else range(1):
        for index, tokens in enumerate(fleet.batches(loader) if IS_SHOAL else loader):
            if index == 2:
                continue
            loss = backward(tokens, index)
            if index % PASSES == PASSES - 1:
                update(loss, index // PASSES)
            if index + 1 == UPDATES * PASSES:
                break

with torch.no_grad():
    results = {"logged": logged, "output": model(data[:5])}
results["average"] = [mean.full_tensor() for mean in average]
if IS_SHOAL:
    fleet.close()
whole = state_dict.StateDictOptions(full_state_dict=True)
results["model"] = state_dict.get_model_state_dict(model, options=whole)
if dist.get_rank() == 0:
    torch.save(results, "shoal.pt" if IS_SHOAL else "torch.pt")
dist.barrier()
dist.destroy_process_group()
