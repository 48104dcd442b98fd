"""An Accelerate script that knows nothing of shoal."""

import argparse

import accelerate
import task
import torch

parser = argparse.ArgumentParser()
parser.add_argument("--output_dir")
parser.add_argument("--checkpointing_steps", choices=["epoch"])
parser.add_argument("--resume_from_checkpoint")
parser.add_argument("--per_device_train_batch_size", type=int, default=4)
parser.add_argument("--gradient_accumulation_steps", type=int, default=1)
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--prepare_scheduler", action="store_true")
args = parser.parse_args()

accelerator = accelerate.Accelerator(
    cpu=True, gradient_accumulation_steps=args.gradient_accumulation_steps
)
accelerate.utils.set_seed(args.seed)
network = task.Model()
optimizer = torch.optim.AdamW(network.parameters(), 0.02)
loader = torch.utils.data.DataLoader(
    task.make_data(), args.per_device_train_batch_size, shuffle=True
)
model, optimizer, loader = accelerator.prepare(network, optimizer, loader)
epoch_steps = len(loader) // args.gradient_accumulation_steps
length = task.EPOCHS * epoch_steps * (accelerator.num_processes if args.prepare_scheduler else 1)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0, 1 - step / length))
if args.prepare_scheduler:
    scheduler = accelerator.prepare(scheduler)
else:
    accelerator.register_for_checkpointing(scheduler)

first_epoch = 0
if args.resume_from_checkpoint:
    accelerator.load_state(args.resume_from_checkpoint)
    first_epoch = int(args.resume_from_checkpoint.rpartition("_")[2]) + 1
step = first_epoch * epoch_steps
for epoch in range(first_epoch, task.EPOCHS):
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            scheduler.step()
            step += 1
            task.log_step(network, step, scheduler.get_last_lr()[0])
    accelerator.save_state(f"{args.output_dir}/epoch_{epoch}")
if accelerator.is_main_process:
    task.save_result(network)
accelerator.end_training()
