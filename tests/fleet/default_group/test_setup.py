"""The ranks and the size that workers see outside a fleet."""

from types import SimpleNamespace

from shoal.distributed.control.setup_client import SetupClient
from shoal.distributed.election import assign_ranks
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.setup_exchange import SetupExchange


class Run:
    """The part of a ``WorkerRegistry`` that the exchange reads. All workers are past their set-up."""

    minimum = 1
    replica_size = 1
    remote_workers = 0
    stopping = finished = False

    def __init__(self, *names):
        self.names = list(names)
        self.size = self.table = self
        self.exchange = SetupExchange(self)

    @property
    def expected_local(self):
        return len(self.names)

    def is_alive(self, name):
        return name in self.names

    def get(self, name):
        return SimpleNamespace(
            name=name, host="", group=None, shard=0, alive=self.is_alive(name), at_barrier=True
        )

    def active(self):
        return [self.get(name) for name in self.names]


def test_the_start_up_size_outlasts_the_workers_that_the_run_started_with():
    run = Run("w0")
    run.exchange.position("w0")
    run.names.append("w1")
    run.exchange.position("w1")
    run.names = ["w1", "w2"]
    assert run.exchange.position("w2") == (0, 1)


def test_an_additional_worker_is_not_the_main_process_of_a_run_that_started_with_one(monkeypatch):
    run = Run("w0")
    assert run.exchange.position("w0") == (0, 1)
    run.names.append("w1")
    assert run.exchange.position("w1") == (1, 1)
    monkeypatch.setattr(
        "shoal.distributed.control.setup_client.read_start_position", lambda: (1, 1)
    )
    assert SetupClient().rank == 0  # torch.distributed needs a rank below the size.


def test_a_replacement_gets_the_free_rank_although_an_additional_worker_is_older():
    run = Run("w0", "w1")
    run.exchange.position("w0")
    run.names.append("w2")
    assert run.exchange.position("w2") == (1, 2)
    run.names = ["w1", "w2", "w3"]
    assert run.exchange.position("w3") == (0, 2)


def test_a_replacement_gets_the_rank_of_a_worker_that_is_still_leaving():
    registry = WorkerRegistry(start=2)
    exchange = SetupExchange(registry)
    assert [exchange.position(registry.add().name)[0] for _ in "ab"] == [0, 1]
    registry.size.request_leave("w0")
    registry.size.grow(1)
    assert exchange.position(registry.add().name) == exchange.position("w0") == (0, 2)


def test_rank_zero_stays_on_the_first_machine_and_a_resize_removes_the_last_ranks():
    registry = WorkerRegistry(start=2)
    exchange = SetupExchange(registry)
    for _ in "ab":
        exchange.position(registry.add().name)
    registry.record_exit("w0", -9)
    assert [exchange.position(registry.add(host).name)[0] for host in ("other", "")] == [1, 0]
    assert assign_ranks({m.name: m.start_rank for m in registry.active()}) == ["w3", "w1", "x2"]
    for size, names in (2, ["w1", "w3"]), (1, ["w3"]):
        registry.size.resize(size)
        assert [m.name for m in registry.active()] == names
