"""Kinds of samplers, each in a script that runs the same under torchrun and under shoal.

A sample is its index. A script reads its position from ``torch.distributed``, unless it says otherwise.
"""

import os
import random
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Subset,
    WeightedRandomSampler,
)

RANKS = 3
EPOCHS = 3
DATA = list(range(24))
UNEVEN = list(range(23))


def take_share(indices):
    return list(indices)[dist.get_rank() :: dist.get_world_size()]


def seeded(seed):
    return torch.Generator().manual_seed(seed)


class CutsInSetEpoch(DistributedSampler):
    def __init__(self):
        super().__init__(DATA)
        self.set_epoch(0)

    def set_epoch(self, epoch):
        order = torch.randperm(len(DATA), generator=seeded(epoch))
        self.share = order[self.rank :: self.num_replicas].tolist()

    def __iter__(self):
        return iter(self.share)


class AdvancesInSetEpoch(DistributedSampler):
    """Each call gives another order, whatever its argument."""

    def __init__(self):
        super().__init__(DATA)
        self.random = random.Random(4)
        self.order = list(DATA)

    def set_epoch(self, epoch):
        self.random.shuffle(self.order)

    def __iter__(self):
        return iter(self.order[self.rank :: self.num_replicas])


class Batches:
    def __len__(self):
        return 3


class Episodes(Batches):
    """Draws from the global generator of NumPy, Python or torch, as few-shot samplers do."""

    def __init__(self, library):
        self.library = library
        self.classes = len(DATA)

    def __iter__(self):
        draw = {
            "numpy": lambda: np.random.permutation(self.classes)[:2].tolist(),
            "python": lambda: random.sample(range(self.classes), 2),
            "torch": lambda: torch.randperm(self.classes)[:2].tolist(),
        }
        return (draw[self.library]() for _ in range(3))


class ShufflesInPlace(Batches):
    """Relies on equal global generators, and asks for its rank in each pass."""

    def __init__(self):
        self.order = list(DATA)

    def __iter__(self):
        random.shuffle(self.order)
        return iter(BatchSampler(take_share(self.order)[:6], 2, False))


class KeepsPosition(Batches):
    """Its state comes to differ between the ranks only as they draw."""

    def __init__(self):
        self.position = 0

    def __iter__(self):
        for _ in range(3):
            self.position += 1 + dist.get_rank()
            yield [self.position % 24, (self.position + 12) % 24]


class ToldByScript(Batches):
    def __init__(self, rank, size):
        self.rank, self.num_replicas = rank, size
        self.set_epoch(0)

    def set_epoch(self, epoch):
        order = np.random.default_rng(epoch).permutation(18).reshape(-1, 2)
        self.batches = order[self.rank :: self.num_replicas].tolist()

    def __iter__(self):
        yield from self.batches


class Buckets:
    """Groups the indices of the sampler inside it by their parity."""

    def __init__(self, sampler):
        self.sampler = sampler

    def __len__(self):
        return len(self.sampler) // 2

    def __iter__(self):
        return iter(BatchSampler(sorted(self.sampler, key=lambda index: index % 2), 2, True))


class Shuffler:
    """An object that is no sampler, such as a data set, and that samplers share."""

    def __init__(self):
        self.random = np.random.default_rng(3)
        self.order = list(DATA)


class UsesShuffler:
    def __init__(self, shuffler, draw):
        self.shuffler, self.draw = shuffler, draw

    def __len__(self):
        return len(self.draw(Shuffler()))

    def __iter__(self):
        yield from self.draw(self.shuffler)


def take_shuffled_share(shuffler):
    return take_share(shuffler.random.permutation(DATA).tolist())


def shuffle_in_place(shuffler):
    shuffler.random.shuffle(shuffler.order)
    return shuffler.order


def load_with_shuffler(trainer):
    shuffler = trainer.shuffler
    return prepared(lambda _: UsesShuffler(shuffler, shuffle_in_place))(trainer)


def set_later_epoch(loader, epoch):
    loader.sampler.set_epoch(epoch + 10)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(take_share(DATA))


def seed_globals(seed):
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


@dataclass(frozen=True)
class Kind:
    """A script.

    Attributes:
        load: makes the loader. For a ``Trainer``, it is ``get_train_dataloader``.
        seeds: how the script seeds the global generators: ``equal``, ``by_rank`` or ``none``.
        hook: called with the loader and the epoch at the epoch's start.
        is_injected: Lightning's ``use_distributed_sampler``.
        is_made_early: whether the loader is made before ``fit()``, with the process's own rank.
        exact_epochs: those that have torchrun's very indices. In the others, the ranks are independent.
        arguments: for ``TrainingArguments``.
    """

    load: Callable
    seeds: str = "equal"
    hook: Callable = lambda loader, epoch: None
    is_injected: bool = False
    is_made_early: bool = False
    exact_epochs: int = EPOCHS
    arguments: tuple = ()

    def seed(self, rank):
        if self.seeds != "none":
            seed_globals(7 + rank * (self.seeds == "by_rank"))


def batched(make):
    return lambda: DataLoader(DATA, batch_sampler=make())


def sampled(make):
    return lambda: DataLoader(DATA, 2, sampler=make())


def episodes(library):
    return batched(lambda: Episodes(library))


def load_seeding_by_rank():
    np.random.seed(dist.get_rank())
    return DataLoader(DATA, batch_sampler=Episodes("numpy"))


def load_by_copied_variable():
    rank = int(dict(os.environ)["RANK"])
    return DataLoader(DATA, 2, sampler=DATA[rank::RANKS])


def load_weighted():
    weights = torch.ones(24, dtype=torch.float64)
    return DataLoader(
        DATA, 2, sampler=WeightedRandomSampler(weights, 6, True, seeded(dist.get_rank()))
    )


def assign_weights(loader, epoch):
    loader.sampler.weights = (torch.arange(24) % EPOCHS == epoch).double()


def edit_weights(loader, epoch):
    loader.sampler.weights[: 6 * epoch + 6] = 0


def grow_classes(loader, epoch):
    loader.batch_sampler.classes = 8 * epoch + 8


def load_two():
    return {
        "a": DataLoader(DATA, 2, sampler=CutsInSetEpoch()),
        "b": DataLoader(DATA, batch_sampler=Episodes("numpy")),
    }


LIGHTNING = {
    "injected": Kind(lambda: DataLoader(UNEVEN, 2, shuffle=True), is_injected=True),
    "injected_around_weighted": Kind(
        sampled(lambda: WeightedRandomSampler(range(1, 25), 17)), is_injected=True
    ),
    "distributed": Kind(sampled(lambda: DistributedSampler(UNEVEN, seed=5, drop_last=True))),
    "distributed_made_early": Kind(sampled(lambda: DistributedSampler(DATA)), is_made_early=True),
    "cuts_in_set_epoch": Kind(sampled(CutsInSetEpoch)),
    "cuts_in_set_epoch_made_early": Kind(sampled(CutsInSetEpoch), is_made_early=True),
    "advances_in_set_epoch": Kind(sampled(AdvancesInSetEpoch)),
    "set_epoch_by_script": Kind(
        batched(lambda: ToldByScript(dist.get_rank(), dist.get_world_size())),
        hook=lambda loader, epoch: loader.batch_sampler.set_epoch(epoch + 10),
    ),
    "later_epoch": Kind(sampled(lambda: DistributedSampler(DATA)), hook=set_later_epoch),
    "later_epoch_of_injected": Kind(
        lambda: DataLoader(DATA, 2), hook=set_later_epoch, is_injected=True
    ),
    "later_epoch_that_cuts": Kind(sampled(CutsInSetEpoch), hook=set_later_epoch),
    "shared_generator": Kind(sampled(lambda: UsesShuffler(Shuffler(), take_shuffled_share))),
    "buckets": Kind(batched(lambda: Buckets(DistributedSampler(DATA)))),
    "numpy_by_rank": Kind(episodes("numpy"), "by_rank"),
    "python_by_rank": Kind(episodes("python"), "by_rank"),
    "torch_by_rank": Kind(episodes("torch"), "by_rank"),
    "numpy_unseeded": Kind(episodes("numpy"), "none", exact_epochs=0),
    "python_unseeded": Kind(episodes("python"), "none", exact_epochs=0),
    "numpy_equal": Kind(episodes("numpy")),
    "numpy_seeded_in_hook": Kind(load_seeding_by_rank),
    "shuffle_by_rank": Kind(sampled(lambda: RandomSampler(DATA, num_samples=6)), "by_rank"),
    "shuffle_unseeded": Kind(sampled(lambda: RandomSampler(DATA)), "none", exact_epochs=0),
    "shuffle_equal": Kind(sampled(lambda: RandomSampler(DATA, num_samples=6))),
    "loader_generator_by_rank": Kind(
        lambda: DataLoader(DATA[:8], 2, shuffle=True, generator=seeded(dist.get_rank()))
    ),
    "shuffles_in_place": Kind(batched(ShufflesInPlace)),
    "keeps_position": Kind(batched(KeepsPosition)),
    "assigned_weights": Kind(load_weighted, hook=assign_weights),
    "edited_weights": Kind(load_weighted, hook=edit_weights),
    "curriculum": Kind(episodes("numpy"), "by_rank", hook=grow_classes),
    "shard": Kind(lambda: DataLoader(Subset(DATA, take_share(DATA)), 2)),
    "copied_variable": Kind(load_by_copied_variable),
    "stream": Kind(lambda: DataLoader(Stream(), 2)),
    "two_loaders": Kind(load_two, "by_rank", exact_epochs=1),
}


def prepared(make, batch=lambda args: 2):
    def load(trainer):
        loader = DataLoader(DATA, batch(trainer.args), sampler=make(trainer.args))
        return trainer.accelerator.prepare(loader)

    return load


def group_modalities(args):
    """Make each step of one kind of sample, as LLaVA's sampler does."""
    size = 2 * args.world_size
    kinds = DATA[0::2], DATA[1::2]
    return [i for start in range(0, 12, size) for kind in kinds for i in kind[start : start + size]]


class GlobalShuffle:
    def __len__(self):
        return len(DATA)

    def __iter__(self):
        return iter(np.random.permutation(DATA).tolist())


def load_default(trainer):
    return trainer.load_as_usual()


def load_undivided(trainer):
    """Turn Accelerate's division off, as ``Trainer`` does for a sampler that knows its rank."""
    batches = ToldByScript(trainer.args.process_index, trainer.args.world_size)
    loader = trainer.accelerator.prepare(DataLoader(DATA, batch_sampler=batches))
    loader.batch_sampler.num_processes = 1
    loader.batch_sampler.process_index = 0
    return loader


TRAINER = {
    "default": Kind(load_default),
    "default_by_rank": Kind(load_default, "by_rank"),
    "data_seed": Kind(load_default, "by_rank", arguments=(("data_seed", 3),)),
    "drop_last": Kind(load_default, arguments=(("dataloader_drop_last", True),)),
    "group_by_length": Kind(
        load_default, arguments=(("train_sampling_strategy", "group_by_length"),)
    ),
    "modalities": Kind(prepared(group_modalities)),
    "batch_from_world_size": Kind(prepared(lambda _: DATA, lambda args: 12 // args.world_size)),
    "numpy_equal": Kind(prepared(lambda _: GlobalShuffle())),
    "numpy_by_rank": Kind(prepared(lambda _: GlobalShuffle()), "by_rank"),
    "shared_list": Kind(load_with_shuffler),
    "division_turned_off": Kind(load_undivided),
    "unprepared_in_place": Kind(lambda _: batched(ShufflesInPlace)()),
    "unprepared_position": Kind(lambda _: batched(KeepsPosition)()),
    "unprepared_by_rank": Kind(lambda _: episodes("numpy")(), "by_rank"),
}

PORTED = {
    "distributed": Kind(sampled(lambda: DistributedSampler(DATA, seed=5))),
    "cuts_in_set_epoch": LIGHTNING["cuts_in_set_epoch"],
    "buckets": LIGHTNING["buckets"],
}

KINDS = {"lightning": LIGHTNING, "trainer": TRAINER, "ported": PORTED}


def list_indices(batch):
    """Return the samples in a batch of any of these loaders."""
    if isinstance(batch, dict):
        return [index for part in batch.values() for index in list_indices(part)]
    return [row[0] if isinstance(row, list) else row for row in batch.tolist()]


def create_trainer(kind, directory, on_batch=None, **arguments):
    """Return a ``Trainer`` with the kind's loader. ``on_batch`` gets the trainer and the indices."""
    from transformers import Trainer, TrainingArguments

    class KindTrainer(Trainer):
        load_as_usual = Trainer.get_train_dataloader

        def get_train_dataloader(self):
            return kind.load(self)

        def _prepare_inputs(self, inputs):
            return {"input_ids": inputs} if isinstance(inputs, torch.Tensor) else inputs

        def _get_num_items_in_batch(self, *_):
            return None

        def floating_point_ops(self, inputs):
            return 0

        def compute_loss(self, model, inputs, **_):
            indices = list_indices(inputs)
            on_batch(self, indices)
            return model(torch.tensor(indices)[:, None] / 24).square().mean()

    args = TrainingArguments(
        str(directory),
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
        save_strategy="no",
        remove_unused_columns=False,
        per_device_train_batch_size=2,
        num_train_epochs=EPOCHS,
        **dict(kind.arguments) | arguments,
    )
    rows = [{"input_ids": [index] * (1 + index % 5)} for index in UNEVEN]
    trainer = KindTrainer(torch.nn.Linear(1, 1), args, collate_first_tokens, rows)
    trainer.shuffler = Shuffler()
    return trainer


def collate_first_tokens(rows):
    return {"input_ids": torch.tensor([row["input_ids"][:1] for row in rows])}
