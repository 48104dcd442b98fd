"""An ordinary Hugging Face ``Trainer`` script with LoRA. It does not import shoal."""

import sys

import numpy as np
import peft
import torch
from torch.utils.data import StackDataset
from transformers import Trainer, TrainerCallback, TrainingArguments

from benchmarks.gpu.scripts import models, probe

name = sys.argv[1]
plan = probe.read_plan()
step_probe = probe.Probe(plan)
is_timed = bool(plan.block_steps)


class ProbeCallback(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        step_probe.begin_step(state.global_step)


def read_weights() -> np.ndarray:
    return probe.flatten(weight for weight in model.parameters() if weight.requires_grad)


options = TrainingArguments(
    "out",
    per_device_train_batch_size=plan.local_batch,
    num_train_epochs=1,
    learning_rate=1e-3,
    bf16=is_timed,
    logging_steps=10,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
    ddp_find_unused_parameters=False,
)
torch.manual_seed(0)
with options.device:
    dtype = torch.bfloat16 if is_timed else torch.float32
    base = models.build_llama(name, is_tiny=plan.is_tiny, dtype=dtype)
model = peft.get_peft_model(base, peft.LoraConfig(r=16, target_modules="all-linear"))
first_weights = None if is_timed else read_weights()
shape = plan.samples, models.count_positions(name, is_tiny=plan.is_tiny)
tokens = torch.randint(models.TOKENS, shape, generator=torch.Generator().manual_seed(1))
data = StackDataset(input_ids=tokens, labels=tokens)
trainer = Trainer(model, options, train_dataset=data, callbacks=[ProbeCallback()])
trainer.train()
if trainer.is_world_process_zero():
    probe.save_change(first_weights, read_weights())
