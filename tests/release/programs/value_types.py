"""Values of many types for a script's state, and a text that tells any two of them apart.

All numbers are exact in binary, so the texts are the same on every CPU. Stored pickles name this
module and its classes. Do not rename them.
"""

import copy
import dataclasses
import enum
import math
import random
from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn

Point = namedtuple("Point", "x y")
GENERATORS = (random.Random, torch.Generator, np.random.Generator, np.random.RandomState)


class Phase(enum.Enum):
    WARM_UP = "warm-up"
    DECAY = "decay"


@dataclasses.dataclass
class Totals:
    count: int
    recent: list


class Tally:
    def __init__(self, count):
        self.count = count
        self.recent = [torch.tensor([count / 2])]


class Slotted:
    __slots__ = ("count",)

    def __init__(self, count):
        self.count = count


def make_values(n):
    """Return new values by name. Each differs for even and odd ``n``, and most for any two."""
    return {
        "none": None if n % 2 else 0,
        "bool": n % 2 == 1,
        "int": -n,
        "large int": 2**70 + n,
        "float": n + 0.0,
        "non-finite": [math.inf, -math.inf, math.nan, n],
        "str": f'é"\n{n}',
        "bytes": bytes([0, 255, n]),
        "complex": complex(n, 0.5),
        "tuple": (n, (0.5, "a"), [n], ()),
        "namedtuple": Point(n, 0.5),
        "size": torch.Size([n, 2]),
        "list": [n, "a", None, [0.5], {}],
        "floats": [n / 4, 2.0**-40 + 1],
        "ints": [n, 2**40],
        "dict": {"b": n, "a": {"c": [n]}},
        "int keys": {2: n, "2": 0, -1: 1},
        "other keys": {(n, "a"): 1, 0.5: 2, None: 3},
        "ordered dict": OrderedDict(b=n, a=0),
        "defaultdict": defaultdict(list, a=[n]),
        "counter": Counter(a=n + 1, b=2),
        "deque": deque([n, 0.5]),
        "bounded deque": deque([n, torch.tensor([n])], maxlen=3),
        "set": {n, "a", (1, 2)},
        "frozenset": frozenset({n, "a"}),
        "tensor": torch.tensor([[n, 0.5], [1, 2]]),
        "scalar tensor": torch.tensor(n),
        "transposed tensor": torch.arange(n, n + 6).view(2, 3).t(),
        "bf16 tensor": torch.tensor([n, 0.5], dtype=torch.bfloat16),
        "other tensors": [
            torch.tensor([n % 2 == 1]),
            torch.tensor([n], dtype=torch.uint8),
            torch.tensor([n + 2.0**-40], dtype=torch.float64),
            torch.tensor([complex(n, 1)]),
            torch.zeros(0, 2),
        ],
        "sparse tensor": torch.tensor([0.0, n + 1]).to_sparse(),
        "parameter": nn.Parameter(torch.tensor([n + 0.5])),
        "dtype": torch.float16 if n % 2 else torch.int8,
        "device": torch.device("meta" if n % 2 else "cpu"),
        "array": np.array([[n, 0.5], [1, 2]]),
        "strided array": np.arange(n, n + 6, dtype=np.int16)[::-2],
        "large array": np.full(2**13 + 1, n),  # Just over 64 KiB, which is stored in another way.
        "text array": np.array(["a", str(n % 10)]),
        "record array": np.array([(n, 0.5)], dtype=[("count", "i4"), ("mean", "f4")]),
        "numpy float": np.float32(n + 0.5),
        "numpy int": np.int64(n),
        "numpy bool": np.bool_(n % 2),
        "python generator": advance(random.Random(0), n),
        "torch generator": advance(torch.Generator().manual_seed(0), n),
        "numpy generator": advance(np.random.default_rng(0), n),
        "legacy generator": advance(np.random.RandomState(0), n),
        "enum": Phase.DECAY if n % 2 else Phase.WARM_UP,
        "path": Path(f"out/{n}.pt"),
        "fraction": Fraction(n, 3),
        "namespace": Namespace(count=n, recent=[0.5]),
        "simple namespace": SimpleNamespace(count=n, recent=[0.5]),
        "dataclass": Totals(n, [0.5]),
        "object": Tally(n),
        "slots": Slotted(n),
        "nested": {"a": [deque([{n}, np.array([n])], 4), (torch.tensor([n]), {"b": b"c"})]},
    }


def change_in_place(value, n):
    """Change a value, and return whether it is of a kind that can be changed."""
    match value:
        case defaultdict():
            value[f"new{n}"].append(n)
        case Counter():
            value[f"new{n}"] += n
        case dict():
            value[f"new{n}"] = n
        case list() | deque():
            value.append(n)
        case set():
            value.add(n)
        case torch.Tensor() if not value.is_sparse:
            value.data += n
        case np.ndarray() if value.dtype.kind in "if":
            value += n
        case Namespace() | SimpleNamespace() | Totals() | Tally():
            value.count += n
            value.recent.append(n)
        case Slotted():
            value.count += n
        case _ if isinstance(value, GENERATORS):
            advance(value, n)
        case _:
            return False
    return True


def advance(generator, draws):
    """States that differ only in their position compress well."""
    for _ in range(draws):
        draw(generator)
    return generator


def draw(generator):
    if isinstance(generator, torch.Generator):
        return torch.randint(2**30, (), generator=generator).item()
    return generator.random()


def describe(value, *, with_types=True):
    """Without types, values that compare equal get the same text, as a namedtuple and a tuple do."""

    def join(items, order=list):
        return ",".join(order(describe(item, with_types=with_types) for item in items))

    match value:
        case torch.Tensor():
            content = f"{value.dtype},{list(value.shape)},{value.to_dense().tolist()}"
            content += ",sparse" * value.is_sparse
        case np.ndarray():
            items = value.tolist() if value.size < 100 else [value.min(), value.max(), value.sum()]
            content = f"{value.dtype},{list(value.shape)},{join(items)}"
        case np.generic():
            content = repr(value.item())
        case dict():
            content = join(item for pair in value.items() for item in pair)
            if with_types and isinstance(value, defaultdict):
                content += f",factory={value.default_factory.__name__}"
        case deque():
            content = f"{join(value)},maxlen={value.maxlen}"
        case list() | tuple():
            content = join(value)
        case set() | frozenset():
            content = join(value, sorted)
        case Namespace() | SimpleNamespace() | Totals() | Tally():
            content = join([dict(sorted(vars(value).items()))])
        case Slotted():
            content = join([value.count])
        case _ if isinstance(value, GENERATORS):
            content = repr(draw(copy.deepcopy(value)))
        case None | bool() | int() | float() | str() | bytes() if with_types:
            return repr(value)
        case _:
            content = repr(value)
    return f"{type(value).__name__ * with_types}({content})"
