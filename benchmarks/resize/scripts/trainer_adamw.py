"""A tiny Llama on characters under a Hugging Face Trainer, with its AdamW and linear decay."""

import sys
from tempfile import TemporaryDirectory

import torch
from torch.utils.data import StackDataset
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from shoal.integrations.transformers import elastic

local_batch, epochs = map(int, sys.argv[1:])
train, validation = torch.load("text.pt")
config = LlamaConfig(
    vocab_size=96,
    hidden_size=32,
    intermediate_size=64,
    num_hidden_layers=1,
    num_attention_heads=2,
    use_cache=False,
)
model = LlamaForCausalLM(config)
with TemporaryDirectory() as output:
    arguments = TrainingArguments(
        output,
        num_train_epochs=epochs,
        per_device_train_batch_size=local_batch,
        learning_rate=0.01,
        warmup_steps=40,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=StackDataset(input_ids=train, labels=train))
    elastic(trainer)
    trainer.train()
if trainer.is_world_process_zero():
    print("final loss", model.eval()(validation, labels=validation).loss.item())
