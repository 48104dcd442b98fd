"""Fine-tune distilgpt2 through a kill and a join: ``python -m benchmarks.slow_link.fine_tuning``.

It prints how much of dense DiLoCo's gain in validation loss SparseLoCo achieves. Both have their usual
outer settings for long runs, and the same period. The model is downloaded from the Hugging Face Hub.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import torch
from torch import Tensor, nn

import shoal
from benchmarks.launch import environment, scratch_directory
from benchmarks.slow_link.text import read_corpus

MODEL = "distilbert/distilgpt2"
CONTEXT, LOCAL_BATCH, PERIOD, STEPS, VALIDATION_WINDOWS = 32, 2, 8, 64, 64
RULES = {
    "diloco": shoal.sync.DiLoCo(sync_every=PERIOD, outer_lr=0.7, outer_momentum=0.9),
    "sparse_loco": shoal.sync.SparseLoCo(
        sync_every=PERIOD, outer_lr=1.0, outer_momentum=0.5, overlap=True
    ),
}
EVENTS = "[[event]]\nat_step = 20\nkill = 1\n[[event]]\nat_step = 21\njoin = 1\n"


def compute_loss(model: nn.Module, tokens: Tensor) -> Tensor:
    return model(tokens, labels=tokens).loss


def train(name: str, result: Path) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    torch.manual_seed(0)
    tokens = AutoTokenizer.from_pretrained(MODEL)(read_corpus()[200_000:400_000]).input_ids
    windows = torch.tensor(tokens).unfold(0, CONTEXT, CONTEXT)
    windows = windows[torch.randperm(len(windows))]
    validation, data = windows[:VALIDATION_WINDOWS], windows[VALIDATION_WINDOWS:]
    model = AutoModelForCausalLM.from_pretrained(MODEL)

    @torch.no_grad()
    def validate() -> float:
        return compute_loss(model.eval(), validation).item()

    before = validate()
    optimizer = torch.optim.AdamW(model.train().parameters(), lr=5e-5, fused=True)
    fleet = shoal.init(model, optimizer, sync=RULES[name])
    for batch in fleet.steps(data, local_batch=LOCAL_BATCH, max_steps=STEPS):
        fleet.backward(compute_loss(model, batch))
        fleet.step()
    if fleet.is_primary:
        result.write_text(json.dumps({"before": before, "after": validate()}))


def measure_gain(name: str, out: Path) -> float:
    (out / "events.toml").write_text(EVENTS)
    run_dir, result = out / name, out / f"{name}.json"
    options = [
        "--workers=1:2",
        f"--script={out}/events.toml",
        f"--run-dir={run_dir}",
        "--no-report",
    ]
    command = [sys.executable, "-m", "shoal", "run", *options, __file__, name, str(result)]
    subprocess.run(command, env=environment(), check=True)
    kinds = [json.loads(line)["kind"] for line in (run_dir / "events.jsonl").open()]
    if not {"kill", "join"} <= set(kinds):
        raise RuntimeError(f"The run in {run_dir} lacks a kill or a join.")
    losses = json.loads(result.read_text())
    print(f"{name}: from {losses['before']:.3f} to {losses['after']:.3f}", flush=True)
    return losses["before"] - losses["after"]


if __name__ == "__main__":
    if sys.argv[1:]:
        train(sys.argv[1], Path(sys.argv[2]))
    else:
        with scratch_directory() as directory:
            dense, sparse = (measure_gain(name, directory) for name in RULES)
        print(f"SparseLoCo achieves {sparse / dense:.0%} of DiLoCo's gain.")
