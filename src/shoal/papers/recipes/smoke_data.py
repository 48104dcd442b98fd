"""Write a few random samples in each data set's published layout."""

from __future__ import annotations

import gzip
import io
import json
import pickle
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from shoal.papers.recipes.libraries import require

SAMPLES = 64


def write_smoke_data(dataset: str, root: Path) -> dict[str, Any]:
    """Write the files, the same on every call, and return the workload parameters that read them."""
    rng = np.random.default_rng(0)
    for is_train in (True, False):
        for name, content in _generate_files(dataset, is_train, rng):
            raw = content.encode() if isinstance(content, str) else content
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_bytes(gzip.compress(raw) if name.endswith(".gz") else raw)
    options: dict[str, dict[str, Any]] = {
        **{name: {"holdout": 4} for name in ("mnist", "fashion_mnist")},
        **{name: {"cache_dir": str(root / "cache")} for name in ("lm1b", "common_crawl")},
        "cifar10": {"holdout": 4, "verify": False},
    }
    return {"data": str(root), **options.get(dataset, {})}


def _generate_files(
    dataset: str, is_train: bool, rng: np.random.Generator
) -> Iterator[tuple[str, str | bytes]]:
    count = SAMPLES if is_train else 2
    short, long = ("train", "train") if is_train else ("val", "validation")
    lines = [" ".join(map(str, rng.integers(1000, size=40 + i))) for i in range(count)]

    def draw(high: int, *shape: int) -> Any:
        return rng.integers(high, size=shape, dtype=np.uint8)

    def encode(pixels: Any, kind: str) -> bytes:
        require("PIL.Image").fromarray(pixels).save(buffer := io.BytesIO(), kind)
        return buffer.getvalue()

    def photo() -> bytes:
        return encode(draw(256, 40, 48, 3), "JPEG")

    if dataset in ("mnist", "fashion_mnist"):
        for kind, array in (("images", draw(256, count, 28, 28)), ("labels", draw(10, count))):
            header = np.array([0x800 + array.ndim, *array.shape], ">u4").tobytes()
            yield (
                f"{'train' if is_train else 't10k'}-{kind}-idx{array.ndim}-ubyte.gz",
                header + array.tobytes(),
            )
    elif dataset == "cifar10":
        for name in [f"data_batch_{n}" for n in range(1, 6)] if is_train else ["test_batch"]:
            batch = {"data": draw(256, count, 3072), "labels": draw(10, count).tolist()}
            yield f"cifar-10-batches-py/{name}", pickle.dumps(batch)
    elif dataset == "imagenet":
        yield from ((f"{short}/n{i % 2:08}/{i:02}.JPEG", photo()) for i in range(count))
    elif dataset == "open_images":
        rows = [
            f"{i:016x},verification,/m/0{c},{int(c == i % 3)}"
            for i in range(count)
            for c in range(3)
        ]
        header = "ImageID,Source,LabelName,Confidence"
        yield "class-descriptions.csv", "".join(f"/m/0{c},Class {c}\n" for c in range(3))
        yield f"{long}-annotations-human-imagelabels.csv", "\n".join([header, *rows])
        yield from ((f"{long}/{i:016x}.jpg", photo()) for i in range(count))
    elif dataset == "coco":
        box = {"bbox": [8, 4, 24, 20], "area": 480, "iscrowd": 0}
        document = {
            "images": [{"id": i, "file_name": f"{i:012}.jpg"} for i in range(count)],
            "annotations": [
                {"id": i, "image_id": i, "category_id": 1 + i % 2, **box} for i in range(count)
            ],
            "categories": [{"id": 1, "name": "person"}, {"id": 2, "name": "bicycle"}],
        }
        yield f"annotations/instances_{short}2017.json", json.dumps(document)
        yield from ((f"{short}2017/{i:012}.jpg", photo()) for i in range(count))
    elif dataset == "ade20k":
        for i in range(count):
            name = f"{'training' if is_train else long}/ADE_{short}_{i + 1:08}"
            yield f"images/{name}.jpg", photo()
            yield f"annotations/{name}.png", encode(draw(151, 40, 48), "PNG")
    elif dataset == "lm1b":
        folder, shard = (
            ("training", "-00001-of-00100") if is_train else ("heldout", ".heldout-00000-of-00050")
        )
        yield f"{folder}-monolingual.tokenized.shuffled/news.en{shard}", "\n".join(lines)
    elif dataset == "common_crawl":
        yield f"c4-{long}.00000-of-00001.json.gz", "\n".join(json.dumps({"text": t}) for t in lines)
