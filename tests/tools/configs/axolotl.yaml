# All weights train, because Axolotl does not seed a LoRA adapter, also under torchrun.
base_model: model
datasets:
  - path: data/instructions.json
    type: alpaca
val_set_size: 6
dataset_num_proc: 1
sequence_len: 128
output_dir: out
bf16: false
seed: 42
num_epochs: 4
micro_batch_size: 2
gradient_accumulation_steps: 2
optimizer: adamw_torch
learning_rate: 0.001
lr_scheduler: cosine
warmup_ratio: 0.1
saves_per_epoch: 1
save_total_limit: 2
evals_per_epoch: 1
logging_steps: 4
# Without this, Axolotl puts each of several ranks on a GPU, also where there is none.
max_memory:
  cpu: 4GB
