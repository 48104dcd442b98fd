import itertools
from types import SimpleNamespace

import pytest
from accelerate.data_loader import BatchSamplerShard
from torch.utils.data import BatchSampler

from shoal.integrations.transformers.order import _AccelerateDivision


@pytest.mark.parametrize(("drop_last", "is_padded"), [(False, True), (True, True), (True, False)])
def test_each_rank_has_the_batches_that_accelerate_gives_it(drop_last, is_padded):
    for samples, size, ranks in itertools.product(range(1, 40), (1, 3), (1, 2, 4)):
        batches = BatchSampler(range(samples), size, drop_last)
        accelerator = SimpleNamespace(even_batches=is_padded, use_seedable_sampler=True)
        division, drawn = _AccelerateDivision(accelerator, batches, ranks), list(batches)
        shards = [
            BatchSamplerShard(batches, ranks, r, even_batches=is_padded) for r in range(ranks)
        ]
        shares = [division.take_share(drawn, rank) for rank in range(ranks)]
        assert shares == [list(shard) for shard in shards]
        assert [division.count(batches, rank) for rank in range(ranks)] == list(map(len, shares))
