"""Data sets as people download them: each loads, or the error's advice makes it load."""

import gzip
import io
import pickle
import re
import shutil
import subprocess

import numpy as np
import pytest
import torch
from PIL import Image

from shoal.errors import UsageError
from shoal.papers.recipes import data as readers
from shoal.papers.recipes.data import READERS
from shoal.papers.recipes.smoke_data import write_smoke_data

pytestmark = [pytest.mark.slow, pytest.mark.release_check]


def write(dataset, folder):
    options = write_smoke_data(dataset, folder)
    del options["data"]
    return lambda root, **own: READERS[dataset](root, **options | own)[1]


def follow_advice(read, root):
    with pytest.raises(UsageError, match=r"[Ee]xtract") as caught:
        read(root)
    (command,) = re.findall("`(.*)`", str(caught.value))
    subprocess.run(command, shell=True, check=True)


def assert_same_samples(found, expected):
    torch.testing.assert_close(list(found["val"]), list(expected["val"]))
    assert len(found["train"]) == len(expected["train"])


@pytest.mark.parametrize(
    ("dataset", "folder"),
    [
        ("mnist", "MNIST/raw"),
        ("fashion_mnist", "FashionMNIST/raw"),
        ("imagenet", "ILSVRC/Data/CLS-LOC"),
        ("coco", "coco"),
        ("ade20k", "ADEChallengeData2016"),
        ("lm1b", "1-billion-word-language-modeling-benchmark-r13output"),
        ("common_crawl", "en"),
    ],
)
def test_the_folder_of_a_download_is_entered(dataset, folder, tmp_path):
    read = write(dataset, tmp_path / folder)
    assert_same_samples(read(tmp_path), read(tmp_path / folder))


def test_imagenet_archives_may_stay_beside_their_images(tmp_path):
    read = write("imagenet", tmp_path)
    expected = read(tmp_path)
    for split in ("train", "val"):
        (tmp_path / split / f"ILSVRC2012_img_{split}.tar").touch()
    assert_same_samples(read(tmp_path), expected)


@pytest.mark.parametrize(("dataset", "folder"), [("mnist", "raw"), ("coco", "coco")])
def test_a_folder_beside_the_data_is_not_entered(dataset, folder, tmp_path):
    read = write(dataset, tmp_path)
    expected = read(tmp_path)
    (tmp_path / folder).mkdir()
    assert_same_samples(read(tmp_path), expected)


def test_mnist_files_with_a_dot_beside_folders_with_a_hyphen(tmp_path):
    read = write("mnist", tmp_path)
    expected = read(tmp_path)
    for path in list(tmp_path.iterdir()):
        (tmp_path / path.stem.replace("-idx", ".idx")).write_bytes(
            gzip.decompress(path.read_bytes())
        )
        path.unlink()
        path.with_suffix("").mkdir()
    assert_same_samples(read(tmp_path), expected)


def test_mnist_is_not_taken_for_fashion_mnist(tmp_path):
    read = write("fashion_mnist", tmp_path / "MNIST/raw")
    with pytest.raises(UsageError, match=r"If .*MNIST/raw holds this data set"):
        read(tmp_path)


@pytest.mark.parametrize("names_the_archive", [False, True])
def test_an_archive_comes_with_its_command(names_the_archive, tmp_path):
    read, root = write("cifar10", tmp_path / "source"), tmp_path / "my data"
    archive = shutil.make_archive(str(root / "cifar-10-python"), "gztar", tmp_path / "source")
    follow_advice(read, root / archive if names_the_archive else root)
    assert_same_samples(read(root), read(tmp_path / "source"))


def read_batches(root):
    return {path.name: pickle.loads(path.read_bytes()) for path in sorted(root.glob("*-py/*"))}


def test_cifar_versions_are_equal_and_verified_by_content(tmp_path, monkeypatch):
    read = write("cifar10", tmp_path / "python")
    (binary := tmp_path / "binary/cifar-10-batches-bin").mkdir(parents=True)
    for name, batch in read_batches(tmp_path / "python").items():
        raw = np.column_stack([np.uint8(batch["labels"]), batch["data"]]).tobytes()
        (binary / f"{name}.bin").write_bytes(raw)
        monkeypatch.setitem(readers._SHA1, name, readers.hashlib.sha1(raw).hexdigest())
        # The official files have this protocol, and NumPy 1's module names.
        old = pickle.dumps(batch, 2).replace(b"numpy._core", b"numpy.core")
        (tmp_path / "python/cifar-10-batches-py" / name).write_bytes(old)
    assert_same_samples(read(binary.parent, verify=True), read(tmp_path / "python", verify=True))
    (binary / "test_batch.bin").write_bytes(bytes(3073))
    with pytest.raises(UsageError, match=r"test_batch\.bin is damaged.*verify=false"):
        read(binary, verify=True)


def test_a_verified_pickle_may_hold_only_arrays(tmp_path):
    read = write("cifar10", tmp_path)
    (tmp_path / "cifar-10-batches-py/data_batch_1").write_bytes(pickle.dumps(range(3)))
    with pytest.raises(UsageError, match=r"data_batch_1.*holds a builtins\.range"):
        read(tmp_path, verify=True)


def test_parquet_loads_or_is_named(tmp_path):
    import pyarrow
    import pyarrow.parquet

    def encode(pixels):
        Image.fromarray(pixels.reshape(3, 32, 32).transpose(1, 2, 0)).save(
            png := io.BytesIO(), "PNG"
        )
        return {"bytes": png.getvalue(), "path": None}

    read = write("cifar10", tmp_path / "python")
    (folder := tmp_path / "hub/plain_text").mkdir(parents=True)
    for name, batch in read_batches(tmp_path / "python").items():
        table = pyarrow.table({"img": list(map(encode, batch["data"])), "label": batch["labels"]})
        split = "test" if name == "test_batch" else "train"
        pyarrow.parquet.write_table(table, folder / f"{split}-{name}.parquet")
    assert_same_samples(read(folder.parent), read(tmp_path / "python"))
    with pytest.raises(UsageError, match="does not read parquet"):
        READERS["mnist"](folder.parent)


@pytest.mark.parametrize(
    ("labels", "is_moved"), [("kaggle", False), ("devkit", False), ("devkit", True)]
)
def test_imagenet_as_downloaded(labels, is_moved, tmp_path):
    from scipy.io import savemat

    source, root = tmp_path / "source", tmp_path / "download"
    read = write("imagenet", source)
    for folder in source.glob("train/*"):
        shutil.make_archive(str(tmp_path / "train" / folder.name), "tar", folder)
    (tmp_path / "val").mkdir()
    for number, image in enumerate(sorted(source.glob("val/*/*")), start=1):
        shutil.copy(image, tmp_path / f"val/ILSVRC2012_val_{number:08}.JPEG")
    for split in ("train", "val"):
        folder = root / split if is_moved else root
        shutil.make_archive(str(folder / f"ILSVRC2012_img_{split}"), "tar", tmp_path / split)
    follow_advice(read, root)
    follow_advice(read, root)
    with pytest.raises(UsageError, match=r"no labels.*devkit.*LOC_val_solution"):
        read(root)
    if labels == "kaggle":
        rows = [f"ILSVRC2012_val_{n + 1:08},n{n:08} 1 2 3 4" for n in range(2)]
        (root / "LOC_val_solution.csv").write_text("\n".join(["ImageId,PredictionString", *rows]))
    else:
        (kit := root / "ILSVRC2012_devkit_t12/data").mkdir(parents=True)
        fields = [("ILSVRC2012_ID", object), ("WNID", object)]
        savemat(
            kit / "meta.mat", {"synsets": np.array([(1, "n00000001"), (2, "n00000000")], fields)}
        )
        (kit / "ILSVRC2012_validation_ground_truth.txt").write_text("2\n1\n")
    assert_same_samples(read(root), read(source))


def test_validation_predicts_every_token_once(tmp_path):
    read = write("lm1b", tmp_path)
    lines = [b"", b"abc", b"abcd", b"abcdefg", b"abcdefgh", "é".encode() * 3]
    next(tmp_path.glob("heldout*/*")).write_bytes(b"\n".join(lines))
    windows = list(read(tmp_path, sequence_length=4)["val"])
    assert max(map(len, windows)) == 5
    targets = [token for window in windows for token in window[1:].tolist()]
    assert targets == [token for line in lines for token in (*line, 256)]
