"""The board: what workers post and read without meeting; the pure part, and real links to a real endpoint."""

import socket
import threading
import time

import pytest

from shoal.control import coordination_client
from shoal.control.client import ControlClient, RequestRejected
from shoal.control.coordination_client import CoordinationClient, PostedRow
from shoal.control.supervisor_client import HttpSupervisorClient
from shoal.data.leases import LeaseGrant, SampleCounts
from shoal.errors import ResumableStop, ShoalError, UsageError
from shoal.launcher import server
from shoal.launcher.coordination_store import CoordinationStore
from shoal.launcher.registry import WorkerRegistry
from shoal.launcher.server import ControlHandlers, ControlServer, CoordinationHandlers
from tests.launcher.supervised import until

TOKEN = "a token"
MEMBERS = ["w0", "w1", "w2"]


def post(board, name, steps, key="r1", target=12, members=MEMBERS):
    return board.count(name, key, steps, target=target, members=members)


# ---- rounds, pure ----------------------------------------------------------------------------------


def test_a_round_is_due_at_the_total_however_the_steps_are_spread():
    board = CoordinationStore()
    assert not post(board, "w0", 9)["is_due"]
    answer = post(board, "w1", 2)
    assert (answer["total"], answer["mine"], answer["is_due"]) == (11, 2, False)
    assert post(board, "w2", 1)["is_due"]
    assert post(board, "w0", 4)["total"] == 12  # an older word changes nothing


def test_a_lost_board_is_rebuilt_from_each_workers_next_word():
    for board in (
        CoordinationStore(),
        CoordinationStore(),
    ):  # the second one is lost's successor, in mid-round
        post(board, "w0", 5)
        post(board, "w1", 4)
        assert post(board, "w2", 2)["total"] == 11
        assert post(board, "w2", 3)["is_due"]


def test_who_ends_leaves_its_steps_and_does_not_keep_the_others_waiting():
    board = CoordinationStore()
    post(board, "w0", 3)
    post(board, "w2", 1)
    board.record_exit("w2")
    answer = post(board, "w1", 3)
    assert (answer["total"], answer["ended"], answer["is_due"]) == (7, ["w2"], False)
    assert not post(board, "w1", 6)["is_due"]  # 10 of 12, and w0 has not made its share of 4
    assert post(board, "w0", 4)["is_due"]
    assert board.count("w2", "r1", 9, target=12) == {"known": False}  # its last post came late
    assert post(board, "w0", 4)["total"] == 11


def test_a_round_nobody_is_in_is_forgotten():
    board = CoordinationStore()
    post(board, "w0", 3)
    post(board, "w1", 3)
    post(board, "w0", 0, key="r2")
    assert post(board, "w1", 4)["total"] == 7  # w1 is in it
    board.record_exit("w1")
    assert post(board, "w2", 1)["total"] == 1  # a round of that name begins anew
    assert board.wait_round("w0", "r1", 0, 0.0) == {"known": False}


@pytest.mark.parametrize(("steps", "target"), [(0, 0), (-1, 5)])
def test_impossible_counts_are_refused(steps, target):
    with pytest.raises(UsageError, match=f"got {steps} and {target}"):
        post(CoordinationStore(), "w0", steps, target=target)


def waiting(board, name, seen=0, key="r1"):
    answers = []
    thread = threading.Thread(target=lambda: answers.append(board.wait_round(name, key, seen, 30)))
    thread.start()
    return thread, answers


def test_a_waiting_worker_hears_of_half_of_what_was_missing_of_the_end_and_of_its_own_next_round():
    board = CoordinationStore()
    post(board, "w0", 0)
    thread, answers = waiting(board, "w0")
    post(board, "w1", 5)
    time.sleep(0.05)
    assert not answers
    post(board, "w1", 6)
    thread.join(10)
    assert (answers[0]["total"], answers[0]["is_due"]) == (6, False)
    thread, answers = waiting(board, "w0", seen=6)
    post(board, "w2", 6)
    thread.join(10)
    assert answers[0]["is_due"]
    post(board, "w0", 0, key="r2")
    thread, answers = waiting(board, "w0", key="r2")
    post(board, "w0", 0, key="r3")
    thread.join(10)
    assert answers == [{"known": False}]


def test_a_waiting_worker_hears_when_an_end_makes_the_round_due():
    board = CoordinationStore()
    for name, steps in (("w0", 4), ("w1", 5), ("w2", 1)):
        post(board, name, steps)
    thread, answers = waiting(board, "w0", seen=10)
    board.record_exit("w2")
    thread.join(10)
    assert answers[0]["is_due"]


# ---- rows, pure ------------------------------------------------------------------------------------


def test_the_newest_row_of_each_worker_that_lives_with_its_age():
    now = [10.0]
    board = CoordinationStore(clock=lambda: now[0])
    board.post("w0", {"score": 1.0})
    now[0] = 12.0
    board.post("w0", {"score": 0.5})
    board.post("w1", {"score": float("nan"), "at": "10.0.0.1:80", "key": None})
    now[0] = 15.0
    assert board.rows()["w0"] == {"row": {"score": 0.5}, "age_seconds": 3.0}
    board.record_exit("w0")
    board.post("w0", {"score": 0.4})  # it came late
    board.record_disconnect("w1")
    assert board.rows() == {}


def test_what_a_worker_had_leased_goes_back_when_it_has_left_though_its_process_lives_on():
    board = CoordinationStore()
    with board.leases_of("w0") as leases:
        leases.lease("w0", epoch=0, samples=8, count=6, again=True)
        leases.settle("w0", 2)
        leases.drew("w0", 4)
    board.record_disconnect("w0")
    with board.leases_of("w1") as leases:
        lease = leases.lease("w1", epoch=0, samples=8, count=8)
    assert (lease.start, lease.stop) == (2, 6)


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"score": [1.0]}, r"row\['score'\] is of type list"),
        ({"at": "x" * 4096}, "4106 bytes.* 4096"),
    ],
)
def test_what_is_no_row(row, message):
    with pytest.raises(UsageError, match=message):
        CoordinationStore().post("w0", row)


# ---- verbs -----------------------------------------------------------------------------------------

ASKED = {
    "count": {"round": "r", "steps": 1, "target": 9, "members": MEMBERS},
    "wait_round": {"round": "r", "seen": 0},
    "post": {"row": {}},
    "lease": {"epoch": 0, "samples": 9, "count": 1, "drawn": 0, "request": 1},
    "drew": {"drawn": 0},
    "settle": {"drawn": 0},
}


@pytest.mark.parametrize("verb", ASKED)
def test_the_roster_is_asked_without_the_boards_lock(verb):
    """It holds its own lock when it tells the board of an end: the other order would stop the supervisor."""
    board, was_free = CoordinationStore(), []

    def take():
        was_free.append(board.lock.acquire(timeout=1.0))
        if was_free[-1]:
            board.lock.release()

    def lives(_name):
        other = threading.Thread(target=take)
        other.start()
        other.join()
        return True

    CoordinationHandlers(board, lives).handlers()[verb]({"name": "w0", **ASKED[verb]})
    assert was_free == [True]


def test_who_has_ended_leases_nothing_any_more():
    """Its end became known after the roster was asked: nobody would give that lease back."""
    board = CoordinationStore()
    handlers = CoordinationHandlers(board, lambda _name: True).handlers()
    board.record_exit("w0")
    for verb in ("lease", "drew", "settle"):
        with pytest.raises(UsageError, match="'w0' has exited"):
            handlers[verb]({"name": "w0", **ASKED[verb]})
    assert handlers["lease"]({"name": "w1", **ASKED["lease"]})["outstanding"] == 1


# ---- real links ------------------------------------------------------------------------------------


class Place:
    """A roster behind a served endpoint; :meth:`lose` puts a fresh one in its place."""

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

    def boards(self):
        self.links = [
            HttpSupervisorClient(self.address, TOKEN, name, "127.0.0.1") for name in self.names
        ]
        return [link.board for link in self.links]

    def call(self, verb, **body):
        client = ControlClient(self.address, TOKEN)
        try:
            return client.call(verb, body)
        finally:
            client.close()


@pytest.fixture
def place():
    made = []

    def make(*arguments):
        made.append(Place(*arguments))
        return made[-1]

    yield make
    for one in made:
        for link in one.links:
            link.close()
        one.server.close()


def test_all_hear_that_a_round_is_due_and_few_words_are_needed(place, monkeypatch):
    one = place()
    boards = one.boards()
    calls, real = [], ControlClient.call

    def counted(self, verb, body=None, **more):
        calls.append(verb)
        return real(self, verb, body, **more)

    monkeypatch.setattr(ControlClient, "call", counted)
    for key in ("r1", "r2"):
        for board in boards:
            board.begin_round(key, 3000, one.names)
            assert not board.is_due
        for step in range(1, 1001):
            for board in boards[:2]:
                board.count(step)
        boards[2].count(1)
        until(lambda: boards[2].total == 2001, "the others' steps")
        assert not any(board.is_due for board in boards)
        boards[0].count(1999)
        until(lambda: all(board.is_due for board in boards), "the end of the round")
        assert all(board.total == 3000 for board in boards)
    assert calls.count("count") < 400


def test_a_worker_that_knows_enough_does_not_wait_to_be_told(place):
    one = place()
    (board, *_) = one.boards()
    one.server.close()
    board.begin_round("r1", 3, [])
    board.count(2)
    assert not board.is_due
    board.count(3)
    assert board.is_due


def test_a_board_lost_in_mid_round_comes_to_the_right_total(place, monkeypatch):
    monkeypatch.setattr(coordination_client, "REPEAT_SECONDS", 0.05)
    one = place()
    boards = one.boards()
    for steps, board in enumerate(boards, start=1):
        board.begin_round("r1", 9, one.names)
        board.count(steps)
        board.post({"score": steps})
    until(lambda: all(board.total == 6 for board in boards), "all counts")
    one.lose()
    until(lambda: set(one.registry.store.rows()) == set(one.names), "all rows again")
    boards[0].count(3)
    until(lambda: all(board.total == 8 for board in boards), "all counts again")
    assert not any(board.is_due for board in boards)
    boards[2].count(4)
    until(lambda: all(board.is_due for board in boards), "the end of the round")


def test_an_ended_member_is_named_and_does_not_keep_a_round_open(place):
    one = place()
    first, second, _ = one.boards()
    for board in (first, second):
        board.begin_round("r1", 30, one.names)
        board.count(10)
    until(lambda: first.total == 20, "both counts")
    assert not first.is_due
    one.registry.record_exit("w2", -9)
    until(lambda: first.is_due and second.is_due, "the end of the round")
    assert first.exited_at == ("w2",)


def test_rows_come_to_everybody_by_themselves_and_grow_old(place):
    one = place()
    first, second, third = one.boards()
    first.post({"score": 2.0, "at": "here"})
    second.post({"score": float("inf")})
    until(lambda: set(third.rows()) == {"w0", "w1"}, "the rows")
    posted = third.rows()["w0"]
    assert isinstance(posted, PostedRow)
    assert posted.row == {"score": 2.0, "at": "here"}
    until(lambda: third.rows()["w0"].age_seconds > posted.age_seconds + 0.3, "age")
    first.post({"score": 1.0})
    until(lambda: third.rows()["w0"].row == {"score": 1.0}, "the newest row")
    one.registry.record_exit("w0", -9)
    one.links[1].close()
    until(lambda: third.rows() == {}, "their ends")
    with pytest.raises(UsageError, match="Expected a number"):
        third.post({"score": {}})


def test_leases_are_answered_in_order_and_accounted_for(place):
    one = place()
    first, second, third = one.boards()
    assert first.lease(0, 100, 40).result(30) == LeaseGrant(
        epoch=0, start=0, stop=40, outstanding=40
    )
    assert second.lease(0, 100, 40).result(30).start == 40
    first.drew(12)
    first.settle(10)
    assert first.lease(0, 100, 40).result(30) == LeaseGrant(
        epoch=0, start=80, stop=100, outstanding=88
    )
    second.drew(7)
    until(lambda: third.account().result(30).drawn == 19, "what w1 drew")
    one.registry.record_exit("w1", -9)
    assert third.account().result(30) == SampleCounts(
        drawn=19, used=10, discarded=7, pending=2, returned=33
    )
    assert third.lease(0, 100, 40).result(30) == LeaseGrant(
        epoch=0, start=47, stop=80, outstanding=81
    )
    with pytest.raises(UsageError, match="samples = 99; epoch 0 has 100"):
        third.lease(0, 99, 40).result(30)
    with pytest.raises(UsageError, match="drawn = 99; w2 has leased 33"):
        third.settle(99).result(30)


def test_an_answer_that_is_lost_leases_nothing_twice(place, monkeypatch):
    one = place()
    (board, *_) = one.boards()
    real, failures = ControlClient.call, []

    def flaky(self, verb, body=None, **more):
        reply = real(self, verb, body, **more)
        if verb == "lease" and len(failures) < 3:
            failures.append(verb)
            raise ConnectionResetError  # leased, but the answer was lost
        return reply

    monkeypatch.setattr(ControlClient, "call", flaky)
    asked = [board.lease(0, 30, 10) for _ in range(4)]
    spans = [(lease.start, lease.stop) for lease in (future.result(30) for future in asked)]
    assert spans == [(0, 10), (10, 20), (20, 30), (30, 30)]


def test_an_answer_that_cannot_be_read_ends_no_thread(place, monkeypatch):
    one = place()
    (board, *_) = one.boards()
    real, spoiled = ControlClient.call, []

    def spoil(self, verb, body=None, **more):
        reply = real(self, verb, body, **more)
        if verb in spoiled:
            return reply
        spoiled.append(verb)
        return {"known": True, "rows": {"w0": {}}}

    monkeypatch.setattr(ControlClient, "call", spoil)
    monkeypatch.setattr(server, "WAIT_SECONDS", 0.3)
    with pytest.raises(ShoalError, match="Malformed reply"):
        board.lease(0, 30, 10).result(30)
    board.begin_round("r1", 2, [])
    board.count(1)
    board.post({"score": 1.0})
    until(lambda: set(board.rows()) == {"w0"}, "the rows")
    assert board.lease(0, 30, 10).result(30).start == 10
    until(lambda: {"count", "post", "wait_round"} <= set(spoiled), "answers to all of it")
    one.call("count", name="w1", round="r1", steps=1, target=2, members=[])
    until(lambda: board.is_due, "the end of the round")


def test_a_fleet_that_was_lost_leases_again_from_its_checkpoints_mark(place):
    one = place()
    boards = one.boards()
    for board in boards[:2]:
        board.lease(0, 100, 20).result(30)
    boards[0].settle(20).result(30)
    mark = boards[0].mark().result(30)
    boards[0].lease(0, 100, 20).result(30)
    assert boards[1].restore(mark).result(30) is False  # others train on
    for name in ("w0", "w1"):
        one.registry.record_progress(name, {"commits": 3}, 0.0)
        one.registry.record_exit(name, -9)
    assert boards[2].restore(mark).result(30) is True
    assert boards[2].restore(mark).result(30) is False
    assert boards[2].lease(0, 100, 50).result(30) == LeaseGrant(
        epoch=0, start=20, stop=40, outstanding=20
    )
    assert boards[2].account().result(30).used == 20
    with pytest.raises(RequestRejected, match="'mark'"):
        one.call("restore", name="w2")


def test_closing_delivers_what_was_asked_and_ends_what_cannot_be(place):
    one = place()
    first, second, _ = one.boards()
    first.lease(0, 10, 10).result(30)
    last = first.settle(10)
    one.links[0].close()
    assert last.result(0) is None
    one.server.close()
    lost = second.lease(0, 10, 10)
    one.links[1].close()
    with pytest.raises(ResumableStop, match="w1 closed its connection"):
        lost.result(0)


def test_nothing_waits_for_a_supervisor_that_is_gone():
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    board = CoordinationClient(address, TOKEN, "w0")
    board.begin_round("r1", 10, MEMBERS)
    board.count(1)
    board.post({"score": 1})
    assert not board.is_due
    assert board.rows() == {}
    board.close()
    board.close()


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
        ("lease", {"epoch": 0, "samples": 9, "count": 1, "drawn": 0}, "'request'"),
        ("settle", {"drawn": 3}, "w0 has leased 0 positions"),
        ("restore", {"mark": {}}, "lease checkpoint is damaged"),
    ],
)
def test_bad_posts_are_answered_in_one_line(place, verb, body, message):
    one = place()
    with pytest.raises(RequestRejected, match=message) as refused:
        one.call(verb, name="w0", **body)
    assert refused.value.status == 400
    with pytest.raises(RequestRejected, match="No worker named 'w9'"):
        one.call("post", name="w9", row={})
