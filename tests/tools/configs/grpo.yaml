model_name_or_path: model
dataset_name: data/grpo
output_dir: out
reward_funcs: [rewards.count_words]
use_cpu: true
bf16: false
max_steps: 32
per_device_train_batch_size: 2
gradient_accumulation_steps: 2
num_generations: 2
# Generations serve two steps, so the trainer keeps batches between them.
num_iterations: 2
max_completion_length: 6
learning_rate: 0.001
warmup_steps: 4
save_steps: 8
save_total_limit: 2
logging_steps: 4
