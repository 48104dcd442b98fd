"""The values on each side of the encoder's conditions, and what it does with one that it cannot store."""

import functools
import itertools
import sys
import threading
import time
from collections import OrderedDict, defaultdict, deque
from fractions import Fraction
from pathlib import PureWindowsPath
from types import MappingProxyType, SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from shoal._support.trees import list_tensors, map_tensors
from shoal.errors import UsageError
from shoal.fleet.state.codec import PICKLE, Components, ValueCodec, comparing, is_plain, node
from shoal.fleet.state.pickles import list_contents
from tests.fleet.state.test_value_types import Box, Holder, Level, Point, describe, transfer

CODEC = ValueCodec()
COPYING = ValueCodec(components=Components.COPY)
REFERRING = ValueCodec(components=Components.REFER)
META = torch.device("meta")


def restore(value, codec=CODEC, own=None):
    return codec.decode(transfer(codec.encode(value)), lambda: own)


def reorder():
    items = OrderedDict(a=1, b=2)
    items.move_to_end("a")
    return items


VALUES = {
    "empty": [[], (), {}, set(), deque(), SimpleNamespace(), np.zeros((0, 2))],
    "NumPy and Python numbers": [[np.float32(1), 0.1], [0.1, np.float32(1)], [np.int8(1), None]],
    "two widths": [[np.float32(1), np.float64(0.1)], {np.int8(1): 0, np.int64(300): 0}],
    "wide numbers": [[np.longdouble(1) / 3], [np.uint64(2**64 - 1)], [np.complex64(1j)]],
    "NumPy text": [np.str_("a"), np.str_("bc")],
    "byte order and fields": [
        np.arange(2, dtype=">i4"),
        np.ones(1, "i1,f4"),
        np.ones(1, "i1,O")[0],
    ],
    "strides": [np.array(1.0), np.ones(1)[::-1], np.broadcast_to(1, 2), np.tri(2).T],
    "array subclass": np.ma.array([1, 2], mask=[0, 1]),
    "keys": [{True: 1, 2: 2, "2": 3}, {Level.HIGH: 1}, {b"a": 1}],
    "reserved keys": [{"shoal.class": 1}, {"shoal.value": 1}, {"shoal.packed": "packed"}],
    "keys of a subclass": [OrderedDict({0.5: 1}), defaultdict(int, {(1,): 1})],
    "moved key": reorder(),
    "module's state": nn.BatchNorm1d(1).state_dict(),
    "own reduction": time.gmtime(0),
    "pure path": PureWindowsPath("c:/a"),
    "other bits": [
        np.random.Generator(np.random.MT19937(1)),
        np.random.RandomState(np.random.PCG64(1)),
    ],
}


@pytest.mark.parametrize("name", VALUES)
def test_a_value_returns_as_it_was(name):
    for codec in CODEC, COPYING, REFERRING:
        assert describe(restore(VALUES[name], codec)) == describe(VALUES[name])


class SlotList(list):
    __slots__ = ("best",)


class SlotDict(dict):
    __slots__ = ("best",)


@pytest.mark.parametrize("kind", [SlotList, SlotDict])
def test_a_container_keeps_its_slots(kind):
    value = kind([(1, 2)])
    value.best = 3
    restored = restore(value)
    assert (restored, restored.best) == (value, 3)


def test_a_class_that_cannot_be_rebuilt_leaves_its_plain_value():
    number = type("Local", (float,), {})(1.5)
    items = type("Local", (SlotList,), {})([1])
    restored = restore([number, items, MappingProxyType({"a": {1}})])
    assert describe(restored) == describe([1.5, [1], {"a": {1}}])


class Refusing:
    def __getstate__(self):
        raise RuntimeError


@pytest.mark.parametrize("value", [threading.Lock(), object(), nn.ReLU(), Refusing()], ids=type)
def test_what_cannot_be_stored_is_named_or_stays_the_workers_own(value):
    with pytest.raises(UsageError, match=rf"'part.a.1.content' holds a {type(value).__name__},"):
        CODEC.encode({"a": [0, Box(value)]}, "part")
    assert restore([1, Box(value)], REFERRING, [0, "own"]) == [1, "own"]


def test_a_list_that_holds_itself_is_refused_except_in_a_schedulers_object():
    items = [1]
    items.append(items)
    with pytest.raises(UsageError, match="'part' refers to itself"):
        CODEC.encode(items, "part")
    assert restore(Box([items] * 2), REFERRING, Box([[0, "own"]] * 2)) == Box([[1, "own"]] * 2)


@pytest.mark.parametrize("codec", [CODEC, COPYING])
def test_a_partial_returns_with_its_arguments(codec):
    assert restore(functools.partial(pow, 2), codec)(3) == 8


@pytest.mark.parametrize(
    "arguments", [(), (5,), (5, -2), (0.5, 0.25), (2**70,), (np.int64(3),), (0, np.float64(0.5))]
)
def test_a_counter_continues(arguments):
    counter = itertools.count(*arguments)
    next(counter)
    restored = restore(Box(counter)).content
    assert [next(restored), next(restored)] == [next(counter), next(counter)]


# As Python 3.11 has pickled them.
STARTED_ITERATORS = {
    "cycle": b"]K\x01a\x85R]\x89\x86b.",
    "islice": b"(cbuiltins\niter\n](K\x01K\x02K\x03e\x85RK\x01bK\x01K\x03K\x01tRK\x01b.",
    "product": b"K\x01K\x02\x86K\x03\x85\x86RK\x00K\x00\x86b.",
}


@pytest.mark.skipif(sys.version_info < (3, 14), reason="this Python can unpickle it")
@pytest.mark.parametrize("name", STARTED_ITERATORS)
def test_an_iterator_that_python_3_11_has_pickled_is_named(name):
    pickled = f"citertools\n{name}\n".encode() + STARTED_ITERATORS[name]
    state = {**node("pickle", []), PICKLE: torch.tensor(list(pickled), dtype=torch.uint8)}
    with pytest.raises(UsageError, match=rf"holds an itertools\.{name},"):
        CODEC.decode(state)


@pytest.mark.parametrize("make", [itertools.count, lambda n: functools.partial(pow, n)])
def test_workers_can_tell_counters_and_partials_apart(make):
    assert list_contents([make(2)]) == list_contents([make(2)]) != list_contents([make(3)])


def test_an_object_that_holds_an_optimizer_keeps_its_data():
    saved = Box([1, torch.optim.SGD([torch.zeros(1)]), functools.partial(max, 1)])
    assert restore(saved, REFERRING, Box([0, "own", "own"])) == Box([1, "own", "own"])


def test_objects_with_too_many_paths_are_one_pickle():
    box = Box(0)
    for _ in range(10):
        box = Box((box, box))
    assert PICKLE in REFERRING.encode(box)


def test_a_schedulers_long_list_of_objects_is_one_entry():
    box = Box([Point(i, i) for i in range(600)])
    assert len(list_tensors(REFERRING.encode(box))) == 1 and restore(box, REFERRING) == box


def test_many_small_objects_need_no_pickle():
    assert not list_tensors(CODEC.encode([Box([1])] * 600))


def test_an_object_with_aliases_may_hold_a_lambda():
    box = Box([*[[1]] * 2, lambda: 0])
    own = Box([[0], [0], box.content[2]])
    assert restore(box, own=own) == box


@pytest.mark.parametrize("zeros", [np.zeros, torch.zeros])
def test_an_update_of_a_restored_object_leaves_the_saved_state(zeros):
    state = CODEC.encode(Box(zeros(2)))
    CODEC.decode(state).content += 1
    assert CODEC.decode(state).content.tolist() == [0, 0]


def test_a_copy_keeps_an_objects_parts_together():
    model, holder = nn.Linear(1, 1), Holder()
    holder.save = holder.state_dict
    values = [Box([model, torch.optim.SGD(model.parameters())]), Box(model.bias), holder]
    trainer, box, holder = restore(values, COPYING)
    model, optimizer = trainer.content
    assert optimizer.param_groups[0]["params"][0] is model.weight
    assert type(box.content) is nn.Parameter and holder.save.__self__ is holder


def test_without_an_own_value_only_a_named_function_is_stored():
    codec = ValueCodec(has_references=False)
    assert restore(reorder, codec) is reorder
    with pytest.raises(UsageError, match="holds a function"):
        codec.encode(lambda: 0)


def test_a_reference_is_found_under_any_key_and_in_attributes():
    def build(rank):
        table = OrderedDict({0.5: deque([lambda: rank])})
        table.read = lambda: rank
        return table

    restored = restore(build(0), own=build(1))
    assert restored[0.5][0]() == restored.read() == 1


def test_a_parameter_is_the_loading_workers_own():
    saved, own = ([nn.Parameter(), nn.Parameter()] for _ in range(2))
    moment = torch.zeros(1)
    state = ValueCodec(parameters=saved).encode(Box({saved[1]: moment}))
    ((key, value),) = ValueCodec(parameters=own).decode(state).content.items()
    assert key is own[1] and value is moment


def test_a_weight_is_stored_by_name_but_another_view_of_it_is_not():
    weight = torch.arange(4.0).view(2, 2)
    codec = ValueCodec(components=Components.COPY, weights={"w": weight})
    views = [weight.detach(), weight.T, weight[:1], weight.view(torch.int32), weight + 1]
    assert len(list_tensors(codec.encode(views))) == 4
    restored = restore(views, codec)
    assert describe(restored) == describe(views) and restored[0].data_ptr() != weight.data_ptr()


@pytest.mark.parametrize("marks_devices", [False, True])
def test_a_tensor_returns_to_the_accelerator_from_an_object_or_on_request(marks_devices):
    codec = ValueCodec(marks_devices=marks_devices, device=META)
    tensor = torch.zeros(1, device=META)
    state = codec.encode([Box(tensor), Box(torch.zeros(1)), tensor])
    box, host, bare = codec.decode(map_tensors(lambda _: torch.zeros(1), state))
    assert box.content.is_meta and host.content.is_cpu and bare.is_meta == marks_devices


def test_a_device_has_the_loading_workers_index():
    first, second, host = map(torch.device, ["cuda:0", "cuda:1", "cpu"])
    assert CODEC.encode(first) == CODEC.encode(second)
    assert restore([first, host], ValueCodec(device=second)) == [second, host]
    assert restore([first, host], REFERRING, [second, second]) == [second, host]


def test_a_sparse_tensor_is_not_coalesced():
    parts = [torch.tensor([[1, 1]]), torch.ones(2), [3], False]
    sparse = CODEC.decode(node("sparse", parts))
    restored, coalesced = restore([sparse, sparse.coalesce()])
    assert restored._values().tolist() == [1, 1] and restored.shape == (3,)
    assert not restored.is_coalesced() and coalesced.is_coalesced()


class Quantized(torch.Tensor):
    def __tensor_flatten__(self):
        return ["codes"], self.scale

    @staticmethod
    def __tensor_unflatten__(inner, scale, shape, stride):
        tensor = torch.empty_strided(shape, stride).as_subclass(Quantized)
        vars(tensor).update(inner, scale=scale)
        return tensor


torch.serialization.add_safe_globals([Quantized])


def test_a_tensor_subclass_is_rebuilt_from_its_parts():
    parts = [f"{__name__}:Quantized", {"codes": torch.ones(1)}, 0.5, (2, 3), (1, 2)]
    tensor = restore(CODEC.decode(node("subclass", parts[1:], of=parts[0])))
    assert [tensor.codes, tensor.scale, tensor.shape, tensor.stride()] == [1, *parts[2:]]


def test_a_codec_without_pickles_refuses_what_needs_one():
    codec = ValueCodec(has_pickles=False)
    value = [SimpleNamespace(a=[[1]] * 2), defaultdict(list)]
    assert describe(restore(value, codec)) == describe(value)
    assert restore(Box(1), codec) == Box(1)
    with pytest.raises(UsageError, match="cannot store"):
        codec.encode(Fraction(1, 2))


@pytest.mark.parametrize(
    "state", [node("later", 1), node("dtype", "load"), node("enum", 1, of="builtins:str")]
)
def test_a_state_cannot_name_something_of_another_kind(state):
    with pytest.raises(UsageError, match="The run's state"):
        CODEC.decode(state)


def test_a_pickles_contents_are_listed_only_for_a_comparison():
    with comparing():
        assert {PICKLE, "contents"} < CODEC.encode(range(2)).keys()
        assert "contents" not in REFERRING.encode(range(2))
    assert "contents" not in CODEC.encode(range(2))


def test_which_values_need_no_encoding():
    assert is_plain({"a": [(torch.ones(1), np.float32(1))], 1: None})
    assert not any(map(is_plain, [{0.5: 1}, {"a": [1, {1}]}, Level.LOW, np.ones(1)]))


class Slotted:
    __slots__ = ("__dict__", "best")


def test_an_object_keeps_both_its_slots_and_its_attributes():
    value = Slotted()
    value.best, value.last = 1, 2
    restored = restore(value)
    assert (restored.best, vars(restored)) == (1, {"last": 2})


@pytest.mark.filterwarnings("ignore:Sparse")
def test_a_compressed_tensor_keeps_its_layout():
    tensor = torch.eye(2).to_sparse_csr()
    torch.testing.assert_close(restore(tensor), tensor)
    # torch lists each unpickled sparse tensor for its next load, which would warn in another test.
    torch._utils._validate_loaded_sparse_tensors()
