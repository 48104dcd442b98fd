"""Compare the files that two runs of a script have written."""

import csv
import json
import re
import tempfile
import warnings

import torch
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

# How many of these there are depends on the size at the time of the save.
PER_RANK = re.compile(r"rng_state.*\.pth|random_states_\d+\.pkl|.*\.distcp")


def list_files(directory):
    paths = (path for path in (directory / "out").rglob("*") if path.is_file())
    return sorted(str(p.relative_to(directory)) for p in paths if not PER_RANK.fullmatch(p.name))


def read_weights(path):
    """Return None for a file of another kind."""
    if path.suffix == ".safetensors":
        return load_file(path)
    if path.name == "final.pt":
        weights = torch.load(path)
        assert {type(value) for value in weights.values()} == {torch.Tensor}
        return weights
    if path.suffix == ".ckpt" or path.match("epoch_*.pt"):
        return torch.load(path)["state_dict"]
    if path.match("*_model_states.pt"):
        return torch.load(path, weights_only=False)["module"]
    if path.name == ".metadata":
        with tempfile.NamedTemporaryFile() as file, warnings.catch_warnings(action="ignore"):
            dcp_to_torch_save(path.parent, file.name)
            return torch.load(file.name)["state_dict"]
    return None


def read_progress(path):
    """Return what a file says about the last and the best checkpoint, or None."""
    if path.name == "trainer_state.json":
        state = json.loads(path.read_text())
        logged = [row["step"] for row in state["log_history"]]
        return state["global_step"], state["best_model_checkpoint"], logged
    if path.suffix == ".ckpt":
        return torch.load(path)["global_step"]
    return path.read_text() if path.name in ("best.txt", "latest") else None


def list_logged_steps(directory):
    """Return the steps in each of Lightning's CSV logs."""
    logs = sorted(directory.glob("logs/**/metrics.csv"))
    return [[row["step"] for row in csv.DictReader(log.read_text().splitlines())] for log in logs]


def assert_same_files(directory, reference):
    names = list_files(reference)
    assert list_files(directory) == names
    ours, theirs = (
        {name: weights for name in names if (weights := read_weights(each / name))}
        for each in (directory, reference)
    )
    assert any("final" in name for name in theirs) and len(theirs) >= 3
    torch.testing.assert_close(ours, theirs, atol=1e-5, rtol=0)
    for name in names:
        assert read_progress(directory / name) == read_progress(reference / name), name
