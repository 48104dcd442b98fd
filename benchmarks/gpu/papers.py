"""A study on a GPU against the same trials one by one, and a smoke run of each kind of recipe."""

from __future__ import annotations

import json

from benchmarks.gpu.jobs import SCRIPTS, SHOAL, Bench, RowFailure
from benchmarks.pairing import paired

# One for each task, and for each kind of training: all-reduce, Dynamic SGD and Leader SGD.
RECIPES = (
    "resnet50-imagenet",
    "ssd-coco",
    "fcn-ade20k",
    "cnn7-cifar10",
    "simple-cnn-mnist",
    "resnet50-open-images",
    "lstm-lm1b",
    "transformer-lm1b",
)
_SEARCH_KEYS = ("is_one_by_one", "engine", "steps_to_result", "seconds")


def time_study(bench: Bench) -> None:
    job = bench.create_job("study")
    job.start([SCRIPTS / "study.py"])
    try:
        job.wait_for_end()
    finally:
        searches = job.read_notes("engine")
        bench.values["searches"] = [
            {key: search[key] for key in _SEARCH_KEYS} for search in searches
        ]
    ours = [search for search in searches if not search["is_one_by_one"]]
    theirs = [search for search in searches if search["is_one_by_one"]]
    seconds = ([search["seconds"] for search in side] for side in (ours, theirs))
    row = paired("study", "seconds", *seconds, peer="one by one")
    assert row.theirs is not None and row.ratio is not None and row.interval is not None
    bench.values["search_seconds"] = {
        "shoal": round(row.ours, 2),
        "one_by_one": round(row.theirs, 2),
        "ratio": round(row.ratio, 3),
        "interval": [round(bound, 3) for bound in row.interval],
        "pairs": row.pairs,
    }
    if any(search["steps_to_result"] is None for search in searches):
        raise RowFailure("A search has not reached its goal.")


def run_recipe(name: str, bench: Bench) -> None:
    job = bench.create_job("shoal")
    options = ["--workers=2:2", "--share-gpus", "--max-restarts=0", "--run-dir=run", "--no-report"]
    job.start([*SHOAL, *options, name, "--smoke", "--set", "device=cuda"])
    job.wait_for_end()
    summary = json.loads((job.directory / "run" / "summary.json").read_text())
    bench.values["steps"] = summary["steps"]
    bench.values["warnings"] = job.list_warnings()
