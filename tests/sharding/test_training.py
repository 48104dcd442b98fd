"""An FSDP2 script trains as plain PyTorch does on the committed batches, whichever workers fail."""

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

pytestmark = pytest.mark.processes

TWO_BY_TWO = "--replica-size 2 --workers 4:4"


def test_a_kill_at_any_place_of_a_step_restarts_only_that_worker(run):
    places = ["forward", "backward", "unreduced", "reduced", "clip", "vote", "voted", "update"]
    faults = " ".join(f"{1 + 2 * i + i // 3}:{i % 4}:{place}" for i, place in enumerate(places))
    run.start(TWO_BY_TWO, FAULTS=faults, EPOCHS=3, MODE="evaluate,validate,save").wait().check(3)

    assert run.exits == {"killed": len(places), "finished": 4}
    assert not run.events("resume")
    dcp_to_torch_save(run.directory / "saved", run.directory / "saved.pt")
    run.check_weights(torch.load(run.directory / "saved.pt")["model"])
    run.check_weights(torch.load(run.directory / "whole.pt"))


def test_an_hsdp_script_accumulates_unequal_shares_over_sockets(run):
    variables = {"MODE": "hsdp,explicit", "POLICY": "constant:20", "SOCKETS": 1}
    run.start(TWO_BY_TWO, FAULTS="2:1:backward", **variables).wait().check(2)

    assert any(row["filler"] for row in run.logs("batch"))
    assert run.exits == {"killed": 1, "finished": 4}
