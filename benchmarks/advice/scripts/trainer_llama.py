"""Train a tiny Llama on characters with a Hugging Face Trainer, AdamW and a linear decay."""

from tempfile import TemporaryDirectory

from small_data import load_text, read_batch
from transformers import LlamaConfig, LlamaForCausalLM, TrainingArguments

from shoal.integrations.transformers import ShoalTrainer

train, validation = (
    [{"input_ids": row, "labels": row} for row in split] for split in load_text(12, 16384, 1024)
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
        max_steps=500,
        per_device_train_batch_size=read_batch(8),
        per_device_eval_batch_size=512,
        learning_rate=3e-3,
        warmup_steps=25,
        eval_strategy="steps",
        eval_steps=250,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = ShoalTrainer(model, arguments, train_dataset=train, eval_dataset=validation)
    trainer.train()
    trainer.evaluate()
