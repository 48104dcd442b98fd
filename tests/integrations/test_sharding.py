"""The Accelerator under ``--replica-size``, against Accelerate alone."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import shoal
from shoal.frameworks.blocks import select_layers
from shoal.ports.accelerate.sharding.model import cast_inputs_of_norms
from tests.integrations.support import assert_close


def read_files(directory):
    """Return the weights, optimizer states and scores that a script has written."""
    found = {}
    for path in directory.rglob("*"):
        name = str(path.relative_to(directory))
        if path.suffix == ".safetensors":
            found[name] = load_file(path)
        elif path.stem == "optimizer":
            found[name] = torch.load(path)["state"]
        elif path.suffix == ".pt" and path.stem != "scheduler":
            found[name] = torch.load(path)
    return found


def name_reference(case):
    framework, *features = case.split("-")
    shared = [feature for feature in features if feature in ("default", "bf16")]
    return "-".join([framework, "plain", *shared])


def launch(directory, *cases):
    script = Path(__file__).with_name("sharded.py")
    command = [sys.executable, script, directory, *cases]
    variables = os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    with (directory / "output.txt").open("w") as output:
        subprocess.run(command, env=variables, stdout=output, stderr=output, check=True)


def compare(directory, *cases):
    references = {case: name_reference(case) for case in cases}
    launch(directory, *set(references.values()), *cases)
    for case, reference in references.items():
        own, plain = directory / case, directory / reference
        assert (own / "exit").read_text() == "0", (directory / "output.txt").read_text()
        assert len(list(own.glob("died-*"))) == case.count("kill")
        assert '"crash"' not in (own / "run/events.jsonl").read_text()
        scores = [torch.load(path) for path in own.glob("scores-*")]
        workers = 3 if "killterm" in case else 2 if "single" in case else 4
        assert_close(scores, [torch.load(plain / "scores-None.pt")] * workers)
        expected = read_files(plain / "out")
        if "load" in case:  # It has not trained the first epoch.
            expected = {k: v for k, v in expected.items() if "0" not in k}
        assert len(expected) >= 3
        assert_close(read_files(own / "out"), expected)


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "features", ["load-killterm-single-large", "killsave", "killeval", "whole-kill-single"]
)
def test_variants(tmp_path, features):
    compare(tmp_path, f"accelerate-{features}")


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(400)
def test_a_short_step_is_split_as_between_unsharded_workers(tmp_path):
    cases = ["accelerate-default-single"]
    launch(tmp_path, *cases, *(f"{case}-replicated" for case in cases))
    for case in cases:
        expected = read_files(tmp_path / f"{case}-replicated/out")
        assert len(expected) >= 3
        assert_close(read_files(tmp_path / case / "out"), expected)


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_own_saves_are_whole_or_refused_with_a_call_that_works(tmp_path):
    options = "run --workers 2:2 --replica-size 2 --max-restarts 1 --no-report --run-dir run"
    script = Path(__file__).with_name("own_saves.py")
    command = [sys.executable, "-m", "shoal", *options.split(), script]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert (tmp_path / "all.pt").exists() and (tmp_path / "merged").exists()


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(200)
@pytest.mark.parametrize(
    ("workers", "loss", "needs_resume"),
    [("2:2", "w1 gather", True), ("2:4", "w3 step", False)],
    ids=["only replica", "spare"],
)
def test_a_loss_at_the_end_gives_the_final_save_or_an_error(tmp_path, workers, loss, needs_resume):
    def run(*further):
        options = f"run --workers {workers} --replica-size 2 --no-report --run-dir run".split()
        script = Path(__file__).with_name("late_kill.py")
        command = [sys.executable, "-m", "shoal", *options, *further, script, *loss.split()]
        return subprocess.run(command, cwd=tmp_path).returncode

    assert run() == int(needs_resume)
    if needs_resume:
        assert run("--resume") == 0
    assert load_file(tmp_path / "final/model.safetensors")["weight"].tolist() == [[-3], [-3]]


def test_layers_are_the_outermost_blocks_that_share_no_weights():
    blocks = [nn.Sequential(nn.Linear(2, 2), nn.Sequential(nn.Linear(2, 2))) for _ in range(3)]
    model = nn.ModuleDict({"blocks": nn.ModuleList(blocks), "head": nn.Linear(2, 2)})
    model.head.weight = blocks[2][0].weight
    assert select_layers(model, None) == blocks[:2]
    assert select_layers(model, "Linear") == select_layers(model, [nn.Linear])
    assert len(select_layers(model, nn.Linear)) == 5
    with pytest.raises(shoal.UsageError, match="'Block', but the model's layers are: Linear, "):
        select_layers(model, ["Linear", "Block"])
    with pytest.raises(shoal.UsageError, match="classes or their names, got True"):
        select_layers(model, True)


@pytest.mark.processes
@pytest.mark.release_check
@pytest.mark.timeout(600)
def test_mixed_precision_gathers_bfloat16_and_saves_float32(tmp_path):
    """The scripts check the type of the gathered weights."""
    cases = ["accelerate-single-bf16"]
    launch(tmp_path, *map(name_reference, cases), *cases)
    for case in cases:
        assert (tmp_path / case / "exit").read_text() == "0", (tmp_path / "output.txt").read_text()
        ours, theirs = (
            read_files(tmp_path / name / "out") for name in (case, name_reference(case))
        )
        # bfloat16 has 8 significant bits. Training moves a weight by up to 0.09.
        torch.testing.assert_close(ours, theirs, atol=0.01, rtol=0.01)


def test_a_bfloat16_block_takes_float32_inputs_and_a_padded_mask():
    torch.manual_seed(0)
    block = nn.TransformerDecoderLayer(8, 2, 16, dropout=0.0, norm_first=True)
    inputs = {
        "tgt_key_padding_mask": torch.tensor([[0.0, 0.0, torch.finfo().min]]),
        "memory": torch.randn(4, 1, 8),
        "tgt": torch.randn(3, 1, 8),
    }
    with torch.autocast("cpu", torch.bfloat16):
        expected = block(**inputs)
        cast_inputs_of_norms(block.bfloat16())
        torch.testing.assert_close(block(**inputs), expected, atol=0.02, rtol=0.02)
