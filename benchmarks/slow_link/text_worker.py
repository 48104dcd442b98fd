"""One of the workers that train the byte Transformer until they are ended.

Each step is padded to 40 ms before its update, so that the link limits the run and the cores do not.
Rank 0 evaluates within that padding, so no clock is stopped while messages travel. Each worker logs its
steps, seconds and the bytes that its interface has sent, and rank 0 the loss too.
"""

from __future__ import annotations

import argparse
import itertools
import json
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.utils import parameters_to_vector

from benchmarks.slow_link import text
from benchmarks.slow_link.methods import METHODS
from benchmarks.slow_link.worker import TRAINERS, sent_bytes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--method", choices=METHODS, required=True)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--out", type=Path, required=True)
    arguments = parser.parse_args()
    method, rank, out = METHODS[arguments.method], arguments.rank, arguments.out
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    train, validation = text.load_text()
    model = text.ByteTransformer(arguments.seed)
    optimizer = torch.optim.AdamW(model.parameters(), lr=method.lr, **text.ADAMW)
    step_began = 0.0
    optimizer.register_step_pre_hook(
        lambda *_: time.sleep(max(0.0, step_began + text.STEP_SECONDS - time.perf_counter()))
    )
    dist.init_process_group("gloo", f"file://{out}/store", rank=rank, world_size=method.workers)
    trainer = TRAINERS[method.system](method, model, optimizer, train, arguments.seed)
    next(trainer)
    (out / f"ready-{rank}").touch()
    while not (out / "go").exists():
        time.sleep(0.005)

    weights = None
    smoothed = parameters_to_vector(model.parameters()).detach()
    started, bytes_before = time.perf_counter(), sent_bytes()
    with (out / f"curve-{rank}.jsonl").open("w", buffering=1) as log:
        for step in itertools.count():
            step_began = time.perf_counter()
            if step % method.evaluate_every == 0:
                row = [step, step_began - started, sent_bytes() - bytes_before]
                if rank == 0:
                    evaluated = parameters_to_vector(weights.values()) if weights else smoothed
                    row.append(text.validate(evaluated[None], validation))
                log.write(json.dumps(row) + "\n")
            optimizer.param_groups[0]["lr"] = method.lr * min(1, (step + 1) / text.WARM_UP_STEPS)
            weights = next(trainer)
            if weights is None:
                smoothed.lerp_(parameters_to_vector(model.parameters()).detach(), text.SMOOTHING)


if __name__ == "__main__":
    main()
