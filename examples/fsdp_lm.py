"""Train a small character-level transformer whose weights and optimizer state are sharded with FSDP2.

    shoal run --workers 4:4 --replica-size 2 examples/fsdp_lm.py

Each pair of workers holds one copy of the model. Kill any worker: the others keep their state, and the
replacement takes its shard from the other pair. The text is the source of a module of Python's library.
"""

import argparse
import inspect

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler

import shoal

VOCABULARY, WIDTH, CONTEXT = 256, 64, 32


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, WIDTH)
        self.positions = nn.Parameter(torch.zeros(CONTEXT, WIDTH))
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True) for _ in range(2)
        )
        self.head = nn.Linear(WIDTH, VOCABULARY)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        """Return the mean loss of predicting each next byte."""
        hidden = self.tokens(text[:, :-1]) + self.positions
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, hidden.device)
        for layer in self.layers:
            hidden = layer(hidden, mask, is_causal=True)
        return F.cross_entropy(self.head(hidden).flatten(0, 1), text[:, 1:].flatten())


def score(model: nn.Module, text: torch.Tensor) -> dict[str, tuple[torch.Tensor, int]]:
    return {"loss": (model(text) * len(text), len(text))}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--epochs", type=int, default=2)
    epochs = parser.parse_args().epochs

    shoal.init_process_group()
    torch.manual_seed(0)
    model = Transformer()
    for layer in model.layers:
        fully_shard(layer)
    fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

    windows = torch.tensor(list(inspect.getsource(argparse).encode())).unfold(
        0, CONTEXT + 1, CONTEXT
    )
    training, validation = windows[:1024], windows[1024:1280]
    sampler = DistributedSampler(training)
    loader = DataLoader(training, batch_size=16, sampler=sampler)

    fleet = shoal.init(model, optimizer)
    for epoch in fleet.epochs(epochs):
        sampler.set_epoch(epoch)
        for text in fleet.batches(loader):
            model(text).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        loss = fleet.evaluate(validation, score, local_batch=64)["loss"]
        if dist.get_rank() == 0:
            print(f"epoch {epoch}: validation loss {loss:.3f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
