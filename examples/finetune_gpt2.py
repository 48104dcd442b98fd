"""Fine-tune a pretrained GPT-2 on a text file, or by default on Python's language reference.

    pip install transformers
    shoal run --workers 2 examples/finetune_gpt2.py --text book.txt

Load the result with ``AutoModelForCausalLM.from_pretrained("runs/gpt2")``.
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import shoal


def load_blocks(tokenizer, path, block_tokens, max_blocks):
    """Cut the text into blocks of tokens, and hold out the last tenth for validation."""
    text = path.read_text(encoding="utf-8") if path else "\n".join(topics.values())
    tokens = torch.tensor(tokenizer(text, verbose=False).input_ids)
    if len(tokens) < 2 * block_tokens:
        raise SystemExit(
            f"The text has {len(tokens)} tokens; it needs at least {2 * block_tokens}."
        )
    blocks = tokens.unfold(0, block_tokens, block_tokens)[:max_blocks]
    return blocks.tensor_split([len(blocks) * 9 // 10])


def validation_loss(model, tokens):
    return {"loss": (model(tokens, labels=tokens).loss * len(tokens), len(tokens))}


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", default="distilbert/distilgpt2", help="hub name or directory")
    parser.add_argument("--text", type=Path, help="UTF-8 text file")
    parser.add_argument("--block-tokens", type=int, default=128)
    parser.add_argument("--max-blocks", type=int, help="use only the start of the text")
    parser.add_argument("--epochs", type=int, default=1)
    parser.add_argument("--out", default="runs/gpt2")
    args = parser.parse_args()

    tokenizer = AutoTokenizer.from_pretrained(args.model)
    train_set, validation_set = load_blocks(
        tokenizer, args.text, args.block_tokens, args.max_blocks
    )
    model = AutoModelForCausalLM.from_pretrained(args.model).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5, fused=True)

    # A step has 8 blocks for any number of workers, so the learning rate needs no scaling.
    fleet = shoal.init(
        model, optimizer, batch_policy="constant:8", schedule=shoal.schedules.cosine()
    )
    for epoch in fleet.epochs(args.epochs):
        for tokens in fleet.batches(train_set, local_batch=4):
            fleet.backward(model(tokens, labels=tokens).loss)
            fleet.clip_grad_norm_(1.0)
            fleet.step()
        scores = fleet.evaluate(validation_set, validation_loss, local_batch=4)
        if fleet.is_primary:
            print(f"epoch {epoch}: validation loss {scores['loss']:.4f}")

    if fleet.is_primary:
        model.save_pretrained(args.out)
        tokenizer.save_pretrained(args.out)


if __name__ == "__main__":
    main()
