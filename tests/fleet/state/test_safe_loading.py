"""Loading a state runs nothing that it names, and saving refuses what loading would refuse."""

import array
import dataclasses
import datetime
import decimal
import functools
import io
import json
import pickle
import random
import re
import sys
import uuid
import zipfile
import zoneinfo
from argparse import Namespace
from collections import OrderedDict, defaultdict, deque
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import shoal
from shoal.fleet.state.codec import PICKLE, SetupRecord, ValueCodec, bytes_to_tensor, node
from shoal.fleet.state.packing import extracted, pack, read_files, unpack
from shoal.fleet.state.scheduler_state import SchedulerState
from shoal.fleet.state.unpickler import SafeUnpickler, load_torch_file
from tests.fleet.state.test_value_types import Box, Holder, Point, Rate, describe, transfer

calls = []


@pytest.fixture(autouse=True)
def forget_calls():
    calls.clear()


def mark(*_):
    calls.append("called")


class Reduced:
    """Its pickle is the given call."""

    def __init__(self, *reduced):
        self.reduced = reduced or (mark, ())

    def __reduce__(self):
        return self.reduced


class Initialized:
    def __init__(self):
        mark()


class Created:
    def __new__(cls):
        mark()
        return super().__new__(cls)


class Restored:
    def __init__(self, count=0):
        self.count = count

    def __setstate__(self, state):
        mark()
        vars(self).update(state)


class Reloaded(Restored):
    pass


class Finalized:
    def __del__(self):
        mark()


class Watched(dict):
    def __setitem__(self, key, item):
        mark()


def as_state(data):
    return {**node("pickle", []), PICKLE: bytes_to_tensor(data)}


def create(kind):
    return f"c{__name__}\n{kind.__name__}\n)".encode() + pickle.NEWOBJ


def save(value):
    torch.save(value, file := io.BytesIO())
    return file.getvalue()


REBUILD = torch._tensor._rebuild_from_type_v2
CALLS = {
    "function": Reduced(),
    "constructor": Reduced(Initialized, ()),
    "__setstate__": Restored(),
    "method": Reduced(getattr, (mark, "__globals__")),
    "iterator": Reduced(list, (Reduced(iter, (mark, None)),)),
    "NumPy's argument": Reduced(np.random._pickle.__bit_generator_ctor, (Initialized,)),
    "torch's argument": Reduced(REBUILD, (mark, torch.Tensor, (), {})),
    "nested argument": Reduced(REBUILD, (REBUILD, torch.Tensor, (mark, torch.Tensor, (), {}), {})),
    "library's function": Box(json.dumps),
    "library's class": defaultdict(json.JSONDecoder),
    "factory": Reduced(random.Random, (), defaultdict(functools.partial(mark, "argument"))),
    "class as a factory": Reduced(random.Random, (), defaultdict(Initialized)),
    "attribute as a method": Reduced(dict, (Namespace(keys=mark),)),
    "constructor as a value": functools.partial(getattr, mark),
}
PICKLES = {
    **{name: pickle.dumps(value) for name, value in CALLS.items()},
    "__new__": create(Created) + b".",
    "__del__": create(Finalized) + b".",
    "old instance": f"(i{__name__}\nInitialized\n.".encode(),
    "class's attribute": f"c{__name__}\nWatched\n}}b.".encode(),
    "module's variable": f"c{__name__}\ncalls\nK\x01a.".encode(),
    "item of an object": create(Box) + b"K\x01K\x01s.",
}


@pytest.mark.parametrize("name", PICKLES)
def test_a_pickle_calls_nothing(name):
    with pytest.raises(shoal.UsageError, match="Cannot load an object of the run's state"):
        ValueCodec().decode(as_state(PICKLES[name]))
    assert not calls


def test_an_object_cannot_supply_the_methods_that_fill_it():
    first = pickle.dumps({"__setstate__": mark, "append": mark}, 2)[2:-1]
    SafeUnpickler(io.BytesIO(create(Box) + first + b"b}b.")).load()
    filled = SafeUnpickler(io.BytesIO(create(Watched) + b"K\x01K\x02s.")).load()
    assert filled == {1: 2} and not calls


def test_the_bytes_of_a_storage_call_nothing():
    data = pickle.dumps(Reduced(torch.storage._load_from_bytes, (save(Reduced()),)))
    with pytest.raises(shoal.UsageError, match="mark"):
        ValueCodec().decode(as_state(data))
    assert not calls


class MarkedTensor(torch.Tensor):
    __tensor_unflatten__ = staticmethod(mark)


class MarkedPath(Path):
    __init__ = mark


@pytest.mark.parametrize(
    ("state", "name"),
    [
        (node("object", {}, of=f"{__name__}:Restored"), "Restored"),
        (node("object", {}, of=f"{__name__}:Finalized"), "Finalized"),
        (node("subclass", [], of=f"{__name__}:MarkedTensor"), "MarkedTensor"),
        (node("path", "a", of=f"{__name__}:MarkedPath"), "MarkedPath"),
        (node("reference", "function json:dumps"), "json.dumps"),
    ],
)
def test_a_node_is_refused_by_name(state, name):
    with pytest.raises(shoal.UsageError, match=rf"add_safe_globals\(\[\S*{name}\]\)"):
        ValueCodec().decode(state)
    assert not calls


@pytest.fixture
def late_module(tmp_path, monkeypatch):
    (tmp_path / "late_scores.py").write_text("class Scores(dict): pass")
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("late_scores", None)


@pytest.mark.parametrize(
    "state", [{"shoal.class": {"of": "late_scores:Scores"}}, as_state(b"clate_scores\nScores\n.")]
)
def test_a_state_imports_nothing(state, late_module):
    with pytest.raises(shoal.UsageError, match=r"import the module before shoal\.init"):
        ValueCodec().decode(state)
    assert "late_scores" not in sys.modules


def test_a_class_that_only_training_imports_is_refused_when_it_is_saved(late_module):
    codec = ValueCodec(setup=SetupRecord())
    from late_scores import Scores

    with pytest.raises(shoal.UsageError, match=r"'part\.a' holds a Scores, which needs the module"):
        codec.encode({"a": Scores()}, "part")


def test_a_librarys_function_is_stored_only_if_the_set_up_has_it():
    codec = ValueCodec(setup=SetupRecord())
    assert codec.decode(codec.encode([json.dumps]), lambda: [json.dumps]) == [json.dumps]
    with pytest.raises(shoal.UsageError, match=r"add_safe_globals\(\[json\.loads\]\)"):
        codec.encode([json.loads])


@dataclasses.dataclass(frozen=True, slots=True)
class Slots:
    count: int


VALUES = [
    datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC),
    datetime.time(1, tzinfo=zoneinfo.ZoneInfo("UTC")),
    decimal.Decimal("0.1"),
    uuid.UUID(int=1),
    re.compile("a+"),
    array.array("f", [1]),
    slice(1, ...),
    Path("a"),
    [type(None), np.float32, torch.float16, torch.optim.Adam, np.tanh, torch.tanh, mark],
    deque([Point(1, {2}), Slots(1), Namespace(a=OrderedDict(b=frozenset([1])))], 4),
    [np.arange(3), np.float32(1), np.ma.array([1], mask=[1])],
    nn.TransformerEncoderLayer(2, 1, 2, activation="gelu"),
]


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_a_standard_value_needs_no_permission(value):
    box = Box(value)
    box.itself = box
    state = transfer(pack(box))
    assert PICKLE in state and describe(unpack(state).content) == describe(value)
    assert describe(load_torch_file(io.BytesIO(save(value)))) == describe(value)


def test_a_pandas_table_needs_no_permission():
    pandas = pytest.importorskip("pandas")
    columns = {"loss": [0.5], "name": ["a"], "at": pandas.to_datetime([0]), "any": [[1]]}
    table = pandas.DataFrame(columns).assign(kind=pandas.Categorical(["b"]))
    for value in table, table["name"], table.set_index("at"), table.set_index(["name", "loss"]):
        assert unpack(transfer(pack(value))).equals(value)


def test_a_file_of_torch_calls_nothing():
    with pytest.raises(pickle.UnpicklingError, match="mark"):
        load_torch_file(io.BytesIO(save(Reduced())))
    files = {"a.pt": save(Reduced()), "b.pkl": pickle.dumps(Reduced()), "c.pt": save(1)}
    assert read_files({name: bytes_to_tensor(data) for name, data in files.items()})["c.pt"] == 1
    assert not calls


def test_a_torchscript_program_is_not_loaded(tmp_path):
    torch.save(1, tmp_path / "a.pt")
    with zipfile.ZipFile(tmp_path / "a.pt", "a") as archive:
        archive.writestr("a/constants.pkl", pickle.dumps(()))
    with pytest.raises(pickle.UnpicklingError, match="TorchScript"):
        load_torch_file(tmp_path / "a.pt")


def test_a_hooks_files_stay_in_their_directory(tmp_path):
    files = {str(tmp_path / "a.py"): bytes_to_tensor(b"a")}
    with pytest.raises(shoal.UsageError, match="outside its own directory"), extracted(files):
        pass
    assert not list(tmp_path.iterdir())


def train(route, make, run_dir, **options):
    """Train one step that stores ``make()``, and return the value that the run began with."""
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    holder = torch.optim.lr_scheduler.StepLR(optimizer, 1) if route == "scheduler" else Holder()
    table = vars(holder)
    with shoal.init(
        model, optimizer, run_dir=run_dir, unregistered_state="ignore", **options
    ) as fleet:
        if route == "functions":
            fleet.register(route, save=holder.state_dict, load=table.update)
        elif route in ("dict", "state_dict"):
            fleet.register(route, table if route == "dict" else holder)
        for x in fleet.steps(torch.ones(8, 1), local_batch=1, max_steps=2):
            if route == "optimizer":
                table = optimizer.state[model.bias]
            first = table.get("note")
            table["note"] = make()
            fleet.backward(model(x).mean())
            fleet.step()
            fleet.checkpoint()
            fleet.stop()
    return first


@pytest.mark.parametrize("route", ["dict", "state_dict", "functions", "scheduler", "optimizer"])
def test_a_class_with_code_needs_permission_to_be_saved_and_to_be_loaded(route, tmp_path):
    advice = rf"add_safe_globals\(\[{__name__}\.Restored\]\)"
    with pytest.raises(shoal.UsageError, match=advice):
        train(route, Restored, tmp_path / "refused")
    with torch.serialization.safe_globals([Restored]):
        train(route, lambda: Restored(7), tmp_path / "run")
    calls.clear()
    with pytest.raises(shoal.UsageError, match=advice):
        train(route, int, tmp_path / "run", resume=True)
    assert not calls
    with torch.serialization.safe_globals([Restored]):
        assert train(route, int, tmp_path / "run", resume=True).count == 7


def test_a_refusal_names_all_classes_of_a_pickle():
    shared = []
    with pytest.raises(shoal.UsageError, match=r"Reloaded, \S+Restored\]"):
        pack(Box([shared, shared, Restored(), Reloaded()]))


def test_a_scheduler_keeps_what_training_leaves_unchanged_whatever_its_class():
    def build():
        return Rate(steps=0, args=Namespace(config=Restored(), note=Reduced(), epoch=0))

    source, target = build(), build()
    saver, loader, config = SchedulerState(source), SchedulerState(target), target.args.config
    source.steps = source.args.epoch = 1
    loader.load_state_dict(transfer(saver.state_dict()))
    assert (target.steps, target.args.epoch) == (1, 1) and target.args.config is config
    assert not calls
