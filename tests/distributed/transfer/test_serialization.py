"""State serialization."""

from __future__ import annotations

from io import BytesIO

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.distributed.base import Tree
from shoal.distributed.transfer.serialization import (
    SnapshotManifest,
    TensorSpec,
    TransferError,
    allocate_tensors,
    copy_to_host,
    decode,
    encode,
    flatten_state,
    state_from_tensors,
    state_to_tensors,
    unflatten_state,
)
from shoal.errors import UsageError
from tests.nightly import given_examples
from tests.state_hash import state_hash

DTYPES = [
    torch.float32,
    torch.float64,
    torch.float16,
    torch.bfloat16,
    torch.float8_e4m3fn,
    torch.int64,
    torch.int8,
    torch.uint8,
    torch.uint16,
    torch.bool,
    torch.complex64,
]


def wire(tree: Tree) -> bytes:
    return b"".join(bytes(chunk) for chunk in encode(tree).chunks())


def read(data: bytes, announced: int | None = None) -> Tree:
    return decode(BytesIO(data).readinto, len(data) if announced is None else announced)


def same(a: object, b: object) -> bool:
    if isinstance(a, torch.Tensor):
        return (
            isinstance(b, torch.Tensor)
            and a.dtype == b.dtype
            and a.shape == b.shape
            and wire(a) == wire(b)
        )
    if isinstance(a, dict):
        return (
            isinstance(b, dict)
            and list(a) == list(b)
            and [type(key) for key in a] == [type(key) for key in b]
            and all(same(a[key], b[key]) for key in a)
        )
    if isinstance(a, (list, tuple)):
        return type(a) is type(b) and len(a) == len(b) and all(map(same, a, b))
    return type(a) is type(b) and (a == b or a != a)


TENSORS = st.builds(
    lambda dtype, shape: torch.randint(0, 2, shape).to(dtype),
    st.sampled_from(DTYPES),
    st.lists(st.integers(0, 3), max_size=3),
)
TREES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**70), 2**70)
    | st.floats()
    | st.text(max_size=5)
    | TENSORS,
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.lists(inner, max_size=3).map(tuple)
        | st.dictionaries(st.text(max_size=3) | st.integers(), inner, max_size=3)
    ),
    max_leaves=12,
)


@given_examples({"fast": 10, "slow": 100}, TREES)
def test_any_state_round_trips(tree: Tree) -> None:
    data = wire(tree)
    assert len(data) == encode(tree).length_bytes
    assert same(tree, read(data))
    assert state_hash(tree) == state_hash(read(data))
    assert same(tree, state_from_tensors(state_to_tensors(tree)))


def state() -> dict[str, Tree]:
    return {
        "weights": torch.arange(6.0).reshape(2, 3),
        "turned": torch.arange(6).reshape(2, 3).t(),
        "half": torch.tensor([1.5, -2.25], dtype=torch.bfloat16),
        "scalar": torch.tensor(7, dtype=torch.int64),
        "empty": torch.empty(0, 4),
        "mask": torch.tensor([True, False]),
        "optimizer": {0: {"step": 3, "lr": float("inf")}, 1: None},
        "order": (1, [2, "three"]),
    }


def test_non_contiguous_tensors_round_trip_into_owned_memory() -> None:
    received = read(wire(state()))
    assert isinstance(received, dict)
    turned, weights = received["turned"], received["weights"]
    assert isinstance(turned, torch.Tensor) and isinstance(weights, torch.Tensor)
    assert turned.tolist() == [[0, 3], [1, 4], [2, 5]]
    weights += 1
    assert weights.untyped_storage().nbytes() == 24
    assert list(received["optimizer"]) == [0, 1]


def test_truncation_at_every_byte_is_an_error() -> None:
    data = wire(state())
    for length in range(len(data)):
        with pytest.raises(TransferError):
            read(data[:length])
        with pytest.raises(TransferError):
            read(data[:length], announced=len(data))
    with pytest.raises(TransferError):
        read(data + b"x")


@settings(deadline=None)
@given(st.integers(0, 10_000), st.integers(1, 255))
def test_any_corrupt_byte_is_detected(at: int, flip: int) -> None:
    data = bytearray(wire(state()))
    data[at % len(data)] ^= flip
    with pytest.raises(TransferError):
        read(bytes(data))


def test_oversized_manifest_is_rejected_before_allocation() -> None:
    part = TensorSpec(name="x", dtype=torch.uint8, wire_dtype=torch.uint8, shape=(2**36,))
    head = SnapshotManifest(key="k", wire="fp32", parts=(part,), checksums=(0,) * 2**16).to_json()
    with pytest.raises(TransferError, match="Expected a state of"):
        read(len(head).to_bytes(8, "little") + head)


@pytest.mark.parametrize(
    "skeleton",
    [
        b'{"tensor":"x","dtype":"float32","shape":[4000000000]}',
        b'{"tensor":"x","dtype":"object","shape":[1]}',
        b'{"tensor":"y","dtype":"float32","shape":[1]}',
        b'{"dict":[[[1],{"value":2}]]}',
        b'{"list":3}',
        b"[]",
        pytest.param(b"[" * 100_000, id="deep"),
    ],
)
def test_malformed_skeleton_is_rejected(skeleton: bytes) -> None:
    tensors = {"skeleton": torch.tensor(list(skeleton), dtype=torch.uint8), "/x": torch.ones(1)}
    with pytest.raises(TransferError):
        state_from_tensors(tensors)


def test_skeleton_has_the_checkpoint_format() -> None:
    tree = {"a": [torch.ones(2), None], "a.0": torch.tensor(3)}
    skeleton, tensors = flatten_state(tree)
    assert skeleton == {
        "dict": [
            ["a", {"list": [{"tensor": "a.0", "dtype": "float32", "shape": [2]}, {"value": None}]}],
            ["a.0", {"tensor": "a.0'", "dtype": "int64", "shape": []}],
        ]
    }
    loaded = {name: t.copy_(tensors[name]) for name, t in allocate_tensors(skeleton).items()}
    assert same(unflatten_state(skeleton, loaded), tree)


def test_host_copy_is_independent_and_plain() -> None:
    weights = torch.zeros(2)
    copied = copy_to_host({"w": weights, np.int64(1): np.float32(0.5)})
    weights += 1
    assert same(copied, {"w": torch.zeros(2), 1: 0.5})


@pytest.mark.parametrize(
    ("tree", "where"),
    [
        ({"a": {"b": object()}}, "'a.b' has type object"),
        ({"a": [1, object()]}, "'a.1' has type object"),
        ({1.5: 1}, "key 1.5"),
        (torch.eye(2).to_sparse(), "dense tensors"),
    ],
)
def test_unsupported_value_is_named(tree: Tree, where: str) -> None:
    with pytest.raises(UsageError, match=where):
        encode(tree)


def test_the_hash_sees_every_part() -> None:
    hashes = {
        state_hash(tree)
        for tree in (
            {"a": torch.zeros(2)},
            {"a": torch.zeros(2, dtype=torch.int32)},
            {"a": torch.zeros(1, 2)},
            {"b": torch.zeros(2)},
            {"a": torch.tensor([0.0, -0.0])},
            {"a": [0.0, 0.0]},
            {1: torch.zeros(2)},
            {"1": torch.zeros(2)},
        )
    }
    assert len(hashes) == 8


def test_mismatched_tensors_are_rejected() -> None:
    parts = state_to_tensors(state())
    for name in parts:
        with pytest.raises(TransferError):
            state_from_tensors({other: part for other, part in parts.items() if other != name})
    with pytest.raises(TransferError):
        state_from_tensors({**parts, "/weights": torch.zeros(3, 2)})
    with pytest.raises(TransferError):
        state_from_tensors({**parts, "skeleton": parts["skeleton"][:-1]})


def test_a_strided_single_element_round_trips():
    data = b"".join(encode(torch.arange(7).view(1, 7)[:, 4]).chunks())
    assert decode(BytesIO(data).readinto, len(data)).tolist() == [4]
