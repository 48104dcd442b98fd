"""Data sets, on small generated files in their published layouts."""

import gzip
import json
import pickle

import pytest
import torch
from PIL import Image

from shoal.errors import UsageError
from shoal.papers.recipes.data import IGNORED, MEAN, READERS, STD
from shoal.papers.recipes.libraries import require
from shoal.papers.recipes.smoke_data import SAMPLES, write_smoke_data

pytestmark = pytest.mark.slow
BOXES = "annotations/instances_train2017.json"
MASK = "annotations/training/ADE_train_00000002.png"


@pytest.fixture
def read(tmp_path):
    def read(dataset, pattern=None, change=None, **options):
        given = write_smoke_data(dataset, tmp_path) | options
        del given["data"]
        if pattern:
            change(next(tmp_path.glob(pattern)))
        return READERS[dataset](tmp_path, **given)[1]

    return read


def rewrite(function):
    return lambda path: path.write_bytes(function(path.read_bytes()))


def edit_boxes(rows=slice(1, 2), **fields):
    def edit(raw):
        document = json.loads(raw)
        for annotation in document["annotations"][rows]:
            annotation.update(fields)
        return json.dumps(document).encode()

    return rewrite(edit)


def fill_mask(value, size=(48, 40)):
    return Image.new("L", size, value).save


def delete(path):
    path.unlink()


truncate = rewrite(lambda raw: raw[: len(raw) // 2])
spoil_idx = rewrite(lambda raw: gzip.compress(gzip.decompress(raw)[:-1] + bytes([10])))
spoil_pickle = rewrite(lambda raw: pickle.dumps(pickle.loads(raw) | {"labels": range(SAMPLES)}))


@pytest.mark.parametrize(
    ("dataset", "pattern", "change", "message"),
    [
        ("mnist", "t10k-images*", delete, "Found no .*t10k-images"),
        ("mnist", "train-images*", truncate, "Cannot read .*train-images"),
        ("mnist", "t10k-labels*", spoil_idx, "t10k-labels.*sample 1 has label 10"),
        ("cifar10", "*/data_batch_2", truncate, "Cannot read .*data_batch_2"),
        ("cifar10", "*/data_batch_3", spoil_pickle, "data_batch_3: sample 10 has label 10"),
        ("imagenet", "val/n*1", lambda p: p.rename(p.with_name("z")), "n00000001 must be in both"),
        ("open_images", "train/*01.jpg", delete, r"01.jpg \(sample 1\) is missing"),
        ("open_images", "class-*", lambda p: p.write_text("/m/00,A"), "csv: line 3 .*/m/01"),
        ("coco", BOXES, truncate, "Cannot read .*train2017.json"),
        ("coco", BOXES, edit_boxes(category_id=91), "json: annotation 1 has label 91"),
        ("coco", BOXES, edit_boxes(bbox=[]), "json: annotation 1 has the box"),
        ("coco", BOXES, edit_boxes(slice(None), bbox=[1, 1, 0, 0]), "json has no boxes"),
        ("coco", "val2017/*1.jpg", delete, r"1.jpg \(sample 1\) is missing"),
        ("ade20k", MASK, delete, r"2.png \(sample 1\) is missing"),
        ("lm1b", "training*/*", lambda p: p.write_text("short"), "00100 is shorter than one"),
        ("lm1b", "training*/*", lambda p: p.write_text(""), "00100 is shorter than one"),
        ("common_crawl", "c4-train*", truncate, "Cannot read .*c4-train"),
    ],
)
@pytest.mark.release_check
def test_errors_before_training(read, dataset, pattern, change, message):
    with pytest.raises(UsageError, match=message):
        read(dataset, pattern, change)


@pytest.mark.parametrize(
    ("dataset", "pattern", "change", "message"),
    [
        ("imagenet", "train/*/02.JPEG", truncate, r"02.JPEG \(sample 1\)"),
        ("ade20k", MASK, fill_mask(151), r"2.png \(sample 1\): pixel 0 has label 151"),
        ("ade20k", MASK, fill_mask(1, (5, 5)), r"2.png \(sample 1\) has shape"),
    ],
)
@pytest.mark.release_check
def test_errors_when_a_sample_is_read(read, dataset, pattern, change, message):
    train = read(dataset, pattern, change)["train"]
    with pytest.raises(UsageError, match=message):
        train[1]


@pytest.mark.release_check
def test_cifar_files_are_verified(read):
    with pytest.raises(UsageError, match="data_batch_1 is damaged"):
        read("cifar10", verify=True)


@pytest.mark.parametrize(("size", "padding"), [(32, 4), (28, 0), (32, 0), (29, 1), (35, 2)])
@pytest.mark.release_check
def test_cifar_samples_equal_those_of_torchvision(read, tmp_path, size, padding):
    v2 = require("torchvision.transforms.v2")
    splits = read("cifar10", image_size=size, padding=padding, holdout=0)
    augment = [v2.RandomCrop(size, padding), v2.RandomHorizontalFlip()]
    finish = [v2.ToDtype(torch.float32, scale=True), v2.Normalize(MEAN, STD)]
    for split, file, steps in (
        ("train", "data_batch_1", augment),
        ("val", "test_batch", [v2.CenterCrop(size)]),
    ):
        batch = pickle.loads((tmp_path / "cifar-10-batches-py" / file).read_bytes())
        for index, pixels in enumerate(torch.tensor(batch["data"]).view(-1, 3, 32, 32)):
            torch.manual_seed(index)
            expected = v2.Compose(steps + finish)(pixels), batch["labels"][index]
            torch.manual_seed(index)
            torch.testing.assert_close(splits[split][index], expected, rtol=0, atol=0)


@pytest.mark.parametrize("dataset", sorted(READERS.keys() - {"mnist", "fashion_mnist"}))
@pytest.mark.release_check
def test_only_training_samples_are_augmented(read, dataset):
    splits = read(dataset)
    torch.manual_seed(0)
    sums = {name: {float(data[0][0].sum()) for _ in range(6)} for name, data in splits.items()}
    assert len(sums["train"]) > len(sums["val"]) == 1


@pytest.mark.release_check
def test_boxes_become_corners_and_empty_ones_are_skipped(read, caplog):
    splits = read("coco", BOXES, edit_boxes(bbox=[1, 1, 0, 5]))
    assert "annotation 1 has the empty box" in caplog.text
    assert len(splits["train"]) == SAMPLES - 1
    assert splits["val"][0][1]["boxes"].tolist() == [[8, 4, 32, 24]]


@pytest.mark.parametrize(("stored", "label"), [(0, IGNORED), (150, 149)])
@pytest.mark.release_check
def test_mask_labels(read, stored, label):
    splits = read("ade20k", "annotations/validation/*1.png", fill_mask(stored))
    assert splits["val"][0][1].unique().tolist() == [label]


@pytest.mark.release_check
def test_open_images_uses_only_confirmed_labels(read):
    assert read("open_images")["val"][1][1].tolist() == [0, 1, 0]


@pytest.mark.release_check
def test_text_uses_a_given_tokenizer(read, tmp_path):
    import tokenizers

    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({"a": 0, "b": 1}, "a"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save(path := str(tmp_path / "tokenizer.json"))
    splits = read("lm1b", "heldout*/*", rewrite(lambda _: b"b a\r\n" * 40), tokenizer=path)
    assert splits["val"][0].tolist() == [2, 1, 0, 2]
