"""A small language model, data and each tool's configuration, as a user would have them in a directory."""

import json
import random
import shutil
from pathlib import Path

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    BertConfig,
    BertModel,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
)

WORDS = [f"w{number}" for number in range(28)]
SPECIAL = {"unk_token": "<unk>", "bos_token": "<s>", "eos_token": "</s>", "pad_token": "<pad>"}
# The training samples fill neither an epoch's last step nor its last batch.
TRAINING_SAMPLES = 75
TEST_SAMPLES = 6


def write_tokenizer(directory):
    vocabulary = {word: number for number, word in enumerate([*SPECIAL.values(), *WORDS])}
    words = Tokenizer(models.WordLevel(vocabulary, "<unk>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    PreTrainedTokenizerFast(tokenizer_object=words, **SPECIAL).save_pretrained(directory)
    return vocabulary


def write_model(directory, width=16, dropout=0.0):
    vocabulary = write_tokenizer(directory)
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=len(vocabulary),
        hidden_size=width,
        intermediate_size=2 * width,
        num_hidden_layers=2,
        num_attention_heads=2,
        attention_dropout=dropout,
        initializer_range=0.8 / width**0.5,
        pad_token_id=vocabulary["<pad>"],
    )
    LlamaForCausalLM(config).save_pretrained(directory)


def write_encoder(directory):
    """BERT has dropout by default."""
    vocabulary = write_tokenizer(directory)
    torch.manual_seed(0)
    config = BertConfig(
        vocab_size=len(vocabulary),
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=2,
        num_attention_heads=2,
        max_position_embeddings=32,
        pad_token_id=vocabulary["<pad>"],
    )
    BertModel(config).save_pretrained(directory)


def write_data(directory):
    generator = random.Random(0)

    def draw_text():
        return " " + " ".join(generator.choices(WORDS, k=generator.randint(2, 9)))

    rows = [[draw_text() for _ in range(3)] for _ in range(TRAINING_SAMPLES + TEST_SAMPLES)]
    splits = {"train": rows[:TRAINING_SAMPLES], "test": rows[TRAINING_SAMPLES:]}
    columns = {
        "sft": ("prompt", "completion"),
        "dpo": ("prompt", "chosen", "rejected"),
        "grpo": ("prompt",),
    }
    for task, names in columns.items():
        (directory / task).mkdir(parents=True)
        for split, part in splits.items():
            records = [dict(zip(names, row, strict=False)) for row in part]
            (directory / task / f"{split}.json").write_text(json.dumps(records))
    records = [{"instruction": row[0], "input": "", "output": row[1]} for row in rows]
    (directory / "instructions.json").write_text(json.dumps(records))
    index = {"instructions": {"file_name": "instructions.json"}}
    (directory / "dataset_info.json").write_text(json.dumps(index))


def create_workspace(directory, dropout=0.0):
    shutil.copytree(Path(__file__).with_name("configs"), directory)
    (directory / "control").mkdir()
    write_model(directory / "model", dropout=dropout)
    write_encoder(directory / "encoder")
    write_data(directory / "data")
