"""``train.py`` as it would be written for torchrun. It saves every five steps, and at a signal."""

import platform
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

SAMPLES = 200


def save(state):
    folder = Path(f"out/step-{state['step']}")
    folder.mkdir(parents=True, exist_ok=True)
    torch.save(state, folder / "draft")
    (folder / "draft").rename(folder / "state.pt")


def append(name, line):
    with open(name, "a") as log:
        log.write(f"{line}\n")


def main():
    received = []
    for number in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(number, lambda *_: received.append(True))
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    state = {"step": 0, "samples": 0, "counts": torch.zeros(SAMPLES)}
    if sys.argv[1:]:
        state = torch.load(sys.argv[1])
        append("resumes", state["step"])
    counts = state["counts"]
    optimizer = torch.optim.SGD([counts], lr=1.0, maximize=True)
    own = range(state["samples"] + rank, 1000 * SAMPLES, size)
    for index in torch.utils.data.DataLoader(own, num_workers=1):
        time.sleep(0.3)
        counts.grad = torch.bincount(index % SAMPLES, minlength=SAMPLES).float()
        must_end = torch.tensor(len(received) + Path("finish").exists())
        dist.all_reduce(counts.grad)
        dist.all_reduce(must_end)
        optimizer.step()
        state["step"] += 1
        state["samples"] += size
        append("steps", f"{state['step']} {size} {platform.node()}")
        if rank == 0 and (must_end or state["step"] % 5 == 0):
            save(state)
        if must_end:
            break
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
