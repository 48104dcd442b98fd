"""One worker's view of a kind of sampler, without a launch: it asks the adapter's order for each epoch."""

from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

from shoal.data.loaders import may_remember_epochs, parse_loader, run_sampler
from shoal.data.sampler_shares import keep_shares
from shoal.integrations.lightning.loader_hooks import has_read_rank, watching_ranks
from shoal.integrations.lightning.order import RankLoaders, _combine
from shoal.integrations.lightning.package import _set_sampler_epoch
from shoal.ports.accelerate.loaders import count_batches
from shoal.integrations.shared.rank_samplers import acting_as_rank
from shoal.integrations.shared.sample_order import SampleOrder
from shoal.integrations.transformers import elastic
from shoal.integrations.transformers.order import TrainerOrder
from tests.integrations.order.kinds import RANKS, create_trainer, list_indices


class Worker:
    """A worker that has made its loader.

    Attributes:
        loader: the one that the script's hooks see.
    """

    def __init__(self, framework, kind, directory, rank=0):
        self.kind = kind
        self.next_epoch = 0
        self.is_lightning = framework == "lightning"
        if self.is_lightning:
            self.order = self._load_lightning(rank)
        else:
            trainer = elastic(create_trainer(kind, directory))
            kind.seed(rank)
            self.order = TrainerOrder(trainer, trainer.get_train_dataloader)
            self.loader = self.order.loader
        self.generators = self.order.generators

    def _load_lightning(self, rank):
        kind = self.kind
        with acting_as_rank(rank, RANKS):
            early = kind.load() if kind.is_made_early else None
        kind.seed(rank)

        def call_hook(rank, size):
            with acting_as_rank(rank, size), watching_ranks() as readers:
                loaders = kind.load() if early is None else early
            return loaders, has_read_rank(readers, loaders)

        loop = SimpleNamespace(_data_source=SimpleNamespace(instance=None))
        connector = SimpleNamespace(use_distributed_sampler=kind.is_injected)
        trainer = SimpleNamespace(
            overfit_batches=0, _accelerator_connector=connector, fit_loop=loop
        )
        order = RankLoaders(trainer, RANKS, acting_as_rank, is_ddp=True)
        combined = _combine(order.load(call_hook))
        keep_shares(combined.flattened)
        combined.flattened = [order.prepare(loader) for loader in combined.flattened]
        combined.limits = [count_batches(loader) for loader in combined.flattened]
        loop.last_fetcher = SimpleNamespace(combined_loader=combined)
        loop.loaded_batches = max(combined.limits)
        self.loader, self._loaders = combined.iterables, combined.flattened
        return order

    def arrange(self, seed):
        self.arranged = self.order.arrange(SampleOrder(seed, RANKS), 1)
        self.settings = parse_loader(self.arranged)

    def read_epoch(self, epoch):
        """Return each rank's batches, after the calls that precede an epoch."""
        self.generators.epoch = epoch
        for loader in self._loaders if self.is_lightning else ():
            _set_sampler_epoch(loader, epoch)
        self.kind.hook(self.loader, epoch)
        missed, self.next_epoch = epoch - self.next_epoch, epoch + 1
        if self.settings.is_stream:
            self.arranged.dataset.set_epoch(epoch)
            batches = [list_indices(batch) for batch in self.arranged.dataset]
        else:
            missed = missed if missed and may_remember_epochs(self.settings) else 0
            drawn = run_sampler(self.settings, seed=0, epoch=epoch, missed=missed)
            rows = [self.arranged.dataset[index] for index in drawn.indices.tolist()]
            samples = [row["input_ids"][0] if isinstance(row, dict) else row for row in rows]
            batches = [samples[start:stop] for start, stop in pairwise(drawn.boundaries)]
        return [batches[rank::RANKS] for rank in range(RANKS)]


def read_ported_steps(kind, epoch):
    """Return the samples of each step of a ported script."""
    with acting_as_rank(1, RANKS):
        settings = replace(parse_loader(kind.load()), batch_ranks=RANKS)
    indices = run_sampler(settings, seed=0, epoch=epoch, missed=0).indices
    return [sorted(step) for step in indices.reshape(-1, 2 * RANKS).tolist()]
