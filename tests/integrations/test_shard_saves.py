"""The check against saving a shard leaves ordinary saves alone."""

import pickle
from types import SimpleNamespace

import pytest
import torch

from shoal._support import file_events
from shoal.errors import UsageError
from shoal.ports.accelerate.sharding import shard_saves


def test_torch_save_can_still_be_sent_to_a_pool_of_processes():
    shard_saves.ShardSaves().refuse("save_model")
    try:
        assert pickle.loads(pickle.dumps(torch.save)) is torch.save
    finally:
        shard_saves._WRITERS.undo()


def test_the_check_and_the_listeners_share_one_wrapper(tmp_path, monkeypatch):
    monkeypatch.setattr(shard_saves, "has_shards", lambda saved: saved == "shard")
    original = torch.save
    changes = []
    listener = SimpleNamespace(before_change=changes.append, on_event=lambda *_: None)
    file_events.add_listener(listener)
    try:
        shard_saves.ShardSaves().refuse("save_model")
        assert torch.save.__wrapped__ is original
        torch.save("whole", tmp_path / "whole.pt")
        for _ in range(2):  # with and without the listener
            with pytest.raises(UsageError, match="call save_model"):
                torch.save("shard", tmp_path / "shard.pt")
            file_events.remove_listener(listener)
    finally:
        file_events.remove_listener(listener)
        shard_saves._WRITERS.undo()
    assert {each.path.name for each in changes if each.path.suffix == ".pt"} == {"whole.pt"}
    assert torch.save is original
