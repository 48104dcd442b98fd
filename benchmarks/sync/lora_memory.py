"""Peak memory of LoRA fine-tuning under Leader against all-reduce. The target is at most 1.1x."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import torch
from torch import nn

import shoal
from benchmarks.launch import shoal_run
from benchmarks.pairing import Row, paired

WIDTH, LAYERS, RANK = 2048, 16, 8  # a base of 256 MiB


class LoraLinear(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
        self.down, self.up = nn.Linear(WIDTH, RANK, bias=False), nn.Linear(RANK, WIDTH, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.base(x) + self.up(self.down(x))


def train(rule: str) -> None:
    """Train, evaluate and checkpoint on one worker, and write its peak resident memory in KiB."""
    torch.manual_seed(0)
    model, data = nn.Sequential(*(LoraLinear() for _ in range(LAYERS))), torch.randn(16, WIDTH)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad])
    sync = shoal.sync.Leader(sync_every=2, pull=0.1) if rule == "leader" else None
    with shoal.init(model, optimizer, sync=sync, device="cpu") as fleet:
        for _ in fleet.epochs(2):
            for x in fleet.batches(data, local_batch=4):
                fleet.backward(model(x).square().mean())
                fleet.step()
            fleet.evaluate(data, lambda m, x: {"loss": (m(x).square().sum(), len(x))})
            fleet.checkpoint()
    peak = Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]
    Path(os.environ["SHOAL_RUN_DIR"], f"{os.environ['SHOAL_WORKER']}.peak").write_text(peak)


def measure_peak_mib(rule: str, directory: Path) -> float:
    if code := shoal_run("--no-report", __file__, rule, directory=directory, workers=2).wait():
        raise RuntimeError(f"The {rule} run in {directory} exited with code {code}.")
    return max(int(path.read_text()) for path in directory.glob("*.peak")) / 1024


def rows(directory: Path, *, quick: bool) -> list[Row]:
    ours, theirs = [], []
    for pair in range(1 if quick else 3):
        ours.append(measure_peak_mib("leader", directory / f"leader-{pair}"))
        theirs.append(measure_peak_mib("all-reduce", directory / f"all-reduce-{pair}"))
    note = "the larger of two workers; target at most 1.1"
    return [paired("lora_memory", "MiB", ours, theirs, peer="all-reduce", note=note)]


if __name__ == "__main__":
    train(sys.argv[1])
