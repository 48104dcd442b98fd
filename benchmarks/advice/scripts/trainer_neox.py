"""Train a tiny GPT-NeoX on characters with a Hugging Face Trainer, which validates by step count."""

from tempfile import TemporaryDirectory

from small_data import load_text, read_batch
from transformers import GPTNeoXConfig, GPTNeoXForCausalLM, TrainingArguments

from shoal.integrations.transformers import ShoalTrainer

train, validation = (
    [{"input_ids": row, "labels": row} for row in split] for split in load_text(10, 16384, 1024)
)
config = GPTNeoXConfig(
    vocab_size=96,
    hidden_size=32,
    intermediate_size=64,
    num_hidden_layers=1,
    num_attention_heads=2,
    use_cache=False,
)
model = GPTNeoXForCausalLM(config)
with TemporaryDirectory() as output:
    arguments = TrainingArguments(
        output,
        max_steps=360,
        per_device_train_batch_size=read_batch(16),
        per_device_eval_batch_size=512,
        learning_rate=8e-3,
        lr_scheduler_type="cosine",
        warmup_steps=36,
        eval_strategy="steps",
        eval_steps=90,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = ShoalTrainer(model, arguments, train_dataset=train, eval_dataset=validation)
    trainer.train()
    trainer.evaluate()
