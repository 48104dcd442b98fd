"""Keep the values of value_types.py by each route that 0.5.0 offers, and describe them at the end.

Training *creates* one set of values, and *changes* another that the set-up has made. It does both before
the stop, so a resumed run can get them only from the checkpoint.
The runs are stored with this file's names for functions and variables. Do not rename them.
"""

import itertools
import sys

import torch
from common import DATA, Regression, after_step, build_optimizer, list_tensors, write_result
from torch import nn
from value_types import change_in_place, describe, make_values

import shoal

CREATING_STEP = 3
CHANGING_STEPS = (4, 9, 30)

# What 0.5.0 refuses on each route.
RECORDS = {"namespace", "simple namespace", "dataclass"}
OBJECTS = {"object", "slots", "path", "fraction"}
GENERATORS = {"python generator", "torch generator", "numpy generator", "legacy generator"}
NOT_IN_CONTAINERS = {"complex", "sparse tensor", "dtype", "device", "enum", *RECORDS, *OBJECTS}
NOT_IN_STATE_DICTS = {"other keys", *GENERATORS, *NOT_IN_CONTAINERS}
NOT_CARRIED = {"complex", "frozenset", "sparse tensor", "record array", "fraction"}
NOT_IN_OPTIMIZERS = {"text array", "record array", "numpy generator", "legacy generator"}
NOT_IN_OPTIMIZERS |= RECORDS | OBJECTS
# torch's Optimizer.load_state_dict rebuilds every iterable from a generator, which breaks these.
NOT_IN_OPTIMIZERS |= {"set", "frozenset", "array", "strided array", "large array", "nested"}
# 0.5.0 can return these as their base type. Only their content is expected then.
SUBCLASSES = {"namedtuple", "size", "ordered dict", "defaultdict", "counter", "parameter"}
SUBCLASSES |= {"numpy float", "numpy int", "numpy bool"}

updates = 0
best = None


class Values:
    """Its numbers depend on ``offset``, so that no route or rank can pass with another's values."""

    def __init__(self, offset, without=(), untyped=("parameter",)):
        self.offset = offset
        self.without = without
        self.untyped = untyped
        self.created = {}
        self.changed = {k: v for k, v in self.make(0).items() if change_in_place(v, 1)}

    def make(self, n):
        return {k: v for k, v in make_values(self.offset + n).items() if k not in self.without}

    def advance(self, step):
        if step == CREATING_STEP:
            self.created.update(self.make(step))
        if step in CHANGING_STEPS:
            for value in self.changed.values():
                change_in_place(value, step)

    def describe(self, title):
        return {
            f"{title}, {kind}, {name}": describe(value, with_types=name not in self.untyped)
            for kind, values in (("created", self.created), ("changed", self.changed))
            for name, value in values.items()
        }


class StatefulValues(Values):
    def state_dict(self):
        return {"created": self.created, "changed": self.changed}

    def load_state_dict(self, state):
        self.created = state["created"]
        self.changed = state["changed"]


class Note:
    """A class of the script itself, which a pickle finds in ``__main__``."""

    def __init__(self, step):
        self.step = step


def start(**options):
    model = Regression()
    optimizer = build_optimizer(model)
    return model, optimizer, shoal.init(model, optimizer, batch_policy="constant:8", **options)


def train(model, fleet):
    """Yield the number of each step after its update."""
    for _ in fleet.epochs(3):
        for batch in fleet.batches(DATA, local_batch=2):
            fleet.backward(model(batch)["loss"])
            if fleet.step():
                yield fleet.step_count
                after_step(fleet.step_count)


def finish(model, fleet, values, **result):
    write_result(fleet.rank, values=values, model=list_tensors(model), **result)


def containers():
    """The values are items of registered dicts."""
    model, _, fleet = start()
    shared = Values(0, NOT_IN_CONTAINERS, SUBCLASSES)
    own = Values(10 + fleet.rank, NOT_IN_CONTAINERS, SUBCLASSES)
    fleet.register("created", shared.created)
    fleet.register("changed", shared.changed)
    fleet.register("own", [own.created, own.changed], per_rank=True)
    # An item that is loaded in place keeps its aliases, and its type.
    aliases = dict(shared.changed)
    # An item that training replaces must not be loaded into the old one.
    initial = torch.zeros(2)
    latest = fleet.register("latest", {"replaced": initial, "kept": torch.zeros(1), "removed": 0})
    for step in train(model, fleet):
        shared.advance(step)
        own.advance(step)
        if step == CREATING_STEP:
            latest["replaced"] = torch.ones(2)
            latest["kept"] += 2
            del latest["removed"]
    values = {f"alias, {name}": describe(value) for name, value in aliases.items()}
    values["latest"] = describe([latest, initial])
    finish(model, fleet, values | shared.describe("shared") | own.describe("own"))


def variables():
    """Each value is a part of its own: in place, or as the ``value`` of a registered None."""
    model, _, fleet = start()
    all_values, cells = {}, []
    for title, offset in (("shared", 0), ("own", 10 + fleet.rank)):
        values = all_values[title] = Values(offset, NOT_IN_CONTAINERS - RECORDS, SUBCLASSES)
        del values.changed["set"]  # 0.5.0 takes a set only inside a container.
        per_rank = title == "own"
        for name, value in values.changed.items():
            fleet.register(f"{title} {name}", value, per_rank=per_rank)
        for name in sorted(values.make(0).keys() - RECORDS):
            cell = fleet.register(f"{title} cell {name}", None, per_rank=per_rank)
            cells.append((values, name, cell))
    count, label, pair = map(fleet.register, ("count", "label", "pair"), (0, "", (0, 0.0)))
    for step in train(model, fleet):
        count.value += step
        for values in all_values.values():
            values.advance(step)
        if step == CREATING_STEP:
            label.value = "created"
            pair.value = (step, 0.5)
            for values, name, cell in cells:
                cell.value = values.created[name]
    texts = {"plain": describe([count.value, label.value, pair.value])}
    for values in all_values.values():
        values.created = {name: cell.value for owner, name, cell in cells if owner is values}
    for title, values in all_values.items():
        texts |= values.describe(title)
    finish(model, fleet, texts)


def objects(**options):
    """The values are in the result of a ``state_dict``."""
    model, _, fleet = start(**options)
    shared = StatefulValues(0, NOT_IN_STATE_DICTS, SUBCLASSES)
    own = StatefulValues(10 + fleet.rank, NOT_IN_STATE_DICTS, SUBCLASSES)
    for name in ("defaultdict", "counter"):  # As plain dicts, they would change in another way.
        del shared.changed[name], own.changed[name]
    fleet.register("shared", shared)
    fleet.register("own", own, per_rank=True)
    for step in train(model, fleet):
        shared.advance(step)
        own.advance(step)
    return model, fleet, shared.describe("shared") | own.describe("own")


def state_dicts():
    finish(*objects())


def sync_rule():
    """A stop adds a round, so only the values equal those of an uninterrupted run."""
    _, fleet, values = objects(sync=shoal.sync.LocalSGD(sync_every=4))
    write_result(fleet.rank, values=values)


def functions():
    """The values are in the result of a save function."""
    model, _, fleet = start()
    shared, own = StatefulValues(0), StatefulValues(10 + fleet.rank)
    fleet.register("shared", save=shared.state_dict, load=shared.load_state_dict)
    fleet.register("own", save=own.state_dict, load=own.load_state_dict, per_rank=True)
    # This is the form that the warning about unregistered state suggests.
    fleet.register(
        "updates", save=lambda: updates, load=lambda value: globals().update(updates=value)
    )
    average = torch.optim.swa_utils.AveragedModel(model)
    notes = []

    def save():
        return {"model": model.state_dict(), "average": average.state_dict(), "notes": notes}

    def load(state):
        model.load_state_dict(state["model"])
        average.load_state_dict(state["average"])
        notes[:] = state["notes"]

    fleet.register("checkpoint", save=save, load=load)
    for step in train(model, fleet):
        globals()["updates"] += 1
        shared.advance(step)
        own.advance(step)
        average.update_parameters(model)
        if step in CHANGING_STEPS:
            notes.append(Note(step))
    values = {"updates": describe(updates), "notes": describe([note.step for note in notes])}
    values |= shared.describe("shared") | own.describe("own")
    finish(model, fleet, values, average=list_tensors(average))


def optimizer_state():
    """The values are in the optimizer's state of a parameter."""
    model, optimizer, fleet = start()
    values = Values(0, NOT_IN_OPTIMIZERS, SUBCLASSES)
    values.changed.clear()
    weight = model.layers[0].weight
    for step in train(model, fleet):
        if step == CREATING_STEP:
            optimizer.state[weight]["values"] = values.make(step)
    values.created = optimizer.state[weight]["values"]
    finish(model, fleet, values.describe("optimizer"))


def carried():
    """Nothing is registered. Its runs were stored with ``carry_variables=True``."""
    global updates, best
    model, _, fleet = start()
    shared = Values(0, NOT_CARRIED, untyped=())
    # Only small values are kept for each rank.
    own = Values(10 + fleet.rank, {"large array", *NOT_CARRIED}, untyped=())
    table = torch.zeros(2, 3)
    letters = iter("abcdefgh")
    numbers = itertools.count(5, 2)
    drawn = []
    tickets = row = first = second = tail = kind = layer = teacher = note = None
    removed = Note(0)
    for _ in fleet.epochs(3):
        in_epoch = 0
        for batch in fleet.batches(DATA, local_batch=2):
            fleet.backward(model(batch)["loss"] / (1 + in_epoch / 8))
            if not fleet.step():
                continue
            step = fleet.step_count
            in_epoch += 1
            updates += 1
            shared.advance(step)
            own.advance(step)
            if step == CREATING_STEP:
                best = (step, fleet.rank)
                row = table[1]
                first = second = [torch.zeros(3)]
                tail = first[0][1:]
                tickets = itertools.count(step, 3)
                kind = Note
                layer = model.layers[2]
                teacher = nn.Linear(1, 1, bias=False).requires_grad_(False)
                teacher.weight.fill_(0.5)
                note = Note(step)
                del removed.step
            if step in CHANGING_STEPS:
                row += step
                tail += step
                first.append(step)
                drawn.append((next(letters), next(numbers), next(tickets)))
            after_step(step)
    values = {
        "globals": describe([updates, best]),
        "views and aliases": describe([table, row, first, second, tail]),
        "iterators": describe(drawn),
        "references": describe([kind is Note, layer is model.layers[2], type(note) is Note]),
        "new objects": describe([teacher(torch.ones(1)), teacher.weight.requires_grad, note.step]),
        "removed": describe(vars(removed)),
    }
    finish(model, fleet, values | shared.describe("shared") | own.describe("own"))


if __name__ == "__main__":
    globals()[sys.argv[1]]()
