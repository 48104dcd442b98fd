"""An ordinary Hugging Face Trainer script that does not import shoal. The README runs it under --adapt.

It trains a tiny Llama on Python's language reference, so it downloads nothing.
"""

from pydoc_data.topics import topics

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

set_seed(0)
text = torch.tensor(list("".join(topics.values()).encode()))
rows = text[: len(text) // 64 * 64].view(-1, 64)
config = LlamaConfig(
    vocab_size=256,
    hidden_size=64,
    intermediate_size=128,
    num_hidden_layers=2,
    num_attention_heads=2,
)
arguments = TrainingArguments(
    "out/trainer",
    max_steps=300,
    per_device_train_batch_size=8,
    learning_rate=3e-3,
    logging_steps=100,
    disable_tqdm=True,
    report_to="none",
    use_cpu=True,  # so that two workers run on any machine
)
data = [{"input_ids": row, "labels": row} for row in rows]
trainer = Trainer(LlamaForCausalLM(config), arguments, train_dataset=data)
trainer.train()
trainer.save_model()
