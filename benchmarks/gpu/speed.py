"""Time a script under shoal and under torchrun, with one rank on each GPU."""

from __future__ import annotations

import os
import shutil
import signal
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from benchmarks.gpu.jobs import SCRIPTS, SHOAL, TORCHRUN, Bench, Job, Note
from benchmarks.pairing import paired
from shoal.launcher.rundir import read_events

SIDES = ("shoal", "torchrun")
PAIRS = 7
WARM_UP_STEPS = 20
CHECKPOINT_SECONDS = 20
SAVE_STEP = 20


@dataclass(frozen=True)
class Training:
    """A script of ``scripts/`` with its arguments. ``block_steps`` take about half a second on an H200."""

    script: tuple[str, ...]
    local_batch: int
    block_steps: int
    options: tuple[str, ...] = ()


TRAININGS = {
    "small": Training(("loop.py", "small"), 32, 256),
    "resnet50": Training(("loop.py", "resnet50"), 128, 16),
    "gpt2": Training(("loop.py", "gpt2"), 8, 16),
    "gpt2-compiled": Training(("loop.py", "gpt2", "--compile"), 8, 16),
    "full-1b": Training(("loop.py", "llama-1b"), 4, 4),
    "lora-7b": Training(("trainer.py", "llama-7b"), 2, 3, ("--adapt=transformers",)),
}


def start(
    bench: Bench, side: str, training: Training, options: Sequence[str] = (), **plan: object
) -> Job:
    """Start one side with its default options, apart from ``options``. It trains until it is killed."""
    job = bench.create_job(
        side,
        steps=4096,
        local_batch=2 if bench.is_tiny else training.local_batch,
        workers=bench.gpus,
        is_ported=side == "shoal",
        **plan,
    )
    if side == "shoal":
        launcher = [*SHOAL, f"--workers={bench.gpus}", "--run-dir=run", *training.options]
    else:
        launcher = [*TORCHRUN, f"--nproc-per-node={bench.gpus}", "--local-addr=127.0.0.1"]
        launcher += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
    script, *arguments = training.script
    # With the agent's store, a restarted rank would read the addresses of the first attempt.
    job.start(
        [*launcher, *options, SCRIPTS / script, *arguments], TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1"
    )
    return job


def time_steps(name: str, bench: Bench) -> None:
    """Start both sides at once, and let them take turns at blocks of steps, while the other one waits."""
    training = TRAININGS[name]
    pairs = 2 if bench.is_tiny else PAIRS
    block_steps = 1 if bench.is_tiny else training.block_steps
    plan = {"warm_up_steps": 2 if bench.is_tiny else WARM_UP_STEPS, "block_steps": block_steps}
    # A worker that waits for its turn has not hung. Checkpoints have a row of their own.
    options = {"shoal": ["--hang-seconds=3600", "--checkpoint-every=3600"], "torchrun": []}
    bench.values["ranks"] = bench.gpus
    started = time.time()
    jobs = {side: start(bench, side, training, options[side], **plan) for side in SIDES}
    warm = {side: _await_blocks(job, 0)["time"] - started for side, job in jobs.items()}
    bench.values["start_and_warm_up_seconds"] = {side: round(warm[side], 1) for side in SIDES}
    blocks: dict[str, list[Note]] = {side: [] for side in SIDES}
    for pair in range(pairs):
        for side in reversed(SIDES) if pair % 2 else SIDES:
            (jobs[side].directory / f"turn-{pair}").touch()
            blocks[side].append(_await_blocks(jobs[side], pair + 1))
    costs = ([1e3 * block["seconds"] / block_steps for block in blocks[side]] for side in SIDES)
    step = paired(name, "ms", *costs, peer="torchrun")
    assert step.theirs is not None and step.ratio is not None and step.interval is not None
    bench.values["step_ms"] = _compare(step.ours, step.theirs) | {
        "ratio": round(step.ratio, 3),
        "interval": [round(bound, 3) for bound in step.interval],
        "pairs": pairs,
    }
    bench.values["peak_mb"] = _compare(*(blocks[side][-1]["peak_bytes"] / 1e6 for side in SIDES))
    bench.values["warnings"] = jobs["shoal"].list_warnings()


def _await_blocks(job: Job, count: int) -> Note:
    """Return rank 0's note after this many blocks."""
    return job.wait_for(lambda: job.read_notes("blocks")[count:], f"the end of block {count}")[0]


def time_checkpoint_and_kill(bench: Bench) -> None:
    """Let each side write one checkpoint, and then kill its last rank. One side runs after the other.

    The script saves with ``torch.save`` under torchrun, and shoal writes a periodic checkpoint.
    """
    pauses, recoveries = {}, {}
    for side in SIDES:
        job = _train_past_checkpoint(bench, side)
        steps = job.read_notes("step")
        times = [note["time"] for note in steps if note["rank"] == 0][SAVE_STEP // 4 :]
        gaps = [later - earlier for earlier, later in pairwise(times)]
        step_seconds = statistics.median(gaps[: SAVE_STEP // 2])
        pauses[side] = max(gaps) - step_seconds
        values = {
            "step_seconds": round(step_seconds, 3),
            "longest_pause_seconds": round(pauses[side], 3),
            # This includes the steps that a write in the background has slowed.
            "lost_seconds": round(sum(gaps) - len(gaps) * step_seconds, 2),
        }
        bench.values[side] = values
        recoveries[side] = _time_kill(job, max(steps, key=lambda note: note["rank"])["pid"])
        values["kill_to_step_seconds"] = round(recoveries[side], 2)
        job.kill()
        shutil.rmtree(job.directory)  # The other side needs the space.
    bench.values["checkpoint_pause_ratio"] = round(pauses["shoal"] / pauses["torchrun"], 3)
    bench.values["kill_to_step_ratio"] = round(recoveries["shoal"] / recoveries["torchrun"], 3)


def _train_past_checkpoint(bench: Bench, side: str) -> Job:
    training = TRAININGS["full-1b"]
    if side == "torchrun":
        job = start(
            bench, side, training, ["--max-restarts=1"], save_step=SAVE_STEP, notes_steps=True
        )
    else:
        options = [f"--checkpoint-every={3 if bench.is_tiny else CHECKPOINT_SECONDS}"]
        job = start(bench, side, training, options, notes_steps=True)

        def has_checkpoint() -> bool:
            return any(
                event["kind"] == "checkpoint" for event in read_events(job.directory / "run")
            )

        job.wait_for(has_checkpoint, "a checkpoint")
    job.wait_for(
        lambda: any(note["step"] > SAVE_STEP for note in job.read_notes("step")),
        f"step {SAVE_STEP + 1}",
    )
    return job


def _time_kill(job: Job, pid: int) -> float:
    """Return the seconds until a worker has begun two different steps, and so completed one."""
    os.kill(pid, signal.SIGKILL)
    killed_at = time.time()

    def find_second_step() -> Note | None:
        begun: dict[int, int] = {}
        for note in job.read_notes("step"):
            is_later = note["time"] > killed_at
            if is_later and begun.setdefault(note["pid"], note["step"]) != note["step"]:
                return note
        return None

    found = job.wait_for(find_second_step, "a step after the kill")
    assert found is not None
    return found["time"] - killed_at


def _compare(ours: float, theirs: float) -> dict[str, object]:
    return {"shoal": round(ours, 3), "torchrun": round(theirs, 3), "ratio": round(ours / theirs, 3)}
