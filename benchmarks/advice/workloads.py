"""Five training scripts, and the files that each needs in its working directory."""

from __future__ import annotations

from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch.nn import functional

from shoal.data import image_task
from shoal.recipes.cifar10 import read_cifar10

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
    "resnet8": (CLASSIFIER, "resnet8 --steps=160 --batch=32"),
}
_VALIDATION_SAMPLES = 500


def write_files(name: str, directory: Path, cifar10: Path | None) -> None:
    """Images are halved, to 14 x 14 for Fashion-MNIST and 16 x 16 for CIFAR-10, and not augmented."""
    if name == "gpt2":
        _write_gpt2(directory)
    elif name != "lightning":
        if name == "resnet8":
            train, validation = _read_cifar10(cifar10)
        else:
            task = image_task("fashion-mnist")
            train, validation = task.train, [t[: 2 * _VALIDATION_SAMPLES] for t in task.validation]
        halved = [(functional.avg_pool2d(x, 2), y.clone()) for x, y in (train, validation)]
        torch.save(halved, directory / "data.pt")


def _read_cifar10(root: Path | None) -> list[list[torch.Tensor]]:
    if root is None:
        raise SystemExit("The row resnet8 needs CIFAR-10. Pass its directory as --data.")
    _, splits = read_cifar10(root, holdout=_VALIDATION_SAMPLES, padding=0)
    torch.manual_seed(0)
    return [torch.utils.data.default_collate(list(splits[name])) for name in ("train", "val")]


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
