"""Collectives outside a fleet. A later worker may skip some, and gets the results of those that it makes."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest

import shoal
from shoal.distributed.control import setup_client
from shoal.fleet.default_group.peers import SetupPeers
from shoal.fleet.default_group.registration import _replay
from shoal.fleet.default_group.setup_calls import SetupCalls
from shoal.launcher.membership import setup_exchange
from shoal.launcher.membership.setup_exchange import SetupExchange


class Run:
    """Workers in threads, with the real exchange. This is the part of a ``WorkerRegistry`` that it reads."""

    minimum = 1
    replica_size = 1
    remote_workers = 0
    state = SimpleNamespace(is_ending=False)

    def __init__(self, size):
        self.names = [f"w{rank}" for rank in range(size)]
        self.expected_local = self.started = size
        self.past_setup = set()
        self.size = self.table = self
        self.exchange = SetupExchange(self)
        self.thread = threading.local()

    def is_alive(self, name):
        return name in self.names

    def get(self, name):
        is_past = name in self.past_setup
        return SimpleNamespace(
            name=name, host="", group=None, shard=0, alive=self.is_alive(name), at_barrier=is_past
        )

    def active(self):
        return [self.get(name) for name in self.names]

    def serve(self, route, body):
        if route == "setup_gather":
            return {"parts": self.exchange.gather(**body, seconds=0.01)}
        if route == "setup_notes":
            return {"notes": self.exchange.list_notes(**body)}
        if route == "setup_ended":
            return {"has_ended": self.exchange.has_ended}
        if route == "setup_position":
            return dict(
                zip(("rank", "size"), self.exchange.position(self.thread.name), strict=True)
            )
        raise AssertionError(route)

    def work(self, name, setup, wrap):
        self.thread.name = name
        client = setup_client.SetupClient()
        client.worker = name
        try:
            return setup(SetupPeers(client.rank, client.size, wrap(SetupCalls(client))))
        except shoal.UsageError as error:
            return str(error)
        finally:
            self.past_setup.add(name)

    def start(self, *setups, names=None, wrap=lambda calls: calls.gather):
        """Run one set-up on each worker, and return their results or errors."""
        names = names or self.names
        setups = setups * len(names) if len(setups) == 1 else setups
        with ThreadPoolExecutor(len(names)) as pool:
            return list(pool.map(partial(self.work, wrap=wrap), names, setups, timeout=60))

    def add(self, instead_of=None):
        name = f"w{self.started}"
        self.started += 1
        self.names = [*(each for each in self.names if each != instead_of), name]
        return name

    def replace(self, lost, setup, **options):
        return self.start(setup, names=[self.add(instead_of=lost)], **options)[0]


@pytest.fixture
def start_run(monkeypatch):
    def start(size):
        run = Run(size)
        monkeypatch.setattr(setup_client, "_call", run.serve)
        monkeypatch.setattr(setup_exchange, "_POLL_SECONDS", 0.01)
        return run

    return start


def gather(peers, text):
    """A helper through which a script makes all of its gathers."""
    parts = peers.gather("gather()", f"{text}{peers.position()[0]}".encode())
    return " ".join(part.decode() for part in parts)


def barrier(peers):
    peers.gather("barrier()", b"")


def wait_for_everyone(peers):
    """Make Accelerate's barrier, which only its module's name marks."""
    namespace = {"__name__": "shoal.ports.accelerate.collectives"}
    exec("def wait(peers): peers.gather('barrier()', b'')", namespace)
    namespace["wait"](peers)


def prepare(peers, cached=(), tag=""):
    """As TRL's precomputation. ``tag`` marks this worker's own values, which a record must replace."""
    results = []
    for split in ("train", "test"):
        results.append(gather(peers, f"name-{split}{tag}"))
        if split not in cached:
            for batch in "ab":
                results.append(gather(peers, f"{split}-{batch}{tag}"))
            barrier(peers)
    results.append(gather(peers, f"seed{tag}"))
    return results


@pytest.mark.parametrize("lost", ["w0", "w1", None])
@pytest.mark.parametrize("cached", [(), ("train",), ("test",), ("train", "test")])
def test_a_later_worker_gets_the_result_of_each_call_that_it_makes(start_run, lost, cached):
    run = start_run(2)
    first, second = run.start(prepare)
    assert first == second and len(first) == 7
    expected = [result for result in first if not result.startswith(cached)]
    assert run.replace(lost, partial(prepare, cached=cached, tag="-late")) == expected


def test_skipped_passes_of_a_loop_are_told_apart_by_their_payloads(start_run):
    def setup(peers, splits=("train", "test")):
        return [gather(peers, split) for split in splits]

    run = start_run(2)
    run.start(setup)
    assert run.replace("w1", partial(setup, splits=["test"])) == ["test0 test1"]


def test_long_payloads_are_skipped_and_replayed_whole(start_run, monkeypatch):
    monkeypatch.setattr(setup_client, "_CHUNK_BYTES", 7)
    monkeypatch.setattr(setup_exchange, "_COPY_CHARACTERS", 1)
    run = start_run(2)
    first, _ = run.start(prepare)
    assert first[:2] == ["name-train0 name-train1", "train-a0 train-a1"]
    late = partial(prepare, cached=("train",), tag="-with-a-longer-payload")
    assert run.replace("w1", late) == [first[0], *first[3:]]


def branch(peers, is_cached=False, has_extra=False):
    if is_cached:
        return gather(peers, "check")
    result = gather(peers, "fill")
    return gather(peers, "extra") if has_extra else result


@pytest.mark.parametrize("size", [1, 2])
def test_a_later_worker_may_make_the_same_collective_in_another_branch(start_run, size):
    run = start_run(size)
    first, *_ = run.start(branch)
    if size == 1:  # The records last while any worker lives.
        run.exchange.position(run.add())
        run.past_setup.update(run.names)
    assert run.replace("w0", partial(branch, is_cached=True)) == first


def test_an_additional_call_is_refused(start_run):
    run = start_run(2)
    run.start(branch)
    error = run.replace("w1", partial(branch, has_extra=True))
    assert "rank 0 called no collective, but rank 1 called gather()" in error


def test_a_later_worker_may_reach_the_same_code_by_another_line(start_run):
    def setup(peers, has_checkpoint=False):
        if has_checkpoint:
            return prepare(peers, tag="-late")
        return prepare(peers)

    run = start_run(2)
    first, _ = run.start(setup)
    assert run.replace("w1", partial(setup, has_checkpoint=True)) == first


def test_a_later_worker_may_run_an_edited_script(start_run):
    def load(padding, tag):
        namespace = {"__name__": "script", "gather": gather}
        exec(f"def setup(peers):{padding}\n return gather(peers, 'a{tag}')", namespace)
        return namespace["setup"]

    run = start_run(2)
    run.start(load("", ""))
    assert run.replace("w1", load("\n # a comment", "-late")) == "a0 a1"


def test_each_rank_may_call_from_a_line_of_its_own(start_run):
    def setup(peers, is_main=None):
        if peers.position()[0] == 0 if is_main is None else is_main:
            return peers.gather("broadcast()", b"value")[0]
        return peers.gather("broadcast()", b"")[0]

    run = start_run(2)
    assert run.start(setup) == [b"value"] * 2
    assert run.replace("w0", setup) == b"value"
    alone = start_run(1)
    alone.start(setup)
    assert alone.replace(None, partial(setup, is_main=False)) == b"value"


def test_a_later_workers_own_barrier_costs_it_no_result(start_run):
    def setup(peers, waits=False):
        if waits:
            barrier(peers)
        return prepare(peers)

    run = start_run(2)
    first, _ = run.start(lambda peers: setup(peers))
    assert run.replace("w1", lambda peers: setup(peers, waits=True)) == first


def test_workers_that_start_together_must_make_the_same_calls(start_run):
    def call(label):
        return lambda peers: peers.gather(label, b"")

    errors = start_run(2).start(call("all_reduce()"), call("broadcast()"))
    assert all(
        "rank 0 called all_reduce(), but rank 1 called broadcast()" in each for each in errors
    )
    errors = start_run(2).start(barrier, call("broadcast()"))
    assert all("rank 0 called barrier(), but rank 1 called broadcast()" in each for each in errors)
    error, _ = start_run(2).start(barrier, lambda peers: None)
    assert "rank 0 called barrier(), but rank 1 called no collective" in error
    _, error = start_run(2).start(wait_for_everyone, call("broadcast()"))
    assert "rank 0 called barrier(), but rank 1 called broadcast()" in error
    error, _ = start_run(2).start(call("broadcast()"), lambda peers: None)
    assert "rank 0 called broadcast(), but rank 1 called no collective" in error


@pytest.mark.parametrize("cached", [("train",), ("test",), ("train", "test")])
def test_a_first_worker_may_find_the_cache_that_another_has_just_written(start_run, cached):
    def setup(peers, cached=()):
        results = []
        for split in ("train", "test"):
            results.append(gather(peers, split))
            if split not in cached:
                wait_for_everyone(peers)
        return results

    run = start_run(2)
    expected = ["train0 train1", "test0 test1"]
    assert run.start(setup, partial(setup, cached=cached)) == [expected] * 2
    assert run.replace("w0", partial(setup, cached=("train", "test"))) == expected


@pytest.mark.parametrize("is_same_call", [True, False])
def test_a_replacement_that_has_skipped_calls_meets_a_peer_in_its_set_up(start_run, is_same_call):
    def setup(peers, is_cached=False, dies=False):
        if not is_cached:
            gather(peers, "fill")
        if dies:
            return None
        if is_cached and not is_same_call:
            return gather(peers, "other")
        return gather(peers, "seed")

    def die_and_return(peers):
        setup(peers, dies=True)
        return run.replace("w1", partial(setup, is_cached=True))

    run = start_run(2)
    results = run.start(partial(setup), die_and_return)
    if is_same_call:
        assert results == ["seed0 seed1"] * 2
    else:
        assert all("w2 called gather() where the workers" in error for error in results)


def test_a_replacement_that_skips_a_half_sent_call_causes_no_hang(start_run):
    run = start_run(2)
    send = partial(run.exchange.gather, names=(), seconds=0)
    run.exchange.position("w0")
    send("setup/0", 1, "note\n")
    send("setup/0", 0, "note\n")
    run.add(instead_of="w1")
    assert send("setup/0.1", 0, "more\n") is None
    assert send("setup/1", 1, "note\n") is None
    assert send("setup/0.1", 0, "more\n") == ["more\n", ""]


def test_a_replacement_passes_a_call_that_the_survivor_of_a_fleet_made_alone(start_run):
    run = start_run(2)
    run.exchange.position("w0")
    run.past_setup.add("w0")
    wrap = lambda calls: partial(_replay, calls)  # noqa: E731
    assert run.replace("w1", lambda peers: gather(peers, "own"), wrap=wrap) == "own1 own1"
