"""Each kind of fault, planted in one of two equal directories, is found at its place."""

import argparse
import json
import pickle
import shutil
import warnings

import joblib
import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
import yaml
from safetensors.torch import save_file
from torch.utils.tensorboard import SummaryWriter

from shoal.errors import UsageError
from tests.whole_result import accepted, recorder
from tests.whole_result.__main__ import main
from tests.whole_result.comparison import compare_exactly, compare_runs
from tests.whole_result.records import add_recorder


class Runs:
    def __init__(self, directory):
        self.directories = directory / "reference", directory / "actual"
        for each in self.directories:
            each.mkdir()

    def write(self, name, reference, actual, save=lambda text, path: path.write_text(text)):
        """``name`` may be a pair. A value of None leaves the file out."""
        names = (name, name) if isinstance(name, str) else name
        for directory, own, value in zip(self.directories, names, (reference, actual), strict=True):
            if value is not None:
                (directory / own).parent.mkdir(parents=True, exist_ok=True)
                save(value, directory / own)

    def record(self, part, reference, actual, rank=0):
        for directory, rows in zip(self.directories, (reference, actual), strict=True):
            with pytest.MonkeyPatch.context() as patch:
                variable = recorder.DIRECTORY_VARIABLE
                patch.setenv(variable, add_recorder({}, directory)[variable])
                patch.setattr(recorder, "read_own_rank", lambda _: rank)
                for row in rows:
                    recorder.write(part, row)

    def compare(self, *accept):
        return compare_runs(*self.directories, accept=accept)

    def list_faults(self, *accept):
        return [str(difference) for difference in self.compare(*accept).differences]

    def list_kinds(self, *accept):
        return [(each.kind.value, each.place) for each in self.compare(*accept).differences]


@pytest.fixture
def runs(tmp_path):
    return Runs(tmp_path)


def save_pickle(value, path):
    path.write_bytes(pickle.dumps(value))


def save_json(value, path):
    path.write_text(json.dumps(value))


def save_json_lines(rows, path):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def save_csv(rows, path):
    path.write_text("loss,step\n" + "".join(f"{row['loss']},{row['step']}\n" for row in rows))


def save_events(rows, path):
    """A new writer continues after the second row, as a new primary's does."""
    for number, part in enumerate((rows[:2], rows[2:])):
        with SummaryWriter(path, filename_suffix=f".{number}") as writer:
            for row in part:
                writer.add_scalar("loss", row["loss"], row["step"])


def save_distributed(weights, path):
    shutil.rmtree(path, ignore_errors=True)
    with pytest.warns(UserWarning, match="single process"):
        warnings.filterwarnings("ignore", "TypedStorage is deprecated")  # torch 2.9 uses it itself.
        dcp.save(weights, checkpoint_id=path)


TENSOR_FILES = {
    "a.pt": torch.save,
    "a.bin": lambda weights, path: torch.save(argparse.Namespace(**weights), path),
    "a.ckpt": lambda weights, path: torch.save({"state_dict": weights}, path),
    "old.pth": lambda value, path: torch.save(value, path, _use_new_zipfile_serialization=False),
    "a.safetensors": save_file,
    "a.npy": lambda weights, path: np.save(path, weights["w"].numpy()),
    "a.npz": lambda weights, path: np.savez(path, w=weights["w"].numpy()),
    "a.pkl": save_pickle,
    "a.sav": lambda weights, path: joblib.dump({"w": weights["w"].numpy()}, path),
    "sharded": save_distributed,
}
LOGS = {
    "log.csv": save_csv,
    "log.jsonl": save_json_lines,
    "log.json": lambda rows, path: save_json({"log_history": rows}, path),
    "log.yaml": lambda rows, path: path.write_text(yaml.safe_dump(rows)),
    "tensorboard": save_events,
}
ROWS = [{"step": step, "loss": 1 / 2**step} for step in range(4)]


@pytest.mark.parametrize("name", TENSOR_FILES)
def test_a_tensor_may_differ_only_by_rounding(runs, name):
    def write(value):
        weights = ({"w": torch.tensor([0.5, each, float("nan")])} for each in (0.25, value))
        runs.write(name, *weights, TENSOR_FILES[name])

    write(0.250002)
    assert runs.list_faults() == []
    assert list(runs.compare().accepted) == [accepted.ROUNDING]
    write(0.25002)
    (fault,) = runs.list_faults()
    assert fault.startswith(name)
    assert fault.endswith("1 of 3 elements, such as [1]: 0.25 in the reference, 0.25002 here")


class Subclass(torch.Tensor):
    pass


@pytest.mark.parametrize(
    "other",
    [
        torch.ones(3),
        torch.ones(2, dtype=torch.bfloat16),
        torch.tensor([1, float("nan")]),
        torch.ones(2).as_subclass(Subclass),
        [1.0, 1.0],
    ],
    ids=["shape", "dtype", "nan", "class", "list"],
)
def test_a_mean_excuses_only_other_figures(runs, other):
    reference = {"train_a": torch.ones(2), "train_b": torch.ones(2)}
    runs.write("a.pt", reference, {"train_a": torch.zeros(2), "train_b": other}, torch.save)
    assert runs.list_kinds(accepted.MEANS) == [("different", "a.pt['train_b']")]


@pytest.mark.parametrize("save", [torch.save, save_pickle, joblib.dump])
def test_a_pickle_that_names_shoal_is_a_fault_also_in_both_runs(runs, save):
    value = {"array": np.ones(2), "kept": argparse.Namespace(error=UsageError)}
    runs.write("model.bin", value, value, save)
    assert runs.list_faults() == ["model.bin: needs shoal to load: ['shoal.errors.UsageError']"]


def test_objects_in_a_cycle_are_compared_by_their_attributes(runs):
    def build(best):
        trainer = argparse.Namespace()
        trainer.callbacks = [argparse.Namespace(trainer=trainer, best=best)]
        return trainer

    runs.write("trainer.pkl", build(22), build(44), save_pickle)
    assert runs.list_faults() == [
        "trainer.pkl['callbacks'][0]['best']: different: 22 in the reference, 44 here"
    ]


@pytest.mark.parametrize("name", LOGS)
@pytest.mark.parametrize(
    ("rows", "kind"),
    [
        ([ROWS[0], *ROWS[2:]], "missing"),
        ([*ROWS[:2], *ROWS[1:]], "doubled"),
        ([ROWS[0], {"step": 1, "loss": 0.501}, *ROWS[2:]], "different"),
        ([ROWS[0], *ROWS[2:], ROWS[1]], "out of order"),
    ],
    ids=["missing", "doubled", "different", "moved"],
)
def test_one_wrong_row_is_one_difference(runs, name, rows, kind):
    runs.write(name, ROWS, rows, LOGS[name])
    (difference,) = runs.compare().differences
    assert (difference.kind.value, difference.row["step"]) == (kind, 1)


def test_rows_without_steps_are_aligned_by_their_figures(runs):
    runs.write("p.csv", "score\n0.1\n0.2\n0.3\n", "score\n0.1\n0.1\n0.2000001\n0.3\n")
    assert [kind for kind, _ in runs.list_kinds()] == ["doubled"]


def test_a_text_may_differ_only_in_times_and_rounding(runs):
    reference = "[2026-01-02 10:11:12,130] loss 0.5000001\nbest: epoch 2\n"
    runs.write("train.log", reference, "[2026-01-03 09:08:07,060] loss 0.5\nbest: epoch 3\n")
    assert runs.list_faults() == [
        "train.log[1]: different: 'best: epoch 2' in the reference, 'best: epoch 3' here"
    ]


def test_a_path_into_the_runs_own_directory_is_the_same(runs):
    reference, actual = ({"a": f"{each}/a", "b": f"{each}/b"} for each in runs.directories)
    runs.write("paths.json", reference, actual | {"b": actual["a"]}, save_json)
    assert runs.list_faults() == ["paths.json['b']: different: './b' in the reference, './a' here"]


def test_a_small_learning_rate_is_not_rounding(runs):
    runs.write("a.json", {"learning_rate": 2e-6}, {"learning_rate": 4e-6}, save_json)
    assert runs.list_kinds() == [("different", "a.json['learning_rate']")]


def test_missing_extra_damaged_and_other_binary_files(runs):
    runs.write("out/best.txt", "a", None)
    runs.write("out/old/last.txt", None, "a")
    runs.write("out/cut.json", "[1]", "[1")
    runs.write("out/plot.png", b"\x89a", b"\x89b", lambda data, path: path.write_bytes(data))
    assert sorted(runs.list_kinds()) == [
        ("different", "out/plot.png"),
        ("extra", "out/old/last.txt"),
        ("missing", "out/best.txt"),
        ("unreadable", "out/cut.json"),
    ]


@pytest.mark.parametrize(
    "names",
    [
        ("2026-01-02/10-11-12", "2026-01-03/09-08-07"),
        ("2026-01-02T10-11-12", "2026-01-02T10-11-59"),
        ("v0-20260102-101112", "v1-20260102-101159"),
        ("Jan02_10-11-12_one", "Jan02_10-11-59_other"),
        ("version_0", "version_3"),
        ("0f" * 16, "e1" * 16),
    ],
    ids=lambda names: names[0],
)
def test_generated_names_are_paired(runs, names):
    runs.write([f"{name}/best.txt" for name in names], "a", "b")
    assert runs.list_kinds() == [("different", f"{names[0]}/best.txt[0]")]


def test_a_second_dated_directory_is_a_fault_but_a_link_to_the_first_is_not(runs):
    runs.write(["10-00-00/log.txt", "11-00-00/log.txt"], "a", "a")
    runs.write(["10-00-00/best.txt", "11-00-05/best.txt"], "a", "a")
    (runs.directories[1] / "11-00-09").symlink_to("11-00-00")
    (runs.directories[1] / "latest").symlink_to("11-00-00")
    assert runs.list_kinds() == [
        ("missing", "10-00-00/best.txt"),
        ("extra", "11-00-05/best.txt"),
        ("an extra link", "latest"),
    ]


def build_hook(name, call="fit", stage="train", rank="rank 1 of 2"):
    return {
        "hook": name,
        "call": call,
        "step": 4,
        "stage": stage,
        "torch.distributed": rank,
        "trainer": rank,
    }


START, STEP, END = (
    build_hook(f"module.{name}") for name in ("on_train_start", "training_step", "on_train_end")
)
SAVE = build_hook("module.on_save_checkpoint")
VALIDATION = build_hook("module.validation_step", stage="validate")
TEST = build_hook("module.test_step", "test", "test")


@pytest.mark.parametrize(
    ("reference", "actual", "kind"),
    [
        ([START, STEP, END], [START, STEP], "missing"),
        ([START, END], [START, END, END], "doubled"),
        ([START, STEP, END], [STEP, END, START], "out of order"),
        ([STEP], [STEP | {"torch.distributed": "rank 0 of 1"}], "different"),
        ([SAVE, END], [END], "missing"),
        ([TEST], [TEST, TEST], "doubled"),
        ([VALIDATION], [VALIDATION | {"torch.distributed": "rank 1 of 1"}], "different"),
        ([VALIDATION], [VALIDATION | {"trainer": "rank 0 of 1"}], "different"),
    ],
)
def test_a_wrong_hook_is_found_on_its_rank(runs, reference, actual, kind):
    runs.record("hooks", reference, reference, rank=0)
    runs.record("hooks", reference, actual, rank=1)
    (difference,) = runs.compare().differences
    assert (difference.kind.value, difference.source) == (kind, "hooks of rank 1")


def test_a_value_after_training_is_compared_on_each_rank(runs):
    def build(history):
        return [{"call": "fit", "module": recorder.copy_plain({"history": history})}]

    history = [torch.tensor(0.5), torch.tensor(0.25)]
    runs.record("values", build(history), build(history[1:]), rank=1)
    assert runs.list_faults() == [
        "values of rank 1[0: call=fit]['module']['history'][0]: missing: float32(0.5)"
    ]


def write_values(reference, actual, name="a.json"):
    return lambda runs: runs.write(name, reference, actual, save_json)


EXAMPLES = {
    accepted.TIMES: write_values({"train_runtime": 1.0}, {"train_runtime": 9.0}),
    accepted.ROUNDING: write_values({"grad_norm": 30.0}, {"grad_norm": 30.001}),
    accepted.MEANS: write_values({"loss_epoch": 0.5}, {"loss_epoch": 0.7}),
    accepted.VALIDATION_COUNTERS: write_values(
        *({"epoch_loop.val_loop.batch_progress": {"completed": count}} for count in (2, 4))
    ),
}


@pytest.mark.parametrize("entry", EXAMPLES, ids=lambda entry: entry.name)
def test_the_comparison_names_the_entry_that_it_used(runs, entry):
    EXAMPLES[entry](runs)
    assert bool(runs.list_faults()) == (entry in accepted.FOLLOW_THE_SIZE)
    comparison = runs.compare(entry)
    assert (comparison.differences, list(comparison.accepted)) == ([], [entry])
    assert f"Accepted as {entry.name} (" in comparison.format_report()


@pytest.mark.parametrize("entry", EXAMPLES, ids=lambda entry: entry.name)
def test_an_exact_comparison_accepts_only_times(runs, entry):
    EXAMPLES[entry](runs)
    assert bool(compare_exactly(*runs.directories).differences) == (entry is not accepted.TIMES)


def test_the_command_compares_two_directories(runs, capsys):
    runs.write("a.json", {"loss_epoch": 0.5}, {"loss_epoch": 0.7}, save_json)
    runs.write("cache/a.txt", "a", "b")
    arguments = ["--compare", *map(str, runs.directories), "--ignore", "cache"]
    assert main(arguments) == 1
    assert capsys.readouterr().out.splitlines() == [
        "Compared: 1 .json; no hooks or values.",
        "Differences that are not accepted: 1",
        "  a.json['loss_epoch']: different: 0.5 in the reference, 0.7 here",
    ]
    assert main([*arguments, "--resized"]) == 0
    runs.write("a.json", {"loss": 0.5}, {"loss": 0.5000001}, save_json)
    assert (main(arguments), main([*arguments, "--resized"])) == (1, 0)
    shutil.rmtree(runs.directories[1])
    with pytest.raises(SystemExit):
        main(arguments)
    assert "actual is not a directory" in capsys.readouterr().err
