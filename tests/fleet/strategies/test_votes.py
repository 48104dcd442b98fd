"""Each exchange of a run fails in turn, as late as it can. Only an ordinary step may then split the workers."""

from collections import Counter, defaultdict
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

import shoal
from shoal.distributed.base import Membership
from shoal.errors import ExchangeFailed
from shoal.fleet.session import WorkerSession
from shoal.fleet.sharding.model import ShardedModel
from shoal.fleet.step.exchange import GradientExchange
from shoal.fleet.step.header import StepHeader
from shoal.fleet.sync.groups import broadcast
from tests.support.threads import Ended, ThreadScript, run_workers

DATA = torch.linspace(-1, 2, 6, dtype=torch.float64).view(6, 1)


def train(world, *, samples=6, local_batch=1, in_step=None, after_epoch=None):
    """A worker that gets a peer's state from another place in this script ends with other weights."""
    model = torch.nn.Linear(1, 1, bias=False).double()
    torch.nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    options = {"batch_policy": "constant:2", "unregistered_state": "ignore"}
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        for _ in fleet.epochs(2 if after_epoch else 1):
            for x in fleet.batches(DATA[:samples], local_batch=local_batch, shuffle=False):
                fleet.backward(model(x).square().mean())
                if fleet.step():
                    model.weight.data.add_(0.1)
                    if in_step:
                        in_step(fleet)
            model.weight.data.mul_(0.9)
            if after_epoch and after_epoch(fleet) == "break":
                break
        model.weight.data.mul_(0.5)
        evaluate(fleet)
    return model.weight.item(), fleet.step_count


def evaluate(fleet):
    scores = fleet.evaluate(DATA, lambda _, x: {"mean": (x.sum(), len(x))}, local_batch=6)
    assert scores["mean"] == pytest.approx(0.5)


def stop_on(*ranks):
    return lambda fleet: fleet.rank in ranks and fleet.stop()


class Run:
    """Runs workers with one fault.

    Args:
        lost: A worker, an exchange and the number of a sum in it, whose result that worker alone misses.
        refused: An exchange whose vote fails for all.

    Attributes:
        sums: By worker and exchange, without the vote.
        commits: By exchange, the set of the workers' outcomes.
        positions: By exchange, the commits that a quorum would have shown before it.
    """

    def __init__(self, options, *, lost=None, refused=None):
        self.lost = lost
        self.refused = refused
        self.sums = Counter()
        self.commits = defaultdict(set)
        self.positions = {}
        options = dict(options)
        workers, script = options.pop("workers", 2), options.pop("script", None)
        results = run_workers(workers, lambda w: train(self.watch(w), **options), script)
        self.results = [result for result in results if not isinstance(result, Ended)]

    def watch(self, world):
        all_reduce, finish_step = world.all_reduce, world.finish_step

        def reduce_or_lose(tensor):
            key = world.number, world.exchange
            self.sums[key] += 1
            self.positions.setdefault(world.exchange, world._holder.position().commits)
            world._failed |= (*key, self.sums[key]) == self.lost
            return all_reduce(tensor)

        def vote():
            world._failed |= world.exchange == self.refused
            all_reduce(torch.zeros(1, dtype=torch.int64)).wait()

        def finish(flags):
            self.commits[world.exchange].add(flags is not None)
            finish_step(flags)

        world.all_reduce, world.vote, world.finish_step = reduce_or_lose, vote, finish
        return world


IDLE = {"samples": 2, "local_batch": 2}
# The options of a run, and its exchanges that are ordinary steps.
RUNS = {
    "to the end": ({}, {0, 1}),
    "all stop in an epoch": ({"in_step": stop_on(0, 1)}, {0}),
    "rank 0 stops in an epoch": ({"in_step": stop_on(0)}, {0}),
    "all stop between epochs": ({"samples": 4, "after_epoch": stop_on(0, 1)}, {0}),
    "rank 1 stops between epochs": ({"samples": 4, "after_epoch": stop_on(1)}, {0}),
    "an idle worker follows an evaluation": (IDLE | {"in_step": evaluate}, set()),
    "idle workers undo a step": (
        IDLE | {"workers": 3, "script": ThreadScript(kills={0: 1})},
        set(),
    ),
}


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_all_workers_commit_an_exchange_or_none_does(name):
    options, ordinary = RUNS[name]
    clean = Run(options)
    assert clean.results[0] == clean.results[1]
    # A worker in doubt learns the outcome from its peers' positions.
    advances = [{before < after} for before, after in pairwise(clean.positions.values())]
    assert advances == list(clean.commits.values())[:-1]
    for exchange in clean.commits:
        run = Run(options, lost=(1, exchange, clean.sums[1, exchange]))
        assert run.commits[exchange] == {False, exchange in ordinary}, exchange
        assert run.results == clean.results, exchange
        if exchange not in ordinary:
            run = Run(options, refused=exchange)
            assert run.commits[exchange] == {False}, exchange
            assert run.results == clean.results, exchange


@pytest.mark.parametrize("fault", [{}, {"lost": (0, 3, 2)}, {"refused": 3}], ids=str)
def test_a_worker_that_leaves_before_an_evaluation_votes_on_it(fault):
    def evaluate_or_leave(fleet):
        return "break" if (fleet.rank, fleet.step_count) == (1, 2) else evaluate(fleet)

    run = Run({"samples": 2, "after_epoch": evaluate_or_leave}, **fault)
    assert run.commits[3] == {not fault}
    assert run.results[0] == pytest.approx(train(None, samples=2, after_epoch=evaluate))


@pytest.mark.parametrize("size", [0, 3])
def test_a_group_takes_the_result_of_its_round_only_after_a_vote(monkeypatch, size):
    def refuse():
        assert len(received) == 1
        raise ExchangeFailed("A member lacks the result.")

    def poll():
        blob = torch.ones(size, dtype=torch.uint8)
        return broadcast.poll_operation(world, membership, running=True, blob=blob)[0]

    received = []
    transport = SimpleNamespace(broadcast=lambda row, *_: received.append(row))
    monkeypatch.setattr(broadcast, "ChainTransport", lambda world: transport)
    world = Mock(flag_slots=0, vote=refuse)
    membership = Membership(("w0", "w1"), (0,), "token")
    if size:
        with pytest.raises(ExchangeFailed):
            poll()
    else:
        assert poll().blob is None


@pytest.mark.parametrize(
    ("replica_size", "can_commit", "checksums"), [(2, True, [7]), (2, False, [0]), (1, True, [])]
)
def test_shards_vote_on_an_ordinary_step_and_compare_its_passes(
    replica_size, can_commit, checksums
):
    sent = []
    collectives = Mock(shard=0, replica_size=replica_size, vote=sent.append)
    replica = ShardedModel(torch.nn.Identity(), collectives, lambda _: None)
    replica.usage.checksum = 7
    attempt = Mock(sums=StepHeader())
    GradientExchange.vote(Mock(_replica=replica), attempt, can_commit=can_commit)
    assert attempt.sums is not None and sent == checksums


def test_the_shards_vote_decides_a_collective_between_steps():
    session = Mock()
    session.executor.sharded.collectives.vote.side_effect = ExchangeFailed("A shard was lost.")
    with pytest.raises(ExchangeFailed):
        WorkerSession.vote(session)
