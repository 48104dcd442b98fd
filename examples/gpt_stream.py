"""Train a small byte-level GPT for a fixed number of steps on a stream of text.

    shoal run --workers 2 examples/gpt_stream.py --text book.txt --steps 1000

The default text is Python's language reference. The stream has a ``state_dict``, so a worker that joins
or resumes seeks to its place instead of reading the file again.
"""

import argparse
from pathlib import Path
from pydoc_data import topics

import torch
from torch import nn

import shoal

CONTEXT, WIDTH = 32, 64


class ByteBlocks(torch.utils.data.IterableDataset):
    def __init__(self, path):
        self.path, self.position = Path(path), 0

    def __iter__(self):
        with self.path.open("rb") as file:
            file.seek(self.position)
            while len(block := file.read(CONTEXT + 1)) > CONTEXT:
                self.position = file.tell()
                yield torch.tensor(list(block))
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.positions = nn.Embedding(256, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        layer = nn.TransformerEncoderLayer(
            WIDTH, 4, 4 * WIDTH, 0.0, "gelu", batch_first=True, norm_first=True, bias=False
        )
        self.blocks = nn.TransformerEncoder(
            layer, 2, nn.LayerNorm(WIDTH), enable_nested_tensor=False
        )
        self.head = nn.Linear(WIDTH, 256)

    def forward(self, blocks):
        """Return the mean loss of predicting each next byte."""
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, blocks.device)
        hidden = self.blocks(self.tokens(blocks[:, :-1]) + self.positions.weight, mask)
        return nn.functional.cross_entropy(self.head(hidden).mT, blocks[:, 1:])


def build():
    torch.manual_seed(0)
    model = GPT()
    return model, torch.optim.AdamW(model.parameters(), lr=1e-3, eps=1e-6)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--text", default=topics.__file__)
    parser.add_argument("--steps", type=int, default=300)
    args = parser.parse_args()

    model, optimizer = build()
    fleet = shoal.init(model, optimizer, batch_policy="constant:16")
    for blocks in fleet.steps(ByteBlocks(args.text), local_batch=4, max_steps=args.steps):
        loss = model(blocks)
        fleet.backward(loss)
        fleet.clip_grad_norm_(1.0)
        if fleet.step() and fleet.is_primary and fleet.step_count % 50 == 0:
            print(f"step {fleet.step_count}: loss {loss.item():.3f}")


if __name__ == "__main__":
    main()
