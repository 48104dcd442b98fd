"""The check against saving a shard leaves ordinary saves alone."""

import pickle

import torch

from shoal.integrations import shard_saves


def test_torch_save_can_still_be_sent_to_a_pool_of_processes():
    shard_saves.ShardSaves().refuse("save_model")
    try:
        assert pickle.loads(pickle.dumps(torch.save)) is torch.save
    finally:
        shard_saves._WRITERS.undo()
