"""What ``shoal check`` makes of the files of a reference, its repeat and a disturbed run."""

import json
import os
import pickle
import warnings
from pathlib import Path

import joblib
import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file

from shoal.check.files.directories import list_files
from shoal.check.files.readers import FileReader, Format
from shoal.check.left_files import read_left_files


@pytest.fixture
def compare(tmp_path, monkeypatch):
    """Each run is a mapping from a path to its text, or to what ``torch.save`` writes there."""

    def read(name, files):
        directory = tmp_path / name
        directory.mkdir()
        monkeypatch.chdir(directory)
        for path, value in files.items():
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            if isinstance(value, str):
                Path(path).write_text(value)
            else:
                (save_file if path.endswith(".safetensors") else torch.save)(value, path)
        paths = list_files(directory).values()
        left = read_left_files(paths, directory / "run")
        for path in paths:  # The check restores them before it compares.
            os.truncate(path, 0)
        return left

    def compare(reference, disturbed, repeat=None):
        findings = read("reference", reference).compare(
            read("disturbed", disturbed),
            lambda: read("repeat", repeat or reference),
        )
        return [("warning" if each.doubt else "fault", each.text) for each in findings]

    return compare


def test_only_a_files_first_difference_is_named(compare):
    runs = ({"best.json": json.dumps({"step": step, "loss": step / 8})} for step in (4, 8))
    assert compare(*runs) == [("fault", "in best.json, step differs: 4 in the reference, 8 here")]


def test_times_rounding_and_dated_names_are_no_difference(compare):
    def build(day, loss):
        result = {"loss": loss, "epoch_seconds": day, "directory": f"out/2026-01-0{day}"}
        return {f"out/2026-01-0{day}/result.json": json.dumps(result)}

    assert compare(build(1, 0.5), build(2, 0.5000001)) == []


@pytest.mark.parametrize(
    ("name", "shape"), [("time_embed.weight", [1]), ("sentiment_loss", []), ("second_loss", [])]
)
def test_a_name_that_only_resembles_a_time_hides_no_difference(compare, name, shape):
    runs = ({"model.pt": {name: torch.full(shape, value)}} for value in (1.0, 2.0))
    assert [kind for kind, _ in compare(*runs)] == ["fault"]


def test_a_file_that_is_not_in_the_format_of_its_name_is_compared_as_text(compare):
    def build(loss):
        return {"a.json": str({"loss": loss}), "b.json": str({"loss": round(loss * 1e7)})}

    assert [text[:26] for _, text in compare(build(0.5), build(0.5000001))] == [
        "in b.json, line 1 differs:"
    ]


def test_a_file_in_a_second_dated_directory_is_one_fault(compare):
    reference = {"10-00-00/a.pt": [], "10-00-00/final.pt": []}
    assert compare(reference, {"11-00-00/a.pt": [], "11-00-05/final.pt": []}) == [
        ("fault", "10-00-00/final.pt is missing. The run has 11-00-05/final.pt instead")
    ]


@pytest.mark.parametrize(("named", "faults"), [("otter", 0), ("zebra", 1)])
def test_a_random_name_must_be_that_of_the_runs_own_file(compare, named, faults):
    def build(run_id, named):
        return {f"out/{run_id}.ckpt": [1], "best.txt": f"out/{named}.ckpt"}

    findings = compare(build("horse", "horse"), build("otter", named), build("mouse", "mouse"))
    assert [kind for kind, _ in findings] == ["fault"] * faults


def test_a_name_that_undisturbed_runs_agree_on_must_stay(compare):
    assert compare({"epoch=1.ckpt": [1]}, {"epoch=2.ckpt": [1]})[0][0] == "fault"


@pytest.mark.parametrize("delimiter", ",;\t")
def test_a_column_that_differs_between_undisturbed_runs_hides_no_other(compare, delimiter):
    def build(memory, loss):
        return {
            "log.csv": f"step,memory,loss\n1,5,0.5\n2,{memory},{loss}\n".replace(",", delimiter)
        }

    assert compare(build(6, 0.25), build(7, 0.75), build(8, 0.25)) == [
        ("warning", "in log.csv, [row 2: step=2].loss differs: 0.25 in the reference, 0.75 here")
    ]


@pytest.mark.parametrize(
    ("name", "reference", "disturbed", "kind"),
    [
        ("log.csv", "step\n1\n2\n", "step\n1\n1\n2\n", "warning"),
        ("log.csv", "step,loss_epoch\n1,0.5\n", "step,loss_epoch\n1,0.6\n", "warning"),
        ("train.log", "start\nend\n", "start\nstart\nend\n", "warning"),
        ("epochs.txt", "3", "2", "fault"),
        ("history.json", "[1, 2, 3]", "[3]", "fault"),
        ("history.json", "[1, 2, 3]", "[1, 2", "fault"),
    ],
)
def test_what_may_be_harmless_is_a_warning(compare, name, reference, disturbed, kind):
    ((found, _),) = compare({name: reference}, {name: disturbed})
    assert found == kind


@pytest.mark.parametrize("name", ["model.pt", "model.safetensors"])
@pytest.mark.parametrize(
    ("dtype", "change", "faults"),
    [
        (torch.float32, 1e-7, 0),
        (torch.float32, 1e-2, 1),
        (torch.bfloat16, 1, 1),
        (torch.int64, 1, 1),
    ],
)
def test_one_element_of_a_large_tensor_is_found(compare, name, dtype, change, faults):
    weight = torch.linspace(-1, 1, 300 * 301).reshape(300, 301).to(dtype)
    other = weight.clone()
    other[-1, -1] += change
    findings = compare({name: {"w": weight}}, {name: {"w": other}})
    assert [text.startswith(f"in {name}, w differs") for _, text in findings] == [True] * faults


def test_the_limits_bound_what_is_kept(tmp_path):
    torch.save({"w": torch.ones(100, 100)}, tmp_path / "a.pt")
    (tmp_path / "a.json").write_text(json.dumps([1] * 1000))
    reader = FileReader(most_elements=16, most_bytes=100)
    weight = reader.read([tmp_path / "a.pt"]).tree["w"]
    assert (weight.shape, weight.values.size) == ((100, 100), 16)
    assert reader.read([tmp_path / "a.json"]).format is Format.BYTES


class MakesDirectory:
    def __reduce__(self):
        return os.mkdir, ("made",)


def save_distributed(value, path):
    with pytest.warns(UserWarning, match="single process"):
        warnings.filterwarnings("ignore", "TypedStorage is deprecated")  # torch 2.9 uses it itself.
        dcp.save({"value": value, "w": torch.ones(1)}, checkpoint_id=path.parent)


SAVERS = {
    "a.pt": torch.save,
    "old.pt": lambda value, path: torch.save(value, path, _use_new_zipfile_serialization=False),
    "a.pkl": lambda value, path: path.write_bytes(pickle.dumps(value)),
    "a.npy": lambda value, path: np.save(path, np.array([value])),
    "a.npz": lambda value, path: np.savez(path, a=np.array([value])),
    "a.joblib": lambda value, path: joblib.dump(np.array([value]), path),
    ".metadata": save_distributed,
}


@pytest.mark.parametrize("name", SAVERS)
def test_reading_calls_nothing_that_a_pickle_names(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    SAVERS[name](MakesDirectory(), tmp_path / name)
    content = FileReader().read([tmp_path / name])
    assert (content.error, "mkdir" in repr(content.tree)) == ("", True)
    assert not Path("made").exists()


def test_an_exact_comparison_finds_the_last_bit_of_a_large_tensor_but_no_time(
    tmp_path, monkeypatch
):
    def read(name, first, seconds):
        weights = torch.full([2**16], 1000.0)
        weights[0] = first
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        torch.save({"weights": weights, "train_runtime": seconds}, "model.pt")
        return read_left_files([Path.cwd() / "model.pt"], tmp_path / "run")

    reference = read("reference", 1e-3, 1.0)
    assert reference.list_exact_differences(read("slower", 1e-3, 2.0)) == []
    (difference,) = reference.list_exact_differences(read("other", 1.000001e-3, 1.0))
    assert (difference.place, difference.is_in_tensor) == ("model.pt['weights']", True)
