"""Real workers, of which one dies between its two messages of a vote."""

import pytest
import torch
from safetensors.torch import load_file

from shoal._support.journal import read
from tests.faults import split_vote
from tests.warm_start import run_shoal

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300), pytest.mark.release_check]


def test_the_run_ends_with_the_weights_of_plain_pytorch(tmp_path):
    options = ["--no-report", "--run-dir", "run", "--workers", "3:3"]
    done = run_shoal("run", *options, split_vote.__file__, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr

    model, optimizer, data = split_vote.build()
    for _ in range(split_vote.EPOCHS):
        for batch in data.split(split_vote.GLOBAL_BATCH):
            split_vote.compute_loss(model, batch).backward()
            optimizer.step()
            optimizer.zero_grad()
        model.weight.data.mul_(0.9)
    torch.testing.assert_close(load_file(tmp_path / "run/model.safetensors"), model.state_dict())
    assert len(list(tmp_path.glob("split *"))) == len(split_vote.SPLITS)
    doubts = [row for row in read(tmp_path / "run/events.jsonl") if row["kind"] == "doubt"]
    assert len(doubts) >= len(split_vote.SPLITS)
    assert all(row["committed"] for row in doubts)
