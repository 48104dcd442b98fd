"""A user's workload file: a tiny GPT-2 on sequences that are generated on demand."""

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import GPT2Config, GPT2LMHeadModel

from shoal.study import Workload

CONFIG = GPT2Config(
    vocab_size=16,
    n_positions=16,
    n_embd=8,
    n_layer=1,
    n_head=2,
    bos_token_id=0,
    eos_token_id=0,
    resid_pdrop=0.0,
    embd_pdrop=0.0,
    attn_pdrop=0.0,
)


class Counting:
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return torch.arange(index, 2 * index + 2)


def collate(sequences):
    labels = pad_sequence(sequences, batch_first=True, padding_value=-100)
    return {"input_ids": labels.clamp(min=0), "attention_mask": labels >= 0, "labels": labels}


def load_model():
    torch.manual_seed(0)  # The same weights every time, like a pretrained model.
    return GPT2LMHeadModel(CONFIG)


def make():
    return Workload(
        name="counting",
        model=load_model,
        train=Counting(),
        val=Counting(),
        collate=collate,
        loss=lambda output, batch: output.loss,
        loss_weight=lambda batch: (batch["labels"][:, 1:] >= 0).sum(),
        micro_batch=3,
    )
