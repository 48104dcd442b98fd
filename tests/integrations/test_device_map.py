"""A ``device_map`` that names a GPU by the worker's rank gets the worker's own. tests/cuda loads a model so."""

import pytest
import torch

from shoal.distributed.control import setup_client
from shoal.frameworks.hugging_face.device import correct_device_map


@pytest.fixture
def place_worker(monkeypatch):
    def place(*, rank, own, local_workers, gpus):
        monkeypatch.setenv("LOCAL_RANK", str(own))
        monkeypatch.setenv("LOCAL_WORLD_SIZE", str(local_workers))
        monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
        monkeypatch.setattr(setup_client, "_start_rank", rank)

    return place


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"": 1}, {"": 2}),
        ({"": "cuda:1"}, {"": 2}),
        ({"": torch.device("cuda", 1)}, {"": 2}),
        (1, {"": 2}),
        ("cuda:1", {"": 2}),
        (torch.device("cuda", 1), {"": 2}),
        ({"model": 1, "lm_head": "cpu"}, {"model": 2, "lm_head": "cpu"}),
    ],
)
def test_an_additional_worker_gets_its_own_gpu(place_worker, given, expected):
    place_worker(rank=1, own=2, local_workers=3, gpus=4)
    assert correct_device_map(given) == expected


@pytest.mark.parametrize("given", ["auto", "cuda", "cpu", {"": 0}, {"": 3}, {"a": 1, "b": 2}])
def test_a_map_that_does_not_follow_the_rank_stays(place_worker, given):
    place_worker(rank=1, own=2, local_workers=3, gpus=4)
    assert correct_device_map(given) is given


@pytest.mark.parametrize(
    ("rank", "own", "local_workers", "gpus", "expected"),
    [
        pytest.param(1, 0, 2, 2, 0, id="a replacement on another GPU"),
        pytest.param(1, 0, 1, 1, 0, id="a further machine with fewer GPUs"),
        pytest.param(1, 0, 1, 2, 1, id="a GPU that has no worker"),
        pytest.param(None, 2, 3, 4, 1, id="a script that has read no rank"),
    ],
)
def test_other_workers(place_worker, rank, own, local_workers, gpus, expected):
    place_worker(rank=rank, own=own, local_workers=local_workers, gpus=gpus)
    assert correct_device_map({"": 1}) == {"": expected}
