import argparse

import steps
import task
import torch
from accelerate import Accelerator
from accelerate.utils import DataLoaderConfiguration, ProjectConfiguration

parser = argparse.ArgumentParser()
parser.add_argument("--gradient_accumulation_steps", type=int, default=1)
parser.add_argument("--resume_from_checkpoint")
args = parser.parse_args()

accelerator = Accelerator(
    cpu=True,
    gradient_accumulation_steps=args.gradient_accumulation_steps,
    dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True),
    project_config=ProjectConfiguration("out", automatic_checkpoint_naming=True, total_limit=5),
)
model = task.make_classifier()
optimizer = torch.optim.AdamW(model.parameters(), 0.03)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
loader = torch.utils.data.DataLoader(task.make_points(), 4, shuffle=True)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
accelerator.register_for_checkpointing(scheduler)
if args.resume_from_checkpoint:
    accelerator.load_state(args.resume_from_checkpoint)
    accelerator.project_configuration.iteration = scheduler.last_epoch // 4

for epoch in range(scheduler.last_epoch // 4, task.EPOCHS):
    loader.set_epoch(epoch)
    for x, y in loader:
        steps.begin(scheduler.last_epoch, accelerator.process_index)
        with accelerator.accumulate(model):
            accelerator.backward(torch.nn.functional.cross_entropy(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            scheduler.step()
    accelerator.save_state()
if accelerator.is_main_process:
    torch.save(accelerator.unwrap_model(model).state_dict(), "out/final.pt")
accelerator.end_training()
