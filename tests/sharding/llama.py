"""A Hugging Face Llama with HSDP, bf16, activation checkpointing and the script's own accumulation.

It runs under torch alone and under shoal, where rank 1 is killed once in the middle of an accumulation.
"""

import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader, DistributedSampler
from transformers import LlamaConfig, LlamaForCausalLM

import shoal

IS_SHOAL = "SHOAL_CONTROL" in os.environ

if IS_SHOAL:
    shoal.init_process_group()
dist.init_process_group("gloo")
torch.manual_seed(0)
sizes = {"vocab_size": 51, "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2}
model = LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=2, use_cache=False))
initial = {name: value.clone() for name, value in model.state_dict().items()}
model.gradient_checkpointing_enable({"use_reentrant": False})
mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
for unit in (*model.model.layers, model):
    fully_shard(unit, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
optimizer = torch.optim.SGD(model.parameters(), 0.3, momentum=0.9)
data = torch.randint(51, (64, 8))
loader = DataLoader(data, 2, sampler=DistributedSampler(data, shuffle=False))
if IS_SHOAL:
    fleet = shoal.init(model, optimizer)

for _ in fleet.epochs(1) if IS_SHOAL else range(1):
    for index, tokens in enumerate(fleet.batches(loader) if IS_SHOAL else loader):
        model.set_requires_gradient_sync(index % 2 == 1)
        loss = model(tokens, labels=tokens).loss / 2
        if IS_SHOAL and index == 5 and dist.get_rank() == 1 and not os.path.exists("killed"):
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        loss.backward()
        if index % 2:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()

whole = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
assert not any(torch.equal(whole[name], initial[name]) for name in initial)
if dist.get_rank() == 0:
    torch.save(whole, "shoal.pt" if IS_SHOAL else "torch.pt")
dist.barrier()
dist.destroy_process_group()
