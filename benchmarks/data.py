"""CPU time of reading a ``datasets.Dataset``, of resuming a stream, and of the data check."""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

import shoal
from benchmarks.pairing import Row, paired
from shoal.data.fingerprint import fingerprint_dataset

GROUPS = ("read", "resume", "check")
ROWS, BATCH = 4096, 64


class Counter(IterableDataset):
    position = 0

    def __iter__(self) -> Iterator[int]:
        while True:
            self.position += 1
            yield self.position

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = state["position"]


def start_fleet(**options: object) -> shoal.Fleet:
    model = torch.nn.Linear(1, 1)
    return shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), **options)


def time_pairs(pairs: int, *sides: Callable[[], object]) -> list[list[float]]:
    """Return each side's CPU seconds, alternating the order and dropping a warm-up pair."""
    seconds = {side: [] for side in sides}
    for pair in range(pairs + 1):
        for side in sides[:: (-1) ** pair]:
            start = time.process_time()
            side()
            seconds[side].append(time.process_time() - start)
    return [values[1:] for values in seconds.values()]


def read_table(tokens: int, pairs: int) -> Row:
    import datasets

    ids = np.random.default_rng(0).integers(50_000, size=(ROWS, tokens))
    table = datasets.Dataset.from_dict({"ids": ids, "label": ids[:, 0]}).with_format("torch")
    loader = DataLoader(table, BATCH, shuffle=True)
    with start_fleet() as fleet:
        source = fleet.source(loader)
        seconds = time_pairs(
            pairs,
            lambda: [source.fetch(at, at + BATCH, list) for at in range(0, ROWS, BATCH)],
            lambda: list(loader),
        )
    return paired(f"read_{tokens}_tokens", "CPU s per epoch", *seconds, peer="DataLoader")


def resume_stream(pairs: int) -> Row:
    def train(run_dir: Path, steps: int) -> None:
        with start_fleet(run_dir=run_dir, resume=True) as fleet:
            for _ in fleet.steps(Counter(), local_batch=1024, max_steps=steps):
                fleet.skip()

    def prepare(root: Path, steps: int) -> Callable[[], None]:
        train(root / "saved", steps)
        copies = [shutil.copytree(root / "saved", root / str(i)) for i in range(pairs + 1)]
        return lambda: train(copies.pop(), steps + 1)

    with tempfile.TemporaryDirectory() as root:
        seconds = time_pairs(
            pairs, prepare(Path(root, "late"), 200), prepare(Path(root, "early"), 2)
        )
    unit = "CPU s to resume at sample 204,800 and take a step"
    return paired("resume_stream", unit, *seconds, peer="at sample 2,048")


class Images:
    def __len__(self) -> int:
        return 50_000

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return torch.rand(3, 32, 32), index % 10


def check_data(pairs: int) -> Row:
    """Use the wall clock, because the fingerprint is taken in another process."""
    data, seconds = Images(), ([], [])
    sides = (lambda: fingerprint_dataset(data), lambda: sum(1 for _ in DataLoader(data, BATCH)))
    for _ in range(pairs):
        for side, found in zip(sides, seconds, strict=True):
            start = time.perf_counter()
            side()
            found.append(time.perf_counter() - start)
    return paired("check_data", "s per epoch", *seconds, peer="only reading the epoch")


def run(groups: Sequence[str], *, quick: bool) -> list[dict[str, object]]:
    torch.set_num_threads(1)
    pairs = 9 if quick else 31
    rows = [read_table(tokens, pairs) for tokens in (8, 512) if "read" in groups]
    if "resume" in groups:
        rows.append(resume_stream(pairs))
    if "check" in groups:
        rows.append(check_data(pairs))
    return [row.as_dict() for row in rows]
