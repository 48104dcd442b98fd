"""The migration of a worker's state, in the cases that no stored run has."""

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, SubsetRandomSampler

import shoal
from shoal.fleet.checkpoint import resharding
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.migrate import state_entries
from shoal.migrate.states import FORMAT, migrate_state
from tests.printed import list_warnings

X = torch.arange(8.0)[:, None]


def start(directory):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    return model, shoal.init(model, optimizer, run_dir=directory, resume=True, seed=0)


def train(model, fleet, data, steps, **options):
    with fleet:
        for x in fleet.steps(data, max_steps=steps, **options):
            fleet.backward(model(x).mean())
            fleet.step()
            yield


def read_as_format_3(monkeypatch, change):
    migrate = resharding.migrate_checkpoint

    def read(state):
        state["format"] = state["progress"]["format"] = 3
        change(state)
        return migrate(state)

    monkeypatch.setattr(resharding, "migrate_checkpoint", read)


def test_a_later_format_is_refused():
    with pytest.raises(shoal.UsageError, match=f"has format {FORMAT + 1}"):
        migrate_state({"format": FORMAT + 1})


def test_the_first_format_counts_every_trained_epoch_as_complete():
    state = state_entries.complete_trained_epochs({"progress": {"cursor": 25, "samples": 10}})
    assert state["progress"]["bodies"] == 2


class Rows(IterableDataset):
    def __init__(self, order):
        self.order = order

    def __iter__(self):
        return iter(X[self.order])


def make_stream(order):
    return DataLoader(Rows(order), 2)


def make_sampled(order):
    return DataLoader(X, 2, sampler=SubsetRandomSampler(order))


@pytest.mark.parametrize(("make", "key"), [(make_stream, "version"), (make_sampled, "since")])
def test_an_epoch_of_0_2_goes_on_in_another_order_and_says_so_once(
    make, key, tmp_path, monkeypatch, caplog
):
    order = list(range(8))
    list(train(*start(tmp_path), make(order), 2))
    with pytest.raises(shoal.UsageError):
        list(train(*start(tmp_path), make(order[::-1]), 6))
    caplog.clear()
    read_as_format_3(monkeypatch, lambda state: state["progress"]["data"].pop(key))
    assert len(list(train(*start(tmp_path), make(order[::-1]), 6))) == 4
    (warning,) = list_warnings(caplog)
    assert "this epoch can repeat and skip samples" in warning


def test_a_carried_variable_reaches_the_part_that_the_script_now_registers(
    tmp_path, monkeypatch, caplog
):
    def count(steps):
        model, fleet = start(tmp_path)
        updates = fleet.register("updates", 0) if steps > 2 else None
        for _ in train(model, fleet, X, steps, local_batch=2):
            if updates is not None:
                updates.value += 1
        return updates and updates.value

    def add_variables(state):
        root = f"{__name__}:{count.__qualname__}".replace(".", "%2E")
        entries = {
            f"{root}/{name}": {"field": ["variable", name], "value": 2}
            for name in ("updates", "removed")
        }
        details = {"order": list(entries), "entries": {}, "unequal": [], "v1": None}
        state["extra"][state_entries.CARRIED] = {"entries": entries, "shoal kept": details}

    count(2)
    with monkeypatch.context() as patch:
        read_as_format_3(patch, add_variables)
        assert count(3) == 3
    restored, lacking = list_warnings(caplog)
    assert "Restored updates" in restored and "removed, for which" in lacking
    stored = Checkpointer(tmp_path / "checkpoints", every_seconds=None).load_newest()
    assert stored["format"] == FORMAT and state_entries.CARRIED not in stored["extra"]
    assert count(5) == 5
