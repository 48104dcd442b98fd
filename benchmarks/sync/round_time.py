"""A Leader round against the averaging rounds of other libraries, in the same processes.

``round_SIZE_PEER`` times the optimizer step that includes a round, from a barrier until the last of
four workers returns. The baselines are torchft's ``LocalSGD`` and ``DiLoCo`` (one replica group per
worker, a separate lighthouse, synchronous quorums) and PyTorch's ``PeriodicModelAverager`` on Gloo,
which has no quorum and no fault tolerance. A Leader round sends half as many bytes as an average.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from benchmarks.launch import have_workers_succeeded, shoal_run
from benchmarks.pairing import Row, paired
from benchmarks.sync.round_worker import PEERS

HERE = Path(__file__).parent
WORKERS = 4
SIZES = ("3m", "25m")
NAMES = {
    "torchft_local_sgd": "torchft LocalSGD by its Manager",
    "torchft_diloco": "torchft DiLoCo by its Manager",
    "torch_averager": "torch PeriodicModelAverager, gloo",
}


def rows(out: Path, *, quick: bool) -> list[Row]:
    peers = PEERS
    if find_spec("torchft") is None:
        print("torchft is not installed, so its rows are left out.", file=sys.stderr)
        peers = [peer for peer in PEERS if not peer.startswith("torchft")]
    return [row(out, size, peer, pairs=6 if quick else 30) for size in SIZES for peer in peers]


def row(out: Path, size: str, peer: str, *, pairs: int) -> Row:
    """Run the workers of one size and peer."""
    arguments = ["--size", size, "--peer", peer, "--pairs", str(pairs)]
    arguments += ["--workers", str(WORKERS), "--out", str(out)]
    directory = out / f"run-{size}-{peer}"
    run = shoal_run(
        str(HERE / "round_worker.py"),
        *arguments,
        directory=directory,
        workers=WORKERS,
    )
    run.wait(900)
    found = [json.loads(path.read_text()) for path in sorted(out.glob(f"{size}-{peer}-*.json"))]
    if not have_workers_succeeded(directory) or len(found) != WORKERS:
        raise RuntimeError(f"The round workers for {size} and {peer} failed. See {directory}/logs")
    for one in found:
        if not one["equal"]["peer"] or one["equal"]["ours"]:
            raise RuntimeError(f"Expected equal replicas only under {peer}, got {one['equal']}")
    ours, theirs = slowest(found)
    return paired(
        f"round_{size}_{peer}",
        "seconds per round",
        ours,
        theirs,
        peer=NAMES[peer],
        note=f"{WORKERS} workers, one thread each",
    )


def slowest(
    found: Sequence[dict[str, list[tuple[float, float]]]],
) -> tuple[list[float], list[float]]:
    """Return the time of the slowest worker in each block, for both sides.

    Example:
        >>> slowest([{"pairs": [(1.0, 4.0)]}, {"pairs": [(2.0, 3.0)]}])
        ([2.0], [4.0])
    """
    blocks = list(zip(*(one["pairs"] for one in found), strict=True))
    return (
        [max(pair[0] for pair in block) for block in blocks],
        [max(pair[1] for pair in block) for block in blocks],
    )
