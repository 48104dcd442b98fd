"""The final validation loss of six ported scripts that are resized, over that of their undisturbed runs.

Both runs have the same seed. A join takes time, so a row also gives the samples that one worker trained.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

from benchmarks.advice.scripts.small_data import load_images, load_text
from benchmarks.launch import environment, scratch_directory
from benchmarks.pairing import Row, paired, print_row
from shoal.report.run import load_run
from shoal.study.spec_file import format_toml

SCRIPTS = Path(__file__).with_name("scripts")
GROUPS = ("ddp_sgd", "fleet_sgd", "ddp_adamw", "accelerate_adamw")
GLOBAL_BATCH = 128
EPOCHS = 4
TRAIN_SAMPLES = 16_384
VALIDATION_SAMPLES = 4096
SHRINK_AT_SHARE = 0.3
GROW_AT_SHARE = 0.55
TIMEOUT_SECONDS = 900
DEFAULT = "default"
"""No ``--scaling``."""


@dataclass(frozen=True)
class Resize:
    """From ``first`` workers to one and then to ``last``, once under each of ``rules``."""

    first: int
    last: int
    rules: tuple[str, ...]


RESIZES = (Resize(4, 2, (DEFAULT,)), Resize(8, 8, (DEFAULT, "unscaled")))


@dataclass(frozen=True)
class Result:
    loss: float
    steps: int
    last_workers: int
    share_on_one_worker: float


def run(groups: Sequence[str], *, quick: bool) -> list[dict[str, object]]:
    rows = []
    with scratch_directory() as out:
        _write_data(out)
        for script in groups:
            for resize in RESIZES[:1] if quick else RESIZES:
                for row in _compare(script, resize, out):
                    print_row(row)
                    rows.append(row.as_dict())
    return rows


def _write_data(out: Path) -> None:
    images = load_images(TRAIN_SAMPLES, VALIDATION_SAMPLES)
    halved = [(torch.nn.functional.avg_pool2d(x, 2), y.clone()) for x, y in images]
    torch.save(halved, out / "images.pt")
    torch.save(load_text(8, TRAIN_SAMPLES, VALIDATION_SAMPLES), out / "text.pt")


def _compare(script: str, resize: Resize, out: Path) -> Iterator[Row]:
    samples = EPOCHS * TRAIN_SAMPLES
    events = [
        {"at_samples": round(SHRINK_AT_SHARE * samples), "leave": resize.first - 1},
        {"at_samples": round(GROW_AT_SHARE * samples), "join": resize.last - 1},
    ]
    (out / "events.toml").write_text(format_toml({"event": events}))
    fixed = [f"--workers={resize.first}:{resize.first}"]
    undisturbed = _train(script, resize.first, fixed, out / f"{script}_{resize.first}")
    for rule in resize.rules:
        name = f"{script}_{resize.first}_1_{resize.last}_{rule}"
        options = [f"--workers={resize.first}", "--script=events.toml"]
        if rule != DEFAULT:
            options.append(f"--scaling={rule}")
        resized = _train(script, resize.first, options, out / name)
        if resized.last_workers != resize.last or not resized.share_on_one_worker:
            raise RuntimeError(f"The run in {out / name} ended before both resizes.")
        note = (
            f"{resized.steps} steps against {undisturbed.steps}, "
            f"{resized.share_on_one_worker:.0%} of the samples on one worker"
        )
        yield paired(
            name, "loss", [resized.loss], [undisturbed.loss], peer="undisturbed", note=note
        )


def _train(script: str, workers: int, options: Sequence[str], run_dir: Path) -> Result:
    command = [sys.executable, "-m", "shoal", "run", "--no-report", f"--run-dir={run_dir}"]
    command += ["--seed=0", *options, str(SCRIPTS / f"{script}.py")]
    command += [str(GLOBAL_BATCH // workers), str(EPOCHS)]
    with run_dir.with_suffix(".log").open("w") as log:
        subprocess.run(
            command,
            cwd=run_dir.parent,
            env=environment(),
            stdout=log,
            stderr=log,
            timeout=TIMEOUT_SECONDS,
            check=True,
        )
    summary = json.loads((run_dir / "summary.json").read_text())
    if summary["samples_used"] != EPOCHS * TRAIN_SAMPLES or summary["samples_repeated"]:
        raise RuntimeError(f"The run in {run_dir} did not train every sample once per epoch.")
    output = run_dir.with_suffix(".log").read_text()
    for line in output.splitlines():
        if "shoal warning" in line:
            print(f"{run_dir.name}: {line}", file=sys.stderr)
    steps = load_run(run_dir).steps
    sizes = np.diff(steps.samples, prepend=0)
    return Result(
        loss=float(output.rpartition("final loss ")[2].split()[0]),
        steps=len(steps),
        last_workers=int(steps.workers[-1]),
        share_on_one_worker=float(sizes[steps.workers == 1].sum() / sizes.sum()),
    )
