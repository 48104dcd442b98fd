"""The coordination store, directly and through its HTTP client."""

import threading

import pytest

from shoal.data.coverage import Coverage
from shoal.distributed.control import coordination_client
from shoal.distributed.control.client import ControlClient, RequestRejected
from shoal.distributed.control.coordination_client import CoordinationClient, PostedRow
from shoal.distributed.control.supervisor_client import HttpSupervisorClient
from shoal.errors import ResumableStop, ShoalError, UsageError
from shoal.launcher.membership.coordination_store import CoordinationStore
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.supervisor import server
from shoal.launcher.supervisor.server import ControlHandlers, ControlServer
from tests.launcher.supervised import until

TOKEN = "a token"
MEMBERS = ["w0", "w1", "w2"]


def post(store, name, steps, key="r1", target=12, members=MEMBERS):
    return store.count(name, key, steps, target=target, members=members)


def test_round_is_due_at_the_total_step_count():
    store = CoordinationStore()
    assert not post(store, "w0", 9)["is_due"]
    answer = post(store, "w1", 2)
    assert (answer["total"], answer["mine"], answer["is_due"]) == (11, 2, False)
    assert post(store, "w2", 1)["is_due"]
    assert post(store, "w0", 4)["total"] == 12  # stale updates are ignored


def test_empty_store_is_rebuilt_from_the_next_updates():
    for store in (
        CoordinationStore(),
        CoordinationStore(),
    ):  # the second replaces a store lost mid-round
        post(store, "w0", 5)
        post(store, "w1", 4)
        assert post(store, "w2", 2)["total"] == 11
        assert post(store, "w2", 3)["is_due"]


def test_exited_worker_keeps_its_steps_and_does_not_block_the_round():
    store = CoordinationStore()
    post(store, "w0", 3)
    post(store, "w2", 1)
    store.record_exit("w2")
    answer = post(store, "w1", 3)
    assert (answer["total"], answer["ended"], answer["is_due"]) == (7, ["w2"], False)
    assert not post(store, "w1", 6)["is_due"]  # 10 of 12, and w0 has not made its share of 4
    assert post(store, "w0", 4)["is_due"]
    assert store.count("w2", "r1", 9, target=12) == {"known": False}  # its last post came late
    assert post(store, "w0", 4)["total"] == 11


def test_unused_round_is_dropped():
    store = CoordinationStore()
    post(store, "w0", 3)
    post(store, "w1", 3)
    post(store, "w0", 0, key="r2")
    assert post(store, "w1", 4)["total"] == 7  # w1 is in it
    store.record_exit("w1")
    assert post(store, "w2", 1)["total"] == 1  # reusing the key restarts the round
    assert store.wait_round("w0", "r1", 0, 0.0) == {"known": False}


@pytest.mark.parametrize(("steps", "target"), [(0, 0), (-1, 5)])
def test_invalid_counts_are_rejected(steps, target):
    with pytest.raises(UsageError, match=f"got {steps} and {target}"):
        post(CoordinationStore(), "w0", steps, target=target)


def waiting(store, name, seen=0, key="r1"):
    answers = []
    thread = threading.Thread(target=lambda: answers.append(store.wait_round(name, key, seen, 30)))
    thread.start()
    return thread, answers


def test_wait_returns_at_half_progress_when_due_and_on_a_new_round():
    store = CoordinationStore()
    post(store, "w0", 0)
    thread, answers = waiting(store, "w0")
    post(store, "w1", 5)
    post(store, "w1", 6)
    thread.join(10)
    assert (answers[0]["total"], answers[0]["is_due"]) == (6, False)
    thread, answers = waiting(store, "w0", seen=6)
    post(store, "w2", 6)
    thread.join(10)
    assert answers[0]["is_due"]
    post(store, "w0", 0, key="r2")
    thread, answers = waiting(store, "w0", key="r2")
    post(store, "w0", 0, key="r3")
    thread.join(10)
    assert answers == [{"known": False}]


def test_wait_returns_when_an_exit_makes_the_round_due():
    store = CoordinationStore()
    for name, steps in (("w0", 4), ("w1", 5), ("w2", 1)):
        post(store, name, steps)
    thread, answers = waiting(store, "w0", seen=10)
    store.record_exit("w2")
    thread.join(10)
    assert answers[0]["is_due"]


def test_rows_are_the_latest_of_live_workers():
    now = [10.0]
    store = CoordinationStore(clock=lambda: now[0])
    store.post("w0", {"score": 1.0})
    now[0] = 12.0
    store.post("w0", {"score": 0.5})
    store.post("w1", {"score": float("nan"), "at": "10.0.0.1:80", "key": None})
    now[0] = 15.0
    assert store.rows()["w0"] == {"row": {"score": 0.5}, "age_seconds": 3.0}
    store.record_exit("w0")
    store.post("w0", {"score": 0.4})  # it came late
    store.record_disconnect("w1")
    assert store.rows() == {}


def test_a_worker_that_missed_a_sync_point_gets_no_samples_and_posts_no_row():
    store = CoordinationStore()
    assert store.reserve("w0", "old", 4, request=1) == 0
    assert store.reserve("w1", "new", 6, request=1) == 0
    assert store.reserve("w0", "old", 4, request=2) is None
    store.post("w0", {"score": 0.1}, "old")
    store.merge_trained("old", Coverage.of([(0, 4)]))
    assert store.rows() == {} and not store.merge_trained("new", Coverage())
    assert store.reserve("w1", "new", 6, request=2) == 6


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"score": [1.0]}, r"row\['score'\] is of type list"),
        ({"at": "x" * 4096}, "4106 bytes.* 4096"),
    ],
)
def test_invalid_rows_are_rejected(row, message):
    with pytest.raises(UsageError, match=message):
        CoordinationStore().post("w0", row)


ASKED = {
    "count": {"round": "r", "steps": 1, "target": 9, "members": MEMBERS},
    "wait_round": {"round": "r", "seen": 0},
    "post": {"row": {}},
    "reserve": {"period": "p", "count": 1, "request": 1},
    "drew": {"period": "p", "drawn": 0},
}


@pytest.mark.parametrize("verb", ASKED)
def test_registry_is_called_without_the_store_lock(verb):
    """The registry calls the store under its own lock, so the opposite order would deadlock."""
    store, was_free = CoordinationStore(), []

    def take():
        was_free.append(store.lock.acquire(timeout=1.0))
        if was_free[-1]:
            store.lock.release()

    def lives(_name):
        other = threading.Thread(target=take)
        other.start()
        other.join()
        return True

    registry = WorkerRegistry(start=1)
    registry.add()
    registry.store, registry.is_alive = store, lives
    getattr(ControlHandlers(registry, dict, dict), f"on_{verb}")(name="w0", **ASKED[verb])
    assert was_free == [True]


class ServedStore:
    """A control server whose state :meth:`lose` resets."""

    def __init__(self, workers=3):
        self.links = []
        self.registry, handlers = self.fresh(workers)
        self.names = [member.name for member in self.registry.members()]
        self.server = ControlServer("127.0.0.1", 0, TOKEN, handlers)
        self.server.start()
        self.address = f"127.0.0.1:{self.server.port}"

    def fresh(self, workers):
        registry = WorkerRegistry(start=workers)
        for _ in range(workers):
            registry.add()
        return registry, ControlHandlers(registry, dict, dict)

    def lose(self):
        self.registry, handlers = self.fresh(len(self.names))
        self.server.routes = handlers.routes()

    def stores(self):
        self.links = [
            HttpSupervisorClient(self.address, TOKEN, name, "127.0.0.1") for name in self.names
        ]
        return [link.coordination for link in self.links]

    def call(self, verb, **body):
        client = ControlClient(self.address, TOKEN)
        try:
            return client.call(verb, body)
        finally:
            client.close()


@pytest.fixture
def serve():
    made = []

    def make(*arguments):
        made.append(ServedStore(*arguments))
        return made[-1]

    yield make
    for served in made:
        for link in served.links:
            link.close()
        served.server.close()


def test_all_clients_learn_that_a_round_is_due_with_few_requests(serve, monkeypatch):
    served = serve()
    stores = served.stores()
    calls, real = [], ControlClient.call

    def counted(self, verb, body=None, **more):
        calls.append(verb)
        return real(self, verb, body, **more)

    monkeypatch.setattr(ControlClient, "call", counted)
    for key in ("r1", "r2"):
        for store in stores:
            store.begin_round(key, 3000, served.names)
            assert not store.is_due
        for step in range(1, 1001):
            for store in stores[:2]:
                store.count(step)
        stores[2].count(1)
        until(lambda: stores[2].total == 2001, "the others' steps")
        assert not any(store.is_due for store in stores)
        stores[0].count(1999)
        until(lambda: all(store.is_due for store in stores), "the end of the round")
        assert all(store.total == 3000 for store in stores)
    assert calls.count("count") < 400


def test_local_steps_alone_can_make_a_round_due(serve):
    served = serve()
    (store, *_) = served.stores()
    served.server.close()
    store.begin_round("r1", 3, [])
    store.count(2)
    assert not store.is_due
    store.count(3)
    assert store.is_due


def test_clients_rebuild_a_store_reset_mid_round(serve, monkeypatch):
    monkeypatch.setattr(coordination_client, "REPEAT_SECONDS", 0.05)
    served = serve()
    stores = served.stores()
    for steps, store in enumerate(stores, start=1):
        store.begin_round("r1", 9, served.names)
        store.count(steps)
        store.post({"score": steps})
    until(lambda: all(store.total == 6 for store in stores), "all counts")
    served.lose()
    until(lambda: set(served.registry.store.rows()) == set(served.names), "all rows again")
    stores[0].count(3)
    until(lambda: all(store.total == 8 for store in stores), "all counts again")
    assert not any(store.is_due for store in stores)
    stores[2].count(4)
    until(lambda: all(store.is_due for store in stores), "the end of the round")


def test_clients_learn_of_exited_members(serve):
    served = serve()
    first, second, _ = served.stores()
    for store in (first, second):
        store.begin_round("r1", 30, served.names)
        store.count(10)
    until(lambda: first.total == 20, "both counts")
    assert not first.is_due
    served.registry.record_exit("w2", -9)
    until(lambda: first.is_due and second.is_due, "the end of the round")


def test_rows_are_refreshed_in_the_background(serve):
    served = serve()
    first, second, third = served.stores()
    first.post({"score": 2.0, "at": "here"})
    second.post({"score": float("inf")})
    until(lambda: set(third.rows()) == {"w0", "w1"}, "the rows")
    posted = third.rows()["w0"]
    assert isinstance(posted, PostedRow)
    assert posted.row == {"score": 2.0, "at": "here"}
    until(lambda: third.rows()["w0"].age_seconds > posted.age_seconds + 0.3, "age")
    first.post({"score": 1.0})
    until(lambda: third.rows()["w0"].row == {"score": 1.0}, "the newest row")
    served.registry.record_exit("w0", -9)
    served.links[1].close()
    until(lambda: third.rows() == {}, "their ends")
    with pytest.raises(UsageError, match="Expected a number"):
        third.post({"score": {}})


def test_workers_share_reservations_draws_and_coverage(serve):
    served = serve()
    first, second, third = stores = served.stores()
    for store in stores:
        store.begin_period("p")
    assert [store.reserve(40).result(30) for store in (first, second, first)] == [0, 40, 80]
    second.record_drawn(7, Coverage.of([(44, 47)]))
    until(lambda: second.drawn == 7, "what w1 drew")
    served.registry.record_exit("w1", -9)
    first.record_drawn(12)
    until(lambda: first.drawn == 19, "what both drew")
    assert third.pending().result(30) == Coverage.of([(44, 47)])
    first.record_trained(Coverage.of([(0, 12)]))
    first.post({"score": 1.0})
    until(lambda: "w0" in third.rows(), "the row")
    assert third.trained == Coverage.of([(0, 12)])


def test_retried_lease_request_is_idempotent(serve, monkeypatch):
    served = serve()
    (store, *_) = served.stores()
    real, failures = ControlClient.call, []

    def flaky(self, verb, body=None, **more):
        reply = real(self, verb, body, **more)
        if verb == "reserve" and len(failures) < 3:
            failures.append(verb)
            raise ConnectionResetError  # leased, but the answer was lost
        return reply

    monkeypatch.setattr(ControlClient, "call", flaky)
    store.begin_period("p")
    asked = [store.reserve(10) for _ in range(4)]
    assert [future.result(30) for future in asked] == [0, 10, 20, 30]


def test_client_survives_malformed_replies(serve, monkeypatch):
    served = serve()
    (store, *_) = served.stores()
    real, spoiled = ControlClient.call, []

    def spoil(self, verb, body=None, **more):
        reply = real(self, verb, body, **more)
        if verb in spoiled:
            return reply
        spoiled.append(verb)
        return {"known": True, "rows": {"w0": {}}}

    monkeypatch.setattr(ControlClient, "call", spoil)
    monkeypatch.setattr(server, "WAIT_SECONDS", 0.3)
    store.begin_period("p")
    with pytest.raises(ShoalError, match="Malformed reply"):
        store.reserve(10).result(30)
    store.begin_round("r1", 2, [])
    store.count(1)
    store.post({"score": 1.0})
    until(lambda: set(store.rows()) == {"w0"}, "the rows")
    assert store.reserve(10).result(30) == 10
    until(lambda: {"count", "post", "wait_round"} <= set(spoiled), "answers to all of it")
    served.call("count", name="w1", round="r1", steps=1, target=2, members=[])
    until(lambda: store.is_due, "the end of the round")


def test_close_delivers_or_fails_pending_requests(serve):
    served = serve()
    first, second, _ = served.stores()
    first.begin_period("p")
    last = first.reserve(10)
    served.links[0].close()
    assert last.result(0) == 0
    served.server.close()
    lost = second.reserve(10)
    served.links[1].close()
    with pytest.raises(ResumableStop, match="w1 closed its connection"):
        lost.result(0)


def test_client_does_not_block_without_a_supervisor(closed_address):
    store = CoordinationClient(closed_address, TOKEN, "w0")
    store.begin_round("r1", 10, MEMBERS)
    store.count(1)
    store.post({"score": 1})
    assert not store.is_due
    assert store.rows() == {}
    store.close()
    store.close()


@pytest.mark.parametrize(
    ("verb", "body", "message"),
    [
        ("count", {"round": "r", "steps": 1, "target": 1}, "'members'"),
        ("count", {"round": "r", "steps": 1, "target": 0, "members": []}, "target >= 1"),
        (
            "count",
            {"round": "r", "steps": "1", "target": 1, "members": []},
            "steps must be an integer",
        ),
        ("wait_round", {"round": "r"}, "'seen'"),
        ("post", {"row": 5}, "row must be"),
        ("post", {"row": {"a": []}}, "Expected a number"),
        ("reserve", {"period": "p", "count": 1}, "'request'"),
        ("reserve", {"period": "p", "count": 0, "request": 1}, "at least 1"),
        ("drew", {"period": "p", "drawn": 3, "pending": "4-2"}, "Invalid pending"),
    ],
)
def test_invalid_requests_are_rejected(serve, verb, body, message):
    served = serve()
    with pytest.raises(RequestRejected, match=message) as refused:
        served.call(verb, name="w0", **body)
    assert refused.value.status == 400
    with pytest.raises(RequestRejected, match="No worker named 'w9'"):
        served.call("post", name="w9", row={})
