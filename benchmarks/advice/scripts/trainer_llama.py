"""Train a tiny Llama on characters with a Hugging Face Trainer, whose warm-up is in steps."""

from tempfile import TemporaryDirectory

from small_data import load_text
from transformers import LlamaConfig, LlamaForCausalLM, TrainingArguments

from shoal.integrations.transformers import ShoalTrainer

train, validation = (
    [{"input_ids": row, "labels": row} for row in split] for split in load_text(24, 2560, 512)
)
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
        num_train_epochs=1,
        per_device_train_batch_size=8,
        per_device_eval_batch_size=256,
        learning_rate=5e-3,
        warmup_steps=30,
        eval_strategy="epoch",
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
    )
    ShoalTrainer(model, arguments, train_dataset=train, eval_dataset=validation).train()
