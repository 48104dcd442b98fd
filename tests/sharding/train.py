"""An ordinary FSDP2 script. MODE lists its variants, and `probe` only observes it and injects faults."""

import os
import time

import lm
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint import state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import probe
import shoal

EPOCHS = int(os.environ.get("EPOCHS", "2"))
MODE = os.environ.get("MODE", "").split(",")

shoal.init_process_group()
dist.init_process_group("gloo")
if "hsdp" in MODE:
    shape = (dist.get_world_size() // 2, 2)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
else:
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
if "unsharded" in MODE:
    model = lm.initial()
else:
    with torch.device("meta"):
        model = lm.Model()
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh)
    model.to_empty(device="cpu")
    dcp.load(model.state_dict(), checkpoint_id="initial")
optimizer, scheduler = lm.optimize(model)
data = lm.data()
sampler = DistributedSampler(data)
loader = DataLoader(lm.Stream(), 4) if "stream" in MODE else DataLoader(data, 4, sampler=sampler)


def score(model, batch):
    tokens = batch[0]
    return {"loss": (lm.loss_of(model, tokens) * len(tokens), len(tokens))}


@torch.no_grad()
def validate():
    probe.score(float(lm.loss_of(model, data[:][0])))


def save(place):
    """Write both kinds of file. A repeated call overwrites one, and adds one."""
    dcp.save(model.state_dict(), checkpoint_id=f"dcp-{place}-{fleet.step_count}")
    whole = model.head.weight.full_tensor()
    if dist.get_rank() == 0:
        torch.save(whole, f"head-{place}-{time.time_ns()}-{fleet.step_count}.pt")
        torch.save(whole, f"head-{place}-{fleet.step_count}.pt")


scaling = shoal.scaling.SquareRoot(reference_batch=8) if "scaling" in MODE else None
fleet = shoal.init(
    model, optimizer, scaling=scaling, batch_policy=os.environ.get("POLICY", "proportional")
)
if "lost_state" in MODE:
    average = model.head.weight.detach().clone()
    weights = model.state_dict()
    fleet.register("first", average.to_local().clone())
if "per_rank" in MODE:
    own_steps = fleet.register("own_steps", 0, per_rank=True)
probe.attach(fleet, model, optimizer)
for epoch in fleet.epochs(EPOCHS):
    sampler.set_epoch(epoch)
    if "saves" in MODE:
        save("top")
    for tokens, index in fleet.batches(loader):
        probe.batch(index)
        if "saves" in MODE and fleet.step_count < 3:
            save("open")
        if "clears_first" in MODE:
            optimizer.zero_grad()
        loss = lm.loss_of(model, tokens)
        if "explicit" in MODE:
            fleet.backward(loss)
            fleet.clip_grad_norm_(lm.MAX_NORM)
            if fleet.step():
                scheduler.step()
        else:
            if "count" in MODE:
                count = torch.tensor(len(tokens))
                dist.all_reduce(count)
                loss = loss * len(tokens) * dist.get_world_size() / count
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), lm.MAX_NORM)
            optimizer.step()
            scheduler.step()
            if "clears_first" not in MODE:
                optimizer.zero_grad()
        if "lost_state" in MODE:
            average.lerp_(weights["head.weight"], 0.1)
        if "per_rank" in MODE:
            own_steps.value += 1
        probe.after_step()
        if "validate_steps" in MODE:
            validate()
    if "evaluate" in MODE:
        probe.score(fleet.evaluate(data, score, local_batch=20)["loss"])
    if "validate" in MODE:
        validate()
    if "saves" in MODE:
        save("end")
    probe.after_epoch()

probe.finish()
if "per_rank" in MODE:
    probe.log("own_steps", rank=dist.get_rank(), steps=own_steps.value)
model.to("cpu")
if "save" in MODE:
    weights, moments = state_dict.get_state_dict(model, optimizer)
    saving = dcp.async_save({"model": weights, "optimizer": moments}, checkpoint_id="saved")
    options = state_dict.StateDictOptions(full_state_dict=True, cpu_offload=True)
    whole = state_dict.get_model_state_dict(model, options=options)
    if dist.get_rank() == 0:
        torch.save(whole, "whole.pt")
    saving.result()
dist.destroy_process_group()
