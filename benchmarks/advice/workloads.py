"""Four training scripts, and the files that each needs in its working directory."""

from __future__ import annotations

from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch.nn import functional

from shoal.data import image_task

EXAMPLES = Path(__file__).parents[2] / "examples"
CLASSIFIER = Path(__file__).with_name("classifier.py")
COMMANDS = {
    "gpt2": (
        EXAMPLES / "finetune_gpt2.py",
        "--model=model --text=text --block-tokens=16 --epochs=4",
    ),
    "lightning": (EXAMPLES / "lightning_digits.py", "--epochs=8"),
    "mlp": (CLASSIFIER, "mlp --steps=300 --batch=64"),
    "cnn": (CLASSIFIER, "cnn --steps=300 --batch=64"),
}
_VALIDATION_SAMPLES = 1000


def write_files(name: str, directory: Path) -> None:
    """Fashion-MNIST's images are halved to 14 x 14."""
    if name == "gpt2":
        _write_gpt2(directory)
    elif name != "lightning":
        task = image_task("fashion-mnist")
        splits = task.train, [t[:_VALIDATION_SAMPLES] for t in task.validation]
        halved = [(functional.avg_pool2d(x, 2), y.clone()) for x, y in splits]
        torch.save(halved, directory / "data.pt")


def _write_gpt2(directory: Path) -> None:
    """A random GPT-2 over bytes, and the start of Python's language reference."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({byte: i for i, byte in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(directory / "model")
    config = GPT2Config(vocab_size=256, n_positions=16, n_embd=96, n_layer=1, n_head=2)
    config.bos_token_id = config.eos_token_id = 0
    torch.manual_seed(0)
    GPT2LMHeadModel(config).save_pretrained(directory / "model")
    words = "\n".join(topics.values()).split()
    (directory / "text").write_text(" ".join(words)[:48_000], encoding="utf-8")
