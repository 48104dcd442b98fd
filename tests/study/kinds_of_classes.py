"""Classes to which Python adds methods. Their source is hashed, so do not edit them."""

import abc
import enum
import functools
from dataclasses import InitVar, dataclass, field
from typing import NamedTuple, Protocol, TypedDict

from torch import nn

WIDTH = 3
width = 7


class Annotation:
    pass


class Kind(enum.Enum):
    FIRST = 1
    SECOND = enum.auto()


@dataclass
class Config:
    width: int = WIDTH
    other: Annotation | None = None
    kind: Kind = Kind.FIRST
    layers: list = field(default_factory=list)


@dataclass
class OwnRepr(Config):
    seed: InitVar[int] = 1

    def __repr__(self):
        return str(WIDTH)


@dataclass(frozen=True, order=True)
class Frozen:
    size: int
    rate: float = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class FrozenSlots:
    size: int = 1
    depth: int = field(default=2, init=False)


class Pair(NamedTuple):
    size: int
    other: Annotation | None = None


class Options(TypedDict):
    size: int


class Sized(Protocol):
    def size(self): ...


@functools.total_ordering
class Abstract(abc.ABC):
    @abc.abstractmethod
    def __lt__(self, other): ...


class Net(nn.Module):
    size: int
    other: Annotation

    def __init__(self, inputs: int = 2) -> None:
        super().__init__()
        self.layers = nn.ModuleList([nn.Linear(inputs, WIDTH) for _ in range(2)])


def make_all():
    return Net(), Config(), OwnRepr(), Frozen(1), FrozenSlots()
