"""Worlds that were written against the method names of 0.2.0 still take part in training."""

import inspect
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

import shoal
from shoal.distributed.base import RowExchange
from shoal.distributed.custom_world import complete_world, name_world
from shoal.distributed.single import SingleWorld
from shoal.distributed.socket_meter import SocketMeter
from shoal.fleet.session.worker import ChangeHolder
from shoal.sync import LocalSGD


def make_subclass(calls):
    class Subclass(SingleWorld):
        def meet(self, note, *, shrink_only=False):
            calls.add("meet")
            return super().meet(note, shrink_only=shrink_only)

        def adjourn(self):
            calls.add("adjourn")
            super().adjourn()

        def settle(self, flags):
            calls.add("settle")
            super().settle(flags)

    return Subclass()


def make_unrelated(calls):
    inner = make_subclass(calls)

    class Unrelated:
        def __getattr__(self, name):
            if name in ("finish_step", "start_sync_point", "finish_sync_point"):
                raise AttributeError(name)
            return getattr(inner, name)

    return Unrelated()


def make_minimal(calls):
    """A world with only the members that 0.1.0 had, which takes no new attributes."""
    inner = make_subclass(calls)
    released = {"flag_slots", "attach", "start_step", "all_reduce", "write_flags", "request_leave"}
    released |= {"left", "survivors", "take_changes", "report", "event", "close"}

    class Minimal:
        __slots__ = ()
        link = "its own"

        def __getattr__(self, name):
            if name not in released:
                raise AttributeError(name)
            return getattr(inner, name)

        def settle(self, flags):
            inner.settle(flags)

        def meet(self, note, *, shrink_only=False):
            return inner.meet(note, shrink_only=shrink_only)

        def adjourn(self):
            inner.adjourn()

    return Minimal()


def train(world, sync):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(model, optimizer, world=world, sync=sync) as fleet:
        for batch in fleet.steps(torch.ones(8, 2), local_batch=2, max_steps=4):
            fleet.backward(model(batch).square().mean())
            fleet.step()
    return model.weight.tolist()


@pytest.mark.parametrize("make", [make_subclass, make_unrelated, make_minimal])
@pytest.mark.parametrize(
    ("sync", "expected"), [(None, {"settle"}), (LocalSGD(sync_every=2), {"meet", "adjourn"})]
)
def test_methods_with_released_names_are_called(make, sync, expected):
    calls = set()
    assert train(make(calls), sync) == train(SingleWorld(), sync)
    assert expected <= calls


def test_a_member_that_a_world_gains_later_replaces_the_default():
    given = SimpleNamespace()
    world = complete_world(given)
    assert world.rank_store is None and name_world(world) == "SimpleNamespace"
    given.rank_store = "a store"
    assert world.rank_store == "a store"


def test_a_property_is_not_evaluated_before_it_is_needed():
    class Unconnected:
        @property
        def min_workers(self):
            raise RuntimeError("not connected")

        vote = None

    assert complete_world(Unconnected()).vote() is None


def test_a_world_with_defaults_keeps_its_row_exchange():
    given = SimpleNamespace(connect_rows=lambda: None, exchange_rows=lambda row, wait: [row])
    world = complete_world(given)
    # isinstance() looks the members up in this way.
    assert inspect.getattr_static(world, "exchange_rows") is given.exchange_rows
    assert isinstance(world, RowExchange)
    assert not isinstance(complete_world(SimpleNamespace()), RowExchange)


def test_a_world_that_forwards_its_members_keeps_the_optional_protocols():
    inner = SimpleNamespace(
        connect_rows=Mock(), exchange_rows=Mock(), hold_changes=Mock(), release_changes=Mock()
    )

    class Proxy:
        def __getattr__(self, name):
            return getattr(inner, name)

    world = complete_world(Proxy())
    assert isinstance(world, RowExchange) and isinstance(world, ChangeHolder)


def test_a_socket_meter_takes_a_world_without_connections():
    assert SocketMeter(SimpleNamespace(), None).look().total == 0
