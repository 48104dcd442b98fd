import hashlib
import zlib
from collections import OrderedDict, namedtuple
from dataclasses import dataclass

import torch

from shoal._support.trees import checksum, list_tensors, map_tensors, tensor_sha256, walk

Pair = namedtuple("Pair", "first second")


@dataclass(frozen=True)
class Record:
    value: object


def test_mapping_keeps_container_types_and_leaves_the_input_unchanged():
    one = torch.ones(1)
    tree = OrderedDict(pair=Pair(one, "text"), records=[Record(one)])
    doubled = map_tensors(lambda tensor: 2 * tensor, tree)
    assert type(doubled) is OrderedDict
    assert doubled["pair"].first == 2 and doubled["pair"].second == "text"
    assert doubled["records"][0].value == 2
    assert tree["pair"].first is one and tree["records"][0].value is one


def test_leaves_come_in_order_with_their_paths():
    one = torch.ones(1)
    tree = {"a": (one, []), 3: {"b": None}}
    assert list(walk(tree)) == [("a.0", one), ("3.b", None)]
    assert list_tensors(tree) == [one]


def test_digests_cover_the_bytes_in_logical_order():
    tensor = torch.arange(6, dtype=torch.uint8).view(2, 3).T
    data = bytes([0, 3, 1, 4, 2, 5])
    assert tensor_sha256(tensor) == hashlib.sha256(data).hexdigest()
    assert checksum({"b": "text", "a": tensor}) == zlib.crc32(data + b"text")
