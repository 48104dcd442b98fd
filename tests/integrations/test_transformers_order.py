import itertools

import pytest
from accelerate.data_loader import BatchSamplerShard
from torch.utils.data import BatchSampler

from shoal.integrations.shared.sample_order import acting_as_rank
from shoal.integrations.transformers.order import _DividedBatches


@pytest.mark.parametrize(("drop_last", "is_padded"), [(False, True), (True, True), (True, False)])
def test_each_rank_has_the_batches_that_accelerate_gives_it(drop_last, is_padded):
    for samples, size, ranks in itertools.product(range(1, 40), (1, 3), (1, 2, 4)):
        batches = BatchSampler(range(samples), size, drop_last)
        divided = _DividedBatches(batches, ranks, 1, acting_as_rank, is_padded=is_padded)
        shards = [
            BatchSamplerShard(batches, ranks, r, even_batches=is_padded) for r in range(ranks)
        ]
        expected = [batch for step in zip(*shards, strict=True) for batch in step]
        assert (list(divided), len(divided)) == (expected, len(expected))
