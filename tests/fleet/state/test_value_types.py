"""Every ordinary type returns as it was, by every route of registration and every transfer."""

import dataclasses
import datetime
import enum
import io
import pickle
import random
import threading
from argparse import Namespace
from collections import Counter, OrderedDict, UserDict, defaultdict, deque, namedtuple
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import shoal
from shoal._support.generators import GENERATORS, read_generator
from shoal._support.tensors import states_equal
from shoal._support.trees import list_tensors, walk
from shoal.check.digests import sketch_state
from shoal.distributed.transfer import serialization
from shoal.fleet.optim.scheduler_roles import is_scheduler
from shoal.fleet.state.codec import Components, ValueCodec, bytes_to_tensor
from shoal.fleet.state.packing import pack, unpack
from shoal.fleet.state.plain_values import InPlaceState
from shoal.fleet.state.scheduler_state import SchedulerState
from shoal.migrate.values import translate_optimizer, translate_part
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers

Point = namedtuple("Point", "x y")
Phase = enum.Enum("Phase", "EARLY MIDDLE LATE", start=0)
Level = enum.IntEnum("Level", "LOW MIDDLE HIGH", start=0)


@dataclasses.dataclass
class Box:
    content: object


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    content: object


class Config(dict):
    def __init__(self, **items):
        super().__init__(items)
        self.__dict__ = self


class Mirror(dict):
    def __init__(self, item):
        self["item"] = self.item = item


class History(list):
    def __init__(self, n):
        super().__init__(range(n))
        self.best = n


class Locked:
    def __init__(self, n):
        self.__setstate__(n + 1)

    def __getstate__(self):
        return self.n

    def __setstate__(self, n):
        self.n = n
        self.lock = threading.Lock()


torch.serialization.add_safe_globals([Locked])


def nest_defaults(n):
    table = defaultdict(lambda: defaultdict(lambda: 7))
    for key in range(n):
        table[key]["count"] += n
    return table


TYPES = {
    "plain": lambda n: [n, n / 3, str(n), bytes(n), None, n > 1, 2**70, float("inf"), n * 1j],
    "defaultdict": lambda n: defaultdict(list, a=[n]),
    "defaultdict without a factory": lambda n: defaultdict(None, a=n),
    "nested defaultdict": nest_defaults,
    "Counter": lambda n: Counter("a" * n + "b"),
    "OrderedDict": lambda n: OrderedDict((key, n) for key in range(n, 0, -1)),
    "deque": lambda n: deque(range(n), maxlen=2),
    "deque that grows": lambda n: deque([torch.ones(n)], maxlen=n + 1),
    "sets": lambda n: [{n, "a", (n, 1)}, frozenset([n])],
    "tuple": lambda n: (n, (n, [n])),
    "namedtuple": lambda n: Point(n, torch.ones(n)),
    "dataclasses": lambda n: [Box(n), Frozen(n)],
    "enums": lambda n: [Phase(n % 3), Level(n % 3)],
    "Path": lambda n: Path("runs", str(n)),
    "NumPy scalars": lambda n: [np.float32(n / 3), np.int8(n), np.True_, np.datetime64(n, "D")],
    "NumPy history": lambda n: [np.float32(i / 3) for i in range(n)],
    "mixed NumPy numbers": lambda n: [np.int8(n), np.float32(n / 3), np.float64(n / 3)],
    "arrays": lambda n: [np.arange(n + 1.0)[::-1], np.array(["a" * n]), np.array([n, None])],
    "tensors": lambda n: [torch.full((2,), n).bfloat16(), (torch.eye(2) * n).to_sparse()],
    "parameters": lambda n: [
        nn.Parameter(torch.ones(n)),
        Box(nn.Parameter(torch.ones(2) * n, False)),
    ],
    "frozen parameter": lambda n: nn.Parameter(torch.full((2,), n), requires_grad=False),
    "torch's values": lambda n: [torch.Size([n]), torch.int8, torch.device("cpu")],
    "nested objects": lambda n: Box(Namespace(inner=SimpleNamespace(recent=deque([Box(n)], 3)))),
    "keys": lambda n: {n / 2: 1, (n, "a"): 2, None: 3, Phase.LATE: 4, np.int64(-1): 5},
    "reserved keys": lambda n: [{"shoal.type": n}, {"packed": "set", "value": [n]}],
    "subclasses": lambda n: [Config(a=n), Mirror([n]), History(n)],
    "own pickling": lambda n: Locked(n),
    "library values": lambda n: [Fraction(n, 7), datetime.timedelta(n), range(n), bytearray(n)],
    "functions": lambda n: [[min, nn.functional.relu, nest_defaults][n % 3], Box],
    "generators": lambda n: [np.random.default_rng(n), torch.Generator().manual_seed(n)],
    "old generators": lambda n: [random.Random(n), np.random.RandomState(n)],
}


def describe(value):
    """Return all that a script can observe, in a form that ``==`` compares."""
    kind = type(value)
    if kind in GENERATORS:
        return kind, read_generator(value)
    if kind is Locked:
        return kind, value.n, value.lock.locked()
    if isinstance(value, set | frozenset):
        return kind, sorted(map(repr, value))
    if not isinstance(value, dict | list | tuple | deque):
        return kind, repr(value)
    factory = getattr(value, "default_factory", None)
    items = value.items() if isinstance(value, dict) else value
    attributes = repr(getattr(value, "__dict__", None)), getattr(value, "maxlen", None)
    return kind, [describe(item) for item in items], factory and describe(factory()), attributes


def transfer(state):
    data = b"".join(serialization.encode(state).chunks())
    return serialization.decode(io.BytesIO(data).readinto, len(data))


class Holder:
    def state_dict(self):
        return {key: value for key, value in vars(self).items() if key != "optimizer"}

    def load_state_dict(self, state):
        vars(self).update(state)


class Rate(Holder):
    def __init__(self, optimizer=None, **attributes):
        vars(self).update(attributes, optimizer=optimizer)

    def step(self):
        pass


def make_table(n):
    return {"n": n} | {name: make(n) for name, make in TYPES.items()}


def register(fleet, optimizer, route, first, per_rank):
    """Return the dict that holds the values."""
    if per_rank:  # All ranks share the schedule of the fleet's own optimizer.
        optimizer = torch.optim.SGD([nn.Parameter()])
    holder = {"object": Namespace(), "scheduler": Rate(optimizer)}.get(route, Holder())
    table = vars(holder)
    table.update(make_table(first))
    if route == "functions":
        fleet.register(route, save=holder.state_dict, load=table.update, per_rank=per_rank)
    else:
        fleet.register(route, table if route == "dict" else holder, per_rank=per_rank)
    return table


def train(route, world=None, *, first=0, per_rank=False, stop=None, **options):
    """Check the values before each step, and change them before its outcome is known."""
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with shoal.init(model, optimizer, world=world, unregistered_state="ignore", **options) as fleet:
        table = register(fleet, optimizer, route, first, per_rank)
        for x in fleet.steps(torch.ones(8, 1), local_batch=1, max_steps=2):
            n = fleet.step_count + (10 * fleet.rank if per_rank else 0)
            for name, value in make_table(n).items():
                assert describe(table[name]) == describe(value), name
            table.update(make_table(n + 1))
            fleet.backward(model(x).mean())
            if fleet.step() and fleet.step_count == stop:
                fleet.stop()
    return table["n"]


@pytest.mark.parametrize("route", ["dict", "object", "state_dict", "scheduler", "functions"])
class TestEveryType:
    @pytest.mark.fast_cases(1)
    def test_checkpoint(self, route, tmp_path):
        assert train(route, run_dir=tmp_path, stop=1) == 1
        assert train(route, run_dir=tmp_path, resume=True) == 2

    @pytest.mark.fast_cases(1)
    def test_join(self, route, caplog):
        assert run_workers(2, lambda w: train(route, w), ThreadScript(joins={1: 2})) == [2, 2]
        assert list_warnings(caplog) == []

    @pytest.mark.fast_cases(1)
    def test_retry(self, route):
        assert run_workers(2, lambda w: train(route, w), ThreadScript(kills={1: 2}))[0] == 2

    @pytest.mark.fast_cases(1)
    def test_per_rank(self, route):
        def work(world):
            return train(route, world, first=10 * world.number, per_rank=True)

        assert run_workers(2, work, ThreadScript(kills={0: 2}))[1] == 2


@pytest.mark.parametrize("name", TYPES)
def test_a_decoded_value_has_the_same_state(name):
    codec = ValueCodec(marks_devices=True)
    state = transfer(codec.encode(TYPES[name](2)))
    value = codec.decode(state, lambda: TYPES[name](0))
    assert describe(value) == describe(TYPES[name](2))
    assert states_equal(codec.encode(value), state)


def test_equal_sets_have_equal_states():
    assert ValueCodec().encode({0, 8}) == ValueCodec().encode(set([8, 0]))  # noqa: C405


@pytest.mark.parametrize("components", Components)
def test_encoding_copies_no_tensor_or_array(components):
    tensor, array = torch.zeros(3), np.zeros(3)
    state = ValueCodec(components=components).encode([tensor, Box(deque([tensor])), array])
    addresses = [each.data_ptr() for each in list_tensors(state)]
    assert addresses == [tensor.data_ptr(), tensor.data_ptr(), array.ctypes.data]


@pytest.mark.parametrize("copied", [(), (torch.Tensor, np.ndarray)])
def test_decoding_copies_only_on_request_and_inside_objects(copied):
    codec = ValueCodec(copied=copied)
    tensor, array = torch.zeros(1), np.zeros(1)
    box, *others = codec.decode(codec.encode([Box(tensor), tensor, array]))
    tensor += 1
    array += 1
    assert box.content == 0 and [each.item() for each in others] == [not copied] * 2


def test_aliases_and_cycles_inside_an_object_stay():
    box = Box([[1]] * 2)
    box.content.append(box)
    copy, config, mirror = unpack(transfer(pack([box, Config(a=1), Mirror([])])))
    assert copy.content[0] is copy.content[1] and copy.content[2] is copy
    assert vars(config) is config and mirror.item is mirror["item"]


def test_a_long_buffer_is_one_entry():
    buffer = deque(Point(i, i) for i in range(1000))
    state = ValueCodec().encode(buffer)
    assert len(list_tensors(state)) == 1 and ValueCodec().decode(state) == buffer


def test_a_pickled_object_shares_no_tensor_with_its_state():
    box = Box([torch.zeros(1)])
    box.content.append(box)
    state = ValueCodec().encode(box)
    assert "shoal.pickle" in state
    ValueCodec().decode(state).content[0].add_(1)
    assert ValueCodec().decode(state).content[0] == 0


def test_a_local_class_is_found_without_an_instance():
    Pair = namedtuple("Pair", "a b")
    assert type(ValueCodec().decode(ValueCodec().encode(Pair(1, 2)))) is Pair


def test_a_function_that_this_worker_lacks_is_never_silent(caplog):
    codec = ValueCodec()
    state = codec.encode(defaultdict(lambda: 0, a=1))
    table = codec.decode(state)
    assert codec.encode(table) == state
    with pytest.raises(shoal.UsageError, match="has not created"):
        table["b"]
    assert codec.decode(state, lambda: defaultdict(str))["b"] == ""
    assert "keeps builtins:str in its place" in caplog.text


def test_methods_and_live_objects_are_the_loading_workers_own():
    models = nn.ReLU(), nn.ReLU()
    state = ValueCodec(live=models).encode([models[0], models[0].eval])
    assert ValueCodec().decode(state, lambda: [models[1], models[1].train]) == [
        models[1],
        models[1].eval,
    ]


def test_an_object_in_a_registered_dict_is_loaded_in_place():
    box = Box(counts := Counter("b"))
    InPlaceState({"box": box}).load_state_dict(
        InPlaceState({"box": Box(Counter("aa"))}).state_dict()
    )
    assert box.content is counts and counts == Counter("aa")


def test_a_scheduler_keeps_its_references_and_what_training_has_not_changed():
    def build(rank):
        shared = {"args": Namespace(rank=rank, step=0), "losses": deque(), "rate": lambda: rank}
        shared |= {"trainer": Box(nn.ReLU()), "lock": threading.Lock(), "table": np.full(2, rank)}
        scheduler = Rate(**shared)
        return scheduler, SchedulerState(scheduler), shared

    (source, saver, _), (target, loader, shared) = build(0), build(1)
    before = loader.state_dict()
    source.args.step = 5
    source.losses.append(2)
    loader.load_state_dict(transfer(saver.state_dict()))
    assert all(getattr(target, name) is value for name, value in shared.items())
    assert (target.args, target.losses, target.table[0]) == (
        Namespace(rank=1, step=5),
        deque([2]),
        1,
    )
    loader.load_state_dict(before)
    assert (target.args.step, target.losses) == (0, deque())


def test_a_scheduler_without_a_state_dict_keeps_its_changing_data():
    source, target = (
        Namespace(steps=0, recent=[], group={"params": [nn.Parameter()]}) for _ in "ab"
    )
    saver, loader, group = SchedulerState(source), SchedulerState(target), target.group
    source.steps = 1
    source.recent.append(3)
    loader.load_state_dict(transfer(saver.state_dict()))
    assert (target.steps, target.recent) == (1, [3]) and target.group is group


def test_a_scheduler_is_known_by_its_members():
    assert is_scheduler(Rate())
    assert is_scheduler(Rate(model=nn.ReLU())) and is_scheduler(Rate(zero_grad=print))
    assert not is_scheduler(type("Scheduler", (Holder,), {"step": print})())


def test_a_released_schedulers_gaps_keep_their_values():
    scheduler = Rate(steps=0, best=1, recent=deque([1]), milestones=Counter(), rates=[abs])
    state = {"steps": 2, "best": None, "recent": None, "milestones": {3: 1}, "rates": [None]}
    SchedulerState(scheduler).load_state_dict(state)
    expected = state | {"recent": deque([1]), "milestones": Counter([3]), "rates": [abs]}
    assert describe(scheduler.state_dict()) == describe(expected)


PICKLED = {"shoal.packed": "pickle", "data": bytes_to_tensor(pickle.dumps({1})), "tensors": []}
RANDOM = random.Random(1)
LEGACY = np.random.RandomState(1)
NUMPY = np.random.default_rng(1)
MODULE_STATE = OrderedDict()
MODULE_STATE._metadata = {"": {"version": 2}}
TORCH = torch.Generator().manual_seed(1)


def test_the_encodings_of_earlier_releases_are_read():
    parts = [
        ({"shoal.value": PICKLED}, {1}),
        ({"shoal.packed": "ordered", "items": {"a": 1}, "attributes": {}}, OrderedDict(a=1)),
        ({"shoal.packed": "array", "tensor": torch.arange(2)}, np.arange(2)),
        (
            {"shoal.packed": "on device", "tensor": {"shoal.packed": "weight", "name": "w"}},
            torch.ones(1),
        ),
        ({"shoal.packed": "packed", "state": PICKLED}, translate_part("", PICKLED)),
        ({"shoal dict": [(0.5, {"shoal array": torch.arange(2)})]}, {0.5: np.arange(2)}),
        ({"shoal deque": [{"shoal set": [1]}], "maxlen": 2}, deque([{1}], 2)),
        ({"shoal frozenset": [1]}, frozenset([1])),
        ({"shoal random": read_generator(RANDOM)}, RANDOM),
        ({"shoal numpy generator": read_generator(LEGACY), "is_legacy": True}, LEGACY),
        ({"shoal numpy generator": read_generator(NUMPY), "is_legacy": False}, NUMPY),
        ({"shoal.packed": "ordered", "items": {}, "attributes": vars(MODULE_STATE)}, MODULE_STATE),
        (({"shoal set": [1]},), ({1},)),
        ({"shoal torch generator": TORCH.get_state(), "device": "cpu"}, TORCH),
    ]
    for state, value in parts:
        assert describe(unpack(translate_part("", state), {"w": torch.ones(1)})) == describe(value)
    optimizers = [
        ("enum", [f"{__name__}:Phase", 2], Phase.LATE),
        ("object", [f"{__name__}:Box", {"content": 1}], Box(1)),
        ("dict", [(0.5, 1)], {0.5: 1}),
        ("deque", [[1], 2], deque([1], 2)),
        ("set", [1], {1}),
        ("random", RANDOM.getstate(), RANDOM),
        ("generator", ["cpu", TORCH.get_state()], TORCH),
        ("dtype", "int8", torch.int8),
    ]
    for kind, saved, value in optimizers:
        state = translate_optimizer({"state": {"packed": kind, "value": saved}})["state"]
        assert describe(ValueCodec().decode(state)) == describe(value)


def test_a_released_part_that_is_now_a_scheduler_loads_whole():
    scheduler = Rate(seen=set(), table=np.zeros(2))
    array = {"shoal.packed": "array", "tensor": torch.ones(2).double()}
    state = {"seen": {"shoal.value": PICKLED}, "table": {"shoal.value": array}}
    SchedulerState(scheduler).load_state_dict(translate_part("", state))
    assert scheduler.seen == {1} and scheduler.table.tolist() == [1, 1]


class Section(UserDict):
    """Like OmegaConf's nodes, it knows its parent, and reading an item can fail."""

    def __init__(self, parent=None):
        self.data = {"missing": "???"}
        self.parent = parent

    def __getitem__(self, key):
        raise ValueError(key)


def test_a_schedulers_configuration_is_loaded_in_place_from_few_entries():
    def build():
        config = Section()
        config["old"] = Section(config)
        scheduler = Rate(config=config, args=Namespace(files=[(str(i), i) for i in range(600)]))
        return scheduler, SchedulerState(scheduler), config

    (source, saver, _), (target, loader, config) = build(), build()
    source.config["new"] = Section(source.config)
    source.args.files[300] = ("changed", 0)
    state = transfer(saver.state_dict())
    assert len(list(walk(state))) < 40 and not list_tensors(state)
    loader.load_state_dict(state)
    assert target.config is config.data["old"].parent is config.data["new"].parent is config
    assert target.args == source.args


def test_packing_keeps_a_devices_index():
    assert unpack(pack(torch.device("cuda:3"))) == torch.device("cuda:3")


@pytest.mark.parametrize("differs", [False, True])
def test_workers_compare_what_a_pickle_holds(differs, caplog):
    def work(world):
        model = nn.Linear(1, 1)
        with shoal.init(model, torch.optim.SGD(model.parameters()), world=world) as fleet:
            table = fleet.register("table", {"buffer": deque((i, i) for i in range(600))})
            for x in fleet.steps(torch.ones(8, 1), local_batch=1, max_steps=2):
                fleet.backward(model(x).mean())
                fleet.step()
                same = set([0, 8] if fleet.rank else [8, 0])
                table["buffer"].append((same, fleet.rank * differs))
            return sketch_state(fleet._session)

    first, second = run_workers(2, work)
    assert ("differs between" in caplog.text) == (first != second) == differs
