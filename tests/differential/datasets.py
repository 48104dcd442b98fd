"""The kinds of data and samplers that a generated script can have.

Every sample is ``(x, y, index)``, or is collated to that. Values are float64, so that a wrong step
stands out from rounding.
"""

import random

import numpy as np
import torch
from torch.utils import data


def make_tensors(samples):
    x = torch.randn(samples, 4, dtype=torch.float64, generator=seeded(0))
    return x, x[:, :2].sin() + x[:, 2:], torch.arange(samples)


def seeded(seed=1):
    return torch.Generator().manual_seed(seed)


class Rows(data.Dataset):
    """The script changes ``scale`` between epochs."""

    scale = 1.0

    def __init__(self, samples):
        self.x, self.y, _ = make_tensors(samples)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index] * self.scale, self.y[index], index


class BatchedRows(Rows):
    def __getitems__(self, indices):
        return list(zip(self.x[indices] * self.scale, self.y[indices], indices, strict=True))


class NumpyRows(Rows):
    def __getitem__(self, index):
        x, y, _ = super().__getitem__(index)
        return x.numpy(), y.numpy(), np.int64(index)


class AugmentedRows(Rows):
    def __getitem__(self, index):
        x, y, _ = super().__getitem__(index)
        return x + 0.1 * (torch.rand(()).item() + np.random.rand() + random.random()), y, index


class ConfiguredRows(Rows):
    """``configure_worker`` sets the offset in each loader process."""

    offset = 0.0

    def __getitem__(self, index):
        x, y, _ = super().__getitem__(index)
        return x + self.offset, y, index


def configure_worker(_):
    data.get_worker_info().dataset.offset = 0.5


class Stream(data.IterableDataset):
    """Loader processes take turns by batch, so the order does not depend on their number."""

    scale = 1.0

    def __init__(self, samples, batch):
        self.rows = Rows(samples)
        self.batch = batch

    def list_indices(self):
        info = data.get_worker_info()
        number, count = (info.id, info.num_workers) if info else (0, 1)
        return [i for i in range(len(self.rows)) if i // self.batch % count == number]

    def __iter__(self):
        self.rows.scale = self.scale
        return (self.rows[index] for index in self.list_indices())


class SizedStream(Stream):
    def __len__(self):
        return len(self.rows)


class ResumableStream(Stream):
    position = 0

    def __iter__(self):
        self.rows.scale = self.scale
        indices = self.list_indices()
        while self.position < len(indices):
            self.position += 1
            yield self.rows[indices[self.position - 1]]
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def split_and_join(samples):
    parts = data.random_split(Rows(samples), [samples - 10, 10], generator=seeded())
    return data.ConcatDataset(parts)


MAP_STYLE = {
    "tensors": lambda samples: data.TensorDataset(*make_tensors(samples)),
    "list": lambda samples: list(zip(*make_tensors(samples), strict=True)),
    "rows": Rows,
    "getitems": BatchedRows,
    "numpy": NumpyRows,
    "augmented": AugmentedRows,
    "worker_init": ConfiguredRows,
    "concatenated": split_and_join,
}
STREAMS = {"stream": Stream, "sized_stream": SizedStream, "resumable_stream": ResumableStream}


class Reversed(data.DistributedSampler):
    def __iter__(self):
        return reversed(list(super().__iter__()))


class Rotating(data.Sampler):
    """Starts one sample later in each pass."""

    def __init__(self, samples):
        self.order = list(range(samples))

    def __len__(self):
        return len(self.order)

    def __iter__(self):
        self.order = self.order[1:] + self.order[:1]
        return iter(self.order)


# Each returns the DataLoader's arguments for a number of samples.
SAMPLERS = {
    "sequential": lambda n: {},
    "shuffle": lambda n: {"shuffle": True},
    "random": lambda n: {"sampler": data.RandomSampler(range(n), generator=seeded())},
    "weighted": lambda n: {
        "sampler": data.WeightedRandomSampler(range(1, n + 1), n, generator=seeded())
    },
    "subset": lambda n: {"sampler": data.SubsetRandomSampler(range(8, n), generator=seeded())},
    "global_subset": lambda n: {"sampler": data.SubsetRandomSampler(range(8, n))},
    "distributed": lambda n: {"sampler": data.DistributedSampler(range(n), 1, 0, seed=3)},
    "distributed_subclass": lambda n: {"sampler": Reversed(range(n), 1, 0, seed=3)},
    "stateful": lambda n: {"sampler": Rotating(n)},
    "indices": lambda n: {"sampler": list(range(n))[::-1]},
}
