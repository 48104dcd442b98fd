"""Which of the script's objects a load writes into, and which it replaces."""

import dataclasses
import random
import weakref
from argparse import Namespace
from collections import Counter, OrderedDict, deque
from pathlib import Path
from types import MappingProxyType

import numpy as np
import pytest
import torch

from shoal.errors import UsageError
from shoal.fleet.state.parts import Part
from shoal.fleet.state.plain_values import InPlaceState, ValueState, load_in_place, make_stateful
from shoal.fleet.state.scheduler_state import SchedulerNumbers, SchedulerState, mark_complete
from tests.fleet.state.test_value_types import (
    Box,
    Frozen,
    History,
    Holder,
    Mirror,
    Phase,
    Point,
    Rate,
    describe,
    transfer,
)
from tests.printed import list_warnings

MUTABLE = {
    "tensor": lambda n: torch.full((2,), n),
    "array": lambda n: np.full(2, n),
    "list": lambda n: [n] * (3 - n),
    "dict": lambda n: {n: n},
    "set": lambda n: {n},
    "deque": lambda n: deque([n], 2),
    "dataclass": Box,
    "namespace": lambda n: Namespace(**{f"a{n}": n}),
    "Random": random.Random,
    "NumPy generator": np.random.default_rng,
    "torch generator": lambda n: torch.Generator().manual_seed(n),
}
NESTED = MUTABLE | {"list with attributes": History, "mirror": Mirror}


@pytest.mark.parametrize("name", MUTABLE)
def test_a_registered_object_is_loaded_in_place(name):
    saved, own = MUTABLE[name](2), MUTABLE[name](1)
    kept, stateful = make_stateful(name, own)
    stateful.load_state_dict(transfer(InPlaceState(saved).state_dict()))
    assert kept is own is stateful.carried_objects()[0]
    assert describe(own) == describe(saved)


@pytest.mark.parametrize("value", [None, "a", (1,), np.int8(1), frozenset(), Phase.LATE, Path("a")])
def test_an_immutable_value_gets_a_holder(value, caplog):
    holder, stateful = make_stateful("best", value)
    state = stateful.state_dict()
    holder.value = 5
    stateful.load_state_dict(state)
    assert describe(holder.value) == describe(value)
    make_stateful("best", value)[0].value = 5
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("name", NESTED)
def test_an_item_is_written_into_unless_either_worker_has_replaced_it(name):
    make = NESTED[name]
    for replacer in None, 0, 1:
        first = make(2), make(1)
        tables = [{"items": [item]} for item in first]
        saver, loader = map(InPlaceState, tables)
        saver.begin_training()
        loader.begin_training()
        if replacer is not None:
            tables[replacer]["items"][0] = make(2 - replacer)
        (alias,) = items = tables[1]["items"]
        loader.load_state_dict(transfer(saver.state_dict()))
        assert describe(items) == describe([make(2)])
        assert describe(alias) == describe(make(2 if replacer is None else 1))


@dataclasses.dataclass(frozen=True)
class Settings:
    rate: int


@pytest.mark.parametrize(
    ("own", "saved"),
    [
        (torch.zeros(2), torch.ones(1)),
        (torch.zeros(1).long(), torch.full((1,), 0.5)),
        (torch.zeros(1).expand(2), torch.arange(2.0)),
        (torch.zeros(2), torch.ones(2).to_sparse()),
        (np.zeros(2), np.ones(1)),
        (np.zeros(1, int), np.full(1, 0.5)),
        (np.broadcast_to(0, 2), np.arange(2)),
        (random.Random(0), np.random.default_rng(0)),
        (deque([0], 1), deque([1, 2], 2)),
        ({"a": 0}, OrderedDict(a=1)),
        ([0], {1}),
        (Namespace(content=0), Box(1)),
        (Settings(0), Settings(1)),
        (Frozen(0), Frozen(1)),
    ],
)
def test_an_item_that_cannot_take_the_value_is_replaced(own, saved):
    expected = describe([own, saved])
    assert describe([own, load_in_place(own, saved)]) == expected


def test_an_item_keeps_its_aliases_in_a_tuple_and_under_a_mirrored_name():
    tensor = torch.zeros(1, requires_grad=True)
    assert load_in_place(Point(tensor, 0), Point(torch.ones(1), 1)).x is tensor
    assert load_in_place(Mirror(tensor), Mirror(torch.full((1,), 2.0))).item is tensor
    assert tensor == 2


def test_a_state_can_be_loaded_twice():
    state, table = InPlaceState({"a": torch.zeros(1), "b": np.zeros(1)}).state_dict(), {}
    InPlaceState(table).load_state_dict(state)
    for key in table:
        table[key] += 1
    InPlaceState(table).load_state_dict(state)
    assert table == {"a": 0, "b": 0}


@pytest.mark.parametrize(("own", "saved"), [(np.zeros(2), np.ones(1)), ([], {"a": 1})])
def test_a_registered_object_of_another_shape_is_refused(own, saved):
    with pytest.raises(UsageError, match="another shape or type"):
        InPlaceState(own).load_state_dict(InPlaceState(saved).state_dict())


def test_a_registered_array_of_objects_is_loaded():
    own = np.array([None, None])
    InPlaceState(own).load_state_dict(transfer(InPlaceState(np.array([1, None])).state_dict()))
    assert own.tolist() == [1, None]


@pytest.mark.parametrize("make", [MUTABLE["array"], MUTABLE["deque"], lambda n: Counter(a=n)])
def test_a_replaced_variable_gets_a_new_value_of_its_class(make):
    own = make(1)
    values = ValueState(own)
    loaded = values.load(own, values.save(make(2), ""))
    assert describe([own, loaded]) == describe([make(1), make(2)])


def test_a_new_tensor_goes_to_its_neighbors_device_or_else_to_where_it_was():
    values, meta = ValueState(), torch.device("meta")
    state = values.save([torch.ones(1)], "")
    assert values.load([torch.ones(2, device=meta)], state)[0].is_meta
    assert ValueState(device=meta).load([], state)[0].is_cpu
    from_device = values.save([torch.ones(1, device=meta)], "") | {"value": state["value"]}
    assert ValueState(device=meta).load([], from_device)[0].is_meta


def test_a_replaced_tensor_is_freed():
    items = [torch.ones(1)]
    values = ValueState(items)
    reference = weakref.ref(items.pop())
    assert reference() is None and values.save(items, "") == {"value": []}


# Schedulers


class Additive(Rate):
    """Like Megatron's."""

    def load_state_dict(self, state):
        self.steps += state["steps"]


def test_a_scheduler_does_not_load_the_state_that_it_has():
    stateful = SchedulerState(Additive(steps=3))
    for state in stateful.state_dict(), {"steps": 3}:
        stateful.load_state_dict(state)
    assert stateful.scheduler.steps == 3


def test_a_schedulers_state_is_a_copy_in_both_directions():
    scheduler = Rate(rates=(torch.zeros(1), np.zeros(1)))
    stateful = SchedulerState(scheduler)
    state = stateful.state_dict()
    for _ in range(2):
        for rate in scheduler.rates:
            rate += 1
        stateful.load_state_dict(state)
        assert scheduler.rates == (0, 0)


@pytest.mark.parametrize("per_rank", [False, True])
def test_a_schedulers_set_up_is_state_only_per_rank(per_rank):
    def build(rank):
        arguments = Namespace(rank=1, is_quiet=True) if rank else Namespace(rank=0)
        return [Path(str(rank)), range(rank), (arguments,)]

    source, target = (Rate(steps=1 - rank, setup=build(rank)) for rank in range(2))
    (arguments,) = target.setup[2]
    state = SchedulerState(source, per_rank=per_rank).state_dict()
    SchedulerState(target, per_rank=per_rank).load_state_dict(state)
    assert (target.steps, target.setup) == (1, build(0 if per_rank else 1))
    assert target.setup[2][0] is arguments


def test_changes_count_from_when_a_scheduler_was_first_seen():
    source, target = (Rate(phases=[Box(0)] * 2, seen=set()) for _ in range(2))
    SchedulerState(source)
    source.phases = [Box(1), Box(2)]
    source.seen.add(1)
    seen = target.seen
    SchedulerState(target).load_state_dict(SchedulerState(source).state_dict())
    assert (target.phases, seen) == (source.phases, {1})


def test_a_schedulers_tensor_stays_on_its_device():
    target = Rate(rate=torch.zeros(2, device="meta").double())
    SchedulerState(target).load_state_dict(SchedulerState(Rate(rate=torch.ones(1))).state_dict())
    assert target.rate.is_meta and target.rate.shape == (1,)


@pytest.mark.parametrize("saver", [SchedulerNumbers, SchedulerState])
@pytest.mark.parametrize("loader", [SchedulerNumbers, SchedulerState])
def test_a_whole_state_and_its_numbers_load_either_way(saver, loader):
    target = Rate(steps=0, rate=0.0, recent=[])
    loader(target).load_state_dict(saver(Rate(steps=1, rate=0.5, recent=[1])).state_dict())
    recent = [1] if saver is SchedulerState else []
    assert target.state_dict() == {"steps": 1, "rate": 0.5, "recent": recent}


VIEW = MappingProxyType({"a": 1})


@pytest.mark.parametrize(
    ("own", "saved", "expected"),
    [
        ({"a": 1}, None, None),
        ({0.5: 1}, None, {0.5: 1}),
        (torch.ones(1), None, None),
        (Counter("a"), {"b": 1}, Counter("b")),
        (VIEW, {"a": 1}, VIEW),
        (VIEW, {"a": 2}, {"a": 2}),
        ([1], [2, 3], [2, 3]),
        ((abs, 1), (None, 2), (abs, 2)),
    ],
)
def test_a_released_none_is_a_gap_only_where_that_release_stored_nothing(own, saved, expected):
    scheduler = Rate(steps=0, value=own)
    SchedulerState(scheduler).load_state_dict({"steps": 1, "value": saved})
    assert describe(scheduler.value) == describe(expected)


def test_a_part_that_was_taken_for_a_scheduler_has_gaps_only_in_a_released_state():
    holder = Holder()
    holder.recent = None
    raw = Part.from_object("part", holder)
    part = mark_complete(raw.encoded([], torch.device("cpu")), raw)
    state = part.save()
    holder.recent = {1}
    part.load({"recent": None})
    assert vars(holder) == {"recent": {1}}
    part.load(state)
    assert vars(holder) == {"recent": None}


def test_such_a_parts_state_need_not_be_a_dict():
    loaded = []
    raw = Part("part", save=lambda: [{1}], load=loaded.append)
    part = mark_complete(raw.encoded([], torch.device("cpu")), raw)
    part.load(part.save())
    assert loaded == [[{1}]]
