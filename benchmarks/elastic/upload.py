"""Step time while a checkpoint of 100 M parameters is uploaded, against while it is written locally.

The S3 server is the tests' SeaweedFS on loopback. A real one would not use this machine's cores, so
the server is kept on one core, and only one worker trains.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import statistics
from collections.abc import Callable
from pathlib import Path

from benchmarks.elastic.large import WARM_UP_STEPS, Steps, start_job
from benchmarks.pairing import Row, paired
from shoal.launcher.rundir import UPLOADS_FILE

CHECKPOINT_SECONDS = 40  # enough to write and upload one
MAX_STEPS = 2000


def upload_rows(out: Path, *, pairs: int) -> list[Row]:
    """Follow one run through ``pairs`` checkpoints. Each is written, then uploaded."""
    if not shutil.which("weed"):
        raise RuntimeError("The upload rows need SeaweedFS's `weed` on the path.")
    from tests.launcher.bucket.server import BUCKET, serve_s3

    directory = out / "upload"
    (directory / "s3").mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.chdir(directory))
        cores = os.sched_getaffinity(0)
        os.sched_setaffinity(0, {max(cores)})
        try:
            s3 = stack.enter_context(serve_s3(directory / "s3"))
        finally:
            os.sched_setaffinity(0, cores)
        # The proxy would copy every byte through this process.
        endpoint = {"AWS_ENDPOINT_URL": "http://{}:{}".format(*s3.target)}
        url = Path(f"s3://{BUCKET}/upload")
        job = start_job("shoal", "100m", url, CHECKPOINT_SECONDS, count=1, variables=endpoint)
        train = stack.enter_context(job)
        train(WARM_UP_STEPS)
        (local,) = directory.glob("runs/s3-*")
        cycles = [_follow_checkpoint(train, local) for _ in range(pairs)]
    writing = [statistics.fmean(cycle["writing"]) for cycle in cycles]
    uploading = [statistics.fmean(cycle["uploading"]) for cycle in cycles]
    # After a slow upload, the next checkpoint is due at once.
    idle = [statistics.fmean(cycle["idle"] or cycles[0]["idle"]) for cycle in cycles]
    seconds = statistics.median(sum(cycle["uploading"]) for cycle in cycles)
    unit = "seconds per step"
    note = f"an upload took {seconds:.1f} s"
    return [
        paired("upload", unit, uploading, writing, peer="writing it locally", note=note),
        paired("upload_idle", unit, uploading, idle, peer="no checkpoint"),
    ]


def _follow_checkpoint(train: Callable[[int], Steps], local: Path) -> dict[str, list[float]]:
    """Train until the next upload is complete, and return the step times by phase."""
    seconds: dict[str, list[float]] = {"idle": [], "writing": [], "uploading": []}
    earlier = _read_uploaded_step(local)
    written = set(local.glob("checkpoints/step-*"))
    for _ in range(MAX_STEPS):
        is_written = set(local.glob("checkpoints/step-*")) - written
        (step,) = train(1)
        phase = "uploading" if is_written else "writing" if step["checkpointing"] else "idle"
        seconds[phase].append(step["seconds"])
        if is_written and _read_uploaded_step(local) != earlier:
            return seconds
    raise RuntimeError(f"No checkpoint is being uploaded from {local}.")


def _read_uploaded_step(local: Path) -> int | None:
    path = local / UPLOADS_FILE
    checkpoint = json.loads(path.read_text())["checkpoint"] if path.exists() else None
    return checkpoint and checkpoint["step"]
