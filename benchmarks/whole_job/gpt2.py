"""GPT-2 with AdamW and clipping, under DDP or FSDP2. ``--ported`` adds shoal's lines."""

import argparse

import torch
import torch.distributed as dist
from records import record_live_bytes, record_step
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler
from transformers import GPT2Config, GPT2LMHeadModel

EPOCHS = 2
LOCAL_BATCH = 2
SAMPLE_TOKENS = 64

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--layers", type=int, default=12)
parser.add_argument("--width", type=int, default=768)
parser.add_argument("--fsdp", action="store_true")
parser.add_argument("--ported", action="store_true")
args = parser.parse_args()

if args.ported:
    import shoal

    shoal.init_process_group()
dist.init_process_group("gloo")
config = GPT2Config(
    n_layer=args.layers, n_embd=args.width, n_head=args.width // 64, use_cache=False
)
torch.manual_seed(0)
samples = args.steps * LOCAL_BATCH * dist.get_world_size() // EPOCHS
tokens = torch.randint(config.vocab_size, (samples, SAMPLE_TOKENS))
torch.manual_seed(1 if args.fsdp else 1 + dist.get_rank())
record_live_bytes()
model = GPT2LMHeadModel(config)
if args.fsdp:
    for unit in (*model.transformer.h, model):
        fully_shard(unit)
else:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
sampler = DistributedSampler(tokens)
loader = DataLoader(tokens, LOCAL_BATCH, sampler=sampler)
fleet = shoal.init(model, optimizer) if args.ported else None
for epoch in fleet.epochs(EPOCHS) if fleet else range(EPOCHS):
    sampler.set_epoch(epoch)
    for batch in fleet.batches(loader) if fleet else loader:
        optimizer.zero_grad()
        loss = model(batch, labels=batch).loss
        record_live_bytes()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        record_step()
if args.fsdp or dist.get_rank() == 0:
    torch.save([model.state_dict(), optimizer.state_dict()], f"last-{dist.get_rank()}.pt")
dist.destroy_process_group()
