"""Fashion-MNIST: 60,000 training and 10,000 test images, 28x28, in ten classes.

Files are read from ``$SHOAL_DATA``, the Debian package ``dataset-fashion-mnist``, or the user's cache.
Checksums cover the decompressed bytes, because Debian compresses the files differently.
"""

from __future__ import annotations

import gzip
import hashlib
import math
import os
import shutil
import struct
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from shoal.errors import ShoalError, UsageError

DEBIAN_FOLDER = Path("/usr/share/datasets/fashion-mnist")
DEBIAN_PACKAGE = "dataset-fashion-mnist"

# Over HTTPS, the authors' own repository first, then the copy that Keras reads.
MIRRORS = (
    "https://raw.githubusercontent.com/zalandoresearch/fashion-mnist/master/data/fashion/",
    "https://storage.googleapis.com/tensorflow/tf-keras-datasets/",
)

# MD5 of the decompressed files; they guard against damage, not against an adversary.
SUMS = {
    "train-images-idx3-ubyte": "f4a8712d7a061bf5bd6d2ca38dc4d50a",
    "train-labels-idx1-ubyte": "9018921c3c673c538a1fc5bad174d6f9",
    "t10k-images-idx3-ubyte": "8181f5470baa50b63fa0f6fddb340f0a",
    "t10k-labels-idx1-ubyte": "15d484375f8d13e6eb1aabb0c3f46965",
}
_LARGEST_BYTES = 64 * 2**20


class DataMissing(ShoalError):
    """Fashion-MNIST could not be found or downloaded. The message lists the attempts."""


@dataclass(frozen=True, kw_only=True)
class FashionMnist:
    """The whole set, in the published order.

    Args:
        train_images: uint8 [60000, 28, 28].
        train_labels: int64 [60000], 0 to 9.
        test_images: uint8 [10000, 28, 28].
        test_labels: int64 [10000], 0 to 9.
        source: the folder it was read from.
    """

    train_images: Tensor
    train_labels: Tensor
    test_images: Tensor
    test_labels: Tensor
    source: str


def load_fashion_mnist(folder: str | os.PathLike[str] | None = None) -> FashionMnist:
    """Load Fashion-MNIST from disk and verify its checksums.

    Args:
        folder: Holds the four files, gzipped or not, directly or under ``fashion-mnist``. By default,
            ``$SHOAL_DATA``, Debian's folder and the cache are searched in that order.

    Raises:
        DataMissing: No default location has the files.
        UsageError: ``folder`` lacks the files, a location has only some, or a file is damaged.

    Source: Xiao, Rasul and Vollgraf 2017, "Fashion-MNIST", MIT license.
    """
    found = find_fashion_mnist(folder)
    arrays = {name: _array(path, name) for name, path in found.items()}
    return FashionMnist(
        train_images=torch.as_tensor(arrays["train-images-idx3-ubyte"]),
        train_labels=torch.as_tensor(arrays["train-labels-idx1-ubyte"].astype(np.int64)),
        test_images=torch.as_tensor(arrays["t10k-images-idx3-ubyte"]),
        test_labels=torch.as_tensor(arrays["t10k-labels-idx1-ubyte"].astype(np.int64)),
        source=str(found["train-images-idx3-ubyte"].parent),
    )


def find_fashion_mnist(folder: str | os.PathLike[str] | None = None) -> dict[str, Path]:
    """The path of each of the four files; see :func:`load_fashion_mnist`."""
    if folder is not None:
        files = _complete(Path(folder), f"folder = {folder}")
        if files is None:
            raise UsageError(
                f"The Fashion-MNIST files ({', '.join(SUMS)}, optionally .gz) are not in {folder} or "
                "its fashion-mnist subfolder."
            )
        return files
    chosen = os.environ.get("SHOAL_DATA")
    files = _complete(Path(chosen), f"SHOAL_DATA = {chosen}") if chosen else None
    for place in (DEBIAN_FOLDER, cache_folder()):
        files = files or _complete(place, str(place))
    if files is None:
        raise DataMissing(
            f"Fashion-MNIST is not in {f'SHOAL_DATA = {chosen}, ' if chosen else ''}{DEBIAN_FOLDER} or "
            f"{cache_folder()}"
        )
    return files


def _complete(place: Path, named: str) -> dict[str, Path] | None:
    """The four files in ``place`` or in ``fashion-mnist`` below it; None for none of them."""
    for folder in (place, place / "fashion-mnist"):
        files, missing = _files_in(folder)
        if not missing:
            return files
        if files:
            raise UsageError(
                f"{named} has some of the Fashion-MNIST files but not {missing[0]} (or .gz). Add the "
                "missing files or remove the others."
            )
    return None


def cache_folder() -> Path:
    """Where fetched files are kept: below ``$XDG_CACHE_HOME``, else ``~/.cache``."""
    base = os.environ.get("XDG_CACHE_HOME")
    return (Path(base) if base else Path.home() / ".cache") / "shoal" / "fashion-mnist"


def fetch_fashion_mnist(
    dest: str | os.PathLike[str] | None = None,
    *,
    mirrors: Sequence[str] = MIRRORS,
    use_apt: bool = True,
    limit_seconds: float = 120.0,
) -> Path:
    """Download Fashion-MNIST and return its folder. Nothing is kept unless all four files verify.

    Args:
        dest: Target folder. Defaults to the user's cache.
        mirrors: Base URLs of the ``.gz`` files, tried in order.
        use_apt: First try to download and unpack Debian's package, which needs no root access.
        limit_seconds: Timeout for each source.

    Raises:
        DataMissing: Every source failed.
    """
    folder = Path(dest) if dest is not None else cache_folder()
    if not _files_in(folder)[1]:
        return folder
    ways: list[tuple[str, Callable[[Path], Path]]] = []
    if use_apt:
        ways.append((f"apt ({DEBIAN_PACKAGE})", lambda at: _from_debian(at, limit_seconds)))
    for mirror in mirrors:
        ways.append((mirror, lambda at, mirror=mirror: _from_mirror(at, mirror, limit_seconds)))
    reasons: list[str] = []
    for name, way in ways:
        try:
            # On the same file system, moving the files out of it is atomic.
            folder.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(prefix=".fetch-", dir=folder.parent) as scratch:
                unpacked = find_fashion_mnist(way(Path(scratch)))
                for file, path in unpacked.items():
                    _array(path, file)
                folder.mkdir(parents=True, exist_ok=True)
                for path in unpacked.values():
                    if not (folder / path.name).exists():
                        os.replace(path, folder / path.name)
            return folder
        except (OSError, HTTPException, ShoalError, subprocess.SubprocessError) as error:
            reasons.append(f"{name}: {_one_line(error)}")
    raise DataMissing("Fashion-MNIST could not be fetched. " + "; ".join(reasons))


def _from_debian(scratch: Path, limit_seconds: float) -> Path:
    """Download and unpack the package in ``scratch``; it is not installed."""
    for tool in ("apt-get", "dpkg-deb"):
        if shutil.which(tool) is None:
            raise DataMissing(f"{tool} is not installed")
    _run(["apt-get", "download", DEBIAN_PACKAGE], scratch, limit_seconds)
    packages = sorted(scratch.glob("*.deb"))
    if not packages:
        raise DataMissing("apt-get download left no package")
    unpacked = scratch / "unpacked"
    _run(["dpkg-deb", "-x", str(packages[-1]), str(unpacked)], scratch, limit_seconds)
    return unpacked / DEBIAN_FOLDER.relative_to("/")


def _run(command: list[str], folder: Path, limit_seconds: float) -> None:
    done = subprocess.run(
        command,
        cwd=folder,
        timeout=limit_seconds,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    if done.returncode != 0:
        last = (done.stderr.strip() or done.stdout.strip() or "no message").splitlines()[-1]
        raise DataMissing(f"{command[0]} ended with {done.returncode} ({last})")


def _from_mirror(scratch: Path, mirror: str, limit_seconds: float) -> Path:
    # The deadline stops a slow download, and the socket timeout stops a stalled one.
    until = time.monotonic() + limit_seconds
    for name in SUMS:
        address = f"{mirror}{name}.gz"
        try:
            answer = urllib.request.urlopen(address, timeout=min(15.0, limit_seconds))
        except urllib.error.HTTPError as refusal:
            refusal.close()  # it holds the connection
            raise
        with answer, open(scratch / f"{name}.gz", "wb") as file:
            while block := answer.read(2**18):
                file.write(block)
                if time.monotonic() > until or file.tell() > _LARGEST_BYTES:
                    raise DataMissing(
                        f"{name}.gz exceeded the limit of {_LARGEST_BYTES} bytes or {limit_seconds:g} s"
                    )
    return scratch


def _files_in(folder: Path) -> tuple[dict[str, Path], list[str]]:
    """Return the files found and the names of the missing ones."""
    files: dict[str, Path] = {}
    for name in SUMS:
        for path in (folder / name, folder / f"{name}.gz"):
            if path.is_file():
                files[name] = path
                break
    return files, [name for name in SUMS if name not in files]


def _array(path: Path, name: str) -> np.ndarray[tuple[int, ...], np.dtype[np.uint8]]:
    """Verify and parse an IDX file."""
    try:
        data = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    except (OSError, EOFError, zlib.error) as error:
        raise UsageError(f"{path} cannot be read ({_one_line(error)}). {_REMEDY}") from error
    found = hashlib.md5(data, usedforsecurity=False).hexdigest()
    if found != SUMS[name]:
        raise UsageError(
            f"{path} is damaged: its decompressed MD5 is {found}, not {SUMS[name]}. {_REMEDY}"
        )
    dimensions = data[3]
    shape = struct.unpack(f">{dimensions}I", data[4 : 4 + 4 * dimensions])
    values = np.frombuffer(data, dtype=np.uint8, offset=4 + 4 * dimensions)
    assert values.size == math.prod(shape)
    return values.reshape(shape).copy()


_REMEDY = "Delete it and download it again, or set SHOAL_DATA to a folder with intact files."


def _one_line(error: BaseException) -> str:
    return " ".join(str(error).split()) or type(error).__name__
