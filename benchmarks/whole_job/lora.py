"""A Hugging Face Trainer with LoRA, on a Llama of 400 M parameters. ``--ported`` adds shoal's lines."""

import argparse

import torch
from peft import LoraConfig, get_peft_model
from records import record_live_bytes, record_step
from torch.utils.data import StackDataset
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

SAMPLES = 1024
SAMPLE_TOKENS = 64


class RecordSteps(TrainerCallback):
    def on_step_end(self, *_: object, **__: object) -> None:
        record_step()


parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--ported", action="store_true")
args = parser.parse_args()

if args.ported:
    from shoal.integrations.transformers import elastic
torch.manual_seed(0)
config = LlamaConfig(
    hidden_size=1024,
    intermediate_size=2816,
    num_hidden_layers=26,
    num_attention_heads=16,
    use_cache=False,
)
tokens = torch.randint(config.vocab_size, (SAMPLES, SAMPLE_TOKENS))
record_live_bytes()
model = get_peft_model(LlamaForCausalLM(config), LoraConfig(task_type="CAUSAL_LM"))
model.register_forward_hook(record_live_bytes)
arguments = TrainingArguments(
    "out",
    max_steps=args.steps,
    per_device_train_batch_size=2,
    use_cpu=True,
    ddp_find_unused_parameters=False,
    report_to="none",
)
data = StackDataset(input_ids=tokens, labels=tokens)
trainer = Trainer(model, arguments, train_dataset=data, callbacks=[RecordSteps()])
if args.ported:
    elastic(trainer)
trainer.train()
