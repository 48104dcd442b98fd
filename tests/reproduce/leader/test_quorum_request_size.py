"""E7's estimate of coordinator traffic against a real quorum."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

import shoal
from shoal.distributed.elastic.quorum import QuorumRequest
from shoal.distributed.elastic.world import ElasticWorld
from shoal.papers.reproduce.leader.comparison import QUORUM_REQUEST_BYTES, coordinator_bytes
from shoal.sync import Leader
from tests.support.coordinator import Coordinator
from tests.support.links import Board, BoardLink


@pytest.mark.processes
@pytest.mark.release_check
def test_estimated_request_size_matches_real_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The size varies with the length of numbers and addresses, so allow a tolerance."""
    lengths: list[int] = []
    decode = QuorumRequest.decode

    def counting(entry: Any) -> Any:
        lengths.append(len(json.dumps(entry)))
        return decode(entry)

    monkeypatch.setattr(QuorumRequest, "decode", counting)
    coordinator = Coordinator()
    try:
        Board.create(tmp_path / "board", workers=1, coordinator=coordinator.address)
        world = ElasticWorld(BoardLink(tmp_path / "board", slot=0))
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        rule = Leader(sync_every=4, global_sync_every=4, pull=0.1)
        fleet = shoal.init(model, optimizer, sync=rule, world=world)
        for _ in fleet.epochs(1):
            for (x,) in fleet.batches(
                torch.utils.data.TensorDataset(torch.ones(64, 4)), local_batch=4
            ):
                fleet.backward(model(x).square().mean())
                fleet.step()
        fleet.close()
    finally:
        coordinator.close()
    assert len(lengths) >= 4
    # The first two requests precede the first round, and one of them has the data's fingerprint.
    assert max(lengths[2:]) == pytest.approx(QUORUM_REQUEST_BYTES, rel=0.1)


def test_coordinator_traffic_counts_requests_and_replies() -> None:
    assert coordinator_bytes(4) == (4 + 16) * QUORUM_REQUEST_BYTES
