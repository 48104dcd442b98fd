"""The scenarios' models are as large as their tests need. This takes no CUDA build of torch."""

import pytest
import torch

from shoal.fleet.checkpoint.frozen import MIN_BYTES
from shoal.fleet.checkpoint.frozen_watch import BASE_FACTOR
from tests.cuda.scripts import task
from tests.cuda.thresholds import THRESHOLDS, Size, list_uncrossed, measure

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("shards", [1, 2])
def test_the_large_classifier_is_above_every_threshold(shards):
    with torch.device("meta"):
        sizes = measure(task.make_large_classifier(shards), task.make_tally(), shards)
    assert sizes.keys() == set(Size)
    assert list_uncrossed(sizes) == []


def test_the_small_classifier_is_below_every_threshold():
    assert list_uncrossed(measure(task.make_classifier(), torch.zeros(1))) == THRESHOLDS


def test_the_frozen_backbone_is_left_out_of_a_state():
    sizes = measure(task.make_fine_tuned_classifier())
    assert min(sizes[Size.FROZEN_BYTES], sizes[Size.BUFFER_BYTES]) > MIN_BYTES
    assert sizes[Size.BUFFER_RATIO] > BASE_FACTOR
