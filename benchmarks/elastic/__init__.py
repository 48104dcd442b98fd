"""The cost of elasticity: step time against DDP, and the stall at each membership change.

Everything runs on one machine with the defaults of ``shoal run``.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.elastic.check import check_rows
from benchmarks.elastic.large import MODELS, checkpoint_rows, large_model_rows, staging_rows
from benchmarks.elastic.long_run import history_rows, survivor_rows
from benchmarks.elastic.machines import machines_rows
from benchmarks.elastic.membership import kill_and_join_rows, leave_rows
from benchmarks.elastic.restart import restart_rows
from benchmarks.elastic.restart_trl import restart_trl_rows
from benchmarks.elastic.scale import scale_rows, start_rows
from benchmarks.elastic.takeover import takeover_rows
from benchmarks.elastic.upload import upload_rows
from benchmarks.launch import have_workers_succeeded, shoal_run
from benchmarks.order import run as order_rows
from benchmarks.pairing import Row, paired

HERE = Path(__file__).parent
SIZES = ("13k", "351k", "3m", "25m")
GROUPS = (
    "step",
    "machines",
    "rank_state",
    "straggler",
    "memory",
    *MODELS,
    "checkpoint",
    "staging",
    "upload",
    "kill",
    "restart",
    "restart_trl",
    "leave",
    "join",
    "takeover",
    "history",
    "survivor",
    "scale",
    "start",
    "check",
    "order",
)


def step_rows(out: Path, *, pairs: int) -> list[Row]:
    """Compare step time with DDP at four model sizes, alternating in the same two processes."""
    rows = []
    for size in SIZES:
        run_step_workers(out, size, "None", pairs)
        result = json.loads((out / f"{size}-None-w0.json").read_text())
        ours = [a for a, _ in result["pairs"]]
        theirs = [b for _, b in result["pairs"]]
        rows.append(
            paired(
                f"step_{size}",
                "seconds per step",
                ours,
                theirs,
                peer="torch DDP, gloo, same bucket size",
                note=f"{result['workers']} workers, one thread each",
            )
        )
    return rows


def rank_state_rows(out: Path, *, pairs: int) -> list[Row]:
    """Compare step time at 3 M parameters with and without a small part per rank."""
    arguments = [str(HERE / "rank_state_worker.py"), "--out", str(out), "--pairs", str(pairs)]
    if shoal_run("--no-report", *arguments, directory=out / "rank-state", workers=2).wait(600):
        raise RuntimeError(f"The workers with state per rank failed. See {out}.")
    ours, theirs = zip(*json.loads((out / "rank_state.json").read_text()), strict=True)
    note = "2 workers; a best score, two meters and a torch generator"
    return [paired("rank_state_3m", "seconds per step", ours, theirs, peer="no part", note=note)]


def straggler_rows(out: Path, *, pairs: int) -> list[Row]:
    """Compare step time with DDP when one of four workers runs at half speed."""
    arguments = [str(HERE / "straggler_worker.py"), "--out", str(out), "--pairs", str(pairs)]
    if shoal_run("--no-report", *arguments, directory=out / "straggler", workers=4).wait(600):
        raise RuntimeError(f"The straggler's workers failed. See {out}.")
    ours, theirs = zip(*json.loads((out / "straggler.json").read_text()), strict=True)
    note = "4 workers, 16 micro-batches that sleep for 20 ms, or 40 ms on one worker"
    return [paired("step_straggler", "seconds per step", ours, theirs, peer="torch DDP", note=note)]


def memory_rows(out: Path) -> list[Row]:
    """Compare the peak resident memory of one of two workers with DDP at 3 M parameters."""
    peaks = {}
    for side in ("shoal", "ddp"):
        run_step_workers(out, "3m", side, 1)
        peaks[side] = json.loads((out / f"3m-{side}-w0.json").read_text())["peak_bytes"]
    extra_bytes = peaks["shoal"] - peaks["ddp"]
    return [
        Row(
            name="memory_3m",
            unit="peak resident bytes",
            ours=peaks["shoal"],
            theirs=peaks["ddp"],
            peer="torch DDP, gloo",
            ratio=peaks["shoal"] / peaks["ddp"],
            pairs=1,
            same_work=True,
            note=f"{extra_bytes / 2**20:+.1f} MiB against DDP; both import shoal",
        )
    ]


def run_step_workers(out: Path, size: str, side: str, pairs: int) -> None:
    """Run two step workers and leave their result files in ``out``."""
    arguments = [str(HERE / "step_worker.py"), "--size", size, "--out", str(out)]
    arguments += ["--pairs", str(pairs)]
    if size == "25m":
        arguments += ["--steps", "3"]
    if side != "None":
        arguments += ["--only", side]
    directory = out / f"run-{size}-{side}"
    shoal_run(*arguments, directory=directory, workers=2).wait(600)
    if not have_workers_succeeded(directory):
        raise RuntimeError(f"The step workers of size {size} failed. See {out}.")


def run(groups: Sequence[str] = GROUPS, *, quick: bool = False) -> list[dict[str, object]]:
    rows: list[dict[str, object]] = []
    with tempfile.TemporaryDirectory(prefix="shoal-bench-") as folder:
        out = Path(folder)
        results: list[Row] = []
        if "step" in groups:
            results += step_rows(out, pairs=10 if quick else 40)
        if "machines" in groups:
            results += machines_rows(out, pairs=2 if quick else 30)
        if "rank_state" in groups:
            results += rank_state_rows(out, pairs=10 if quick else 200)
        if "straggler" in groups:
            results += straggler_rows(out, pairs=3 if quick else 20)
        if "memory" in groups:
            results += memory_rows(out)
        for model in MODELS:
            if model in groups:
                results += large_model_rows(out, model, pairs=12 if quick else 30)
        if "checkpoint" in groups:
            results += checkpoint_rows(out, checkpoints=2 if quick else 3)
        if "staging" in groups:
            results += staging_rows(out, pairs=1 if quick else 3)
        if "upload" in groups:
            results += upload_rows(out, pairs=2 if quick else 5)
        if "kill" in groups or "join" in groups:
            results += kill_and_join_rows(out, kills=6 if quick else 24, pairs=1 if quick else 4)
        if "restart" in groups:
            results += restart_rows(
                out, step_pairs=4 if quick else 30, kill_pairs=2 if quick else 8
            )
        if "restart_trl" in groups:
            results += restart_trl_rows(out, pairs=1 if quick else 3)
        if "leave" in groups:
            results += leave_rows(out, leaves=2 if quick else 8)
        if "scale" in groups:
            results += scale_rows(out, large=32 if quick else 128)
        if "start" in groups:
            results += start_rows(out, workers=8 if quick else 64, times=1 if quick else 3)
        if "takeover" in groups:
            results += takeover_rows(out, pairs=1 if quick else 3)
        if "history" in groups:
            results += history_rows(out, times=1 if quick else 3)
        if "survivor" in groups:
            results += survivor_rows(out, kills=30 if quick else 1000)
        if "check" in groups:
            results += check_rows(out, times=1 if quick else 3)
        rows += [row.as_dict() for row in results]
    if "order" in groups:
        rows += order_rows()
    return rows
