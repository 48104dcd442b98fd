"""The streaming GPT example matches a plain loop through a kill of the primary and a join."""

import json
import runpy
from contextlib import closing
from itertools import chain, islice
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.launcher.supervised import Run

EXAMPLE = Path(__file__).parents[2] / "examples" / "gpt_stream.py"
STEPS = 30
# The primary dies in step 20. With --workers 2:2 the survivor waits for its replacement.
SCRIPT = """
import os, runpy, signal, sys
import shoal

backward = shoal.Fleet.backward

def backward_or_die(fleet, loss):
    if fleet.is_primary and fleet.step_count == 20 and not os.path.exists(__file__ + ".killed"):
        open(__file__ + ".killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    backward(fleet, loss)

shoal.Fleet.backward = backward_or_die
sys.argv[1:] = ["--text", "{text}", "--steps", "{steps}"]
runpy.run_path("{example}", run_name="__main__")
"""


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.release_check
def test_matches_the_plain_loop(tmp_path):
    example, text = runpy.run_path(str(EXAMPLE)), tmp_path / "text"
    text.write_bytes(Path(example["topics"].__file__).read_bytes()[:13_500])
    model, optimizer = example["build"]()
    loader, samples = torch.utils.data.DataLoader(example["ByteBlocks"](text), 16), 0
    for blocks in islice(chain(loader, loader), STEPS):
        optimizer.zero_grad()
        model(blocks).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        samples += len(blocks)

    script = SCRIPT.format(text=text, steps=STEPS, example=EXAMPLE)
    with closing(Run(tmp_path, script, "--workers", "2:2")) as run:
        assert run.wait(240) == 0, run.out + run.err
    assert [event["step"] for event in run.events("kill") + run.events("join")] == [20, 20]
    weights = load_file(run.run_dir / "model.safetensors")
    torch.testing.assert_close(weights, dict(model.state_dict()), atol=1e-5, rtol=0)
    summary = json.loads((run.run_dir / "summary.json").read_text())
    assert [summary[f"samples_{key}"] for key in ("used", "repeated", "missed")] == [samples, 0, 0]
