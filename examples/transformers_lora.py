"""Fine-tune GPT-2 with LoRA and the Hugging Face Trainer, on Python's language reference.

    pip install 'shoal[transformers]' peft
    shoal run --workers 2 examples/transformers_lora.py

Only the import, the trainer's class and the optional ``shoal=`` are specific to shoal.
"""

import argparse
from pydoc_data.topics import topics

import torch
import transformers
from peft import LoraConfig, get_peft_model

from shoal.integrations.transformers import ShoalTrainer


def load_model(name):
    if name != "tiny":
        tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        tokenizer.pad_token = tokenizer.eos_token
        return transformers.AutoModelForCausalLM.from_pretrained(name), tokenizer
    config = transformers.GPT2Config(
        vocab_size=384, n_embd=32, n_layer=1, n_head=2, bos_token_id=1, eos_token_id=1
    )
    config.attn_pdrop = config.embd_pdrop = config.resid_pdrop = 0.0
    return transformers.GPT2LMHeadModel(config), transformers.ByT5Tokenizer()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", default="distilbert/distilgpt2", help='"tiny" needs no download')
    parser.add_argument("--paragraphs", type=int, default=1000)
    parser.add_argument("--epochs", type=float, default=1)
    parser.add_argument("--out", default="runs/lora")
    args = parser.parse_args()

    transformers.set_seed(0)
    model, tokenizer = load_model(args.model)
    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
    texts = [text for text in "\n".join(topics.values()).split("\n\n") if len(text) > 40]
    samples = [
        tokenizer(text, truncation=True, max_length=128) for text in texts[: args.paragraphs]
    ]
    held_out = max(1, len(samples) // 10)

    arguments = transformers.TrainingArguments(
        args.out,
        num_train_epochs=args.epochs,
        per_device_train_batch_size=4,
        learning_rate=5e-4,
        logging_steps=2,
        eval_strategy="steps",
        eval_steps=0.25,
        save_steps=0.25,
        load_best_model_at_end=True,
        report_to="none",
        use_cpu=not torch.cuda.is_available(),  # Otherwise CPU workers form no process group.
    )
    trainer = ShoalTrainer(
        model,
        arguments,
        train_dataset=samples[held_out:],
        eval_dataset=samples[:held_out],
        data_collator=transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False),
        shoal={"batch_policy": "constant:16"},  # The workers share a step's 4 batches.
    )
    trainer.train()
    trainer.save_model()
    trainer.save_state()


if __name__ == "__main__":
    main()
