"""Shares by speed. The loops advance a clock of their own, which also runs while a worker waits."""

from __future__ import annotations

import itertools
import os
import random
import signal
import time
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, TensorDataset

import shoal
from shoal.distributed.elastic.world import ElasticWorld
from shoal.fleet import recorder
from shoal.fleet.strategies import balance
from tests.fleet.small_fleet import classes, classifier, digest, same_bits
from tests.fleet.test_real_fleet import Run
from tests.printed import list_warnings
from tests.support.links import BoardLink
from tests.support.threads import Ended, ThreadScript, run_workers

pytestmark = pytest.mark.slow


class Worker:
    """Trains batches at a given speed, and counts its micro-batches by step."""

    now = 0.0

    def __init__(self, world, seconds, **options):
        self.model = classifier(norm=True, dropout=0.2)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.9)
        self.fleet = shoal.init(self.model, self.optimizer, world=world, seed=0, **options)
        self.fleet.ignore_state("Worker.now", "worker.counts")
        self.seconds = seconds
        self.counts = Counter()

    def forward(self, batch):
        Worker.now += self.seconds(self.fleet.step_count)
        self.counts[self.fleet.step_count] += 1
        return F.cross_entropy(self.model(batch[0]), batch[1])

    def train(self, batch):
        self.fleet.backward(self.forward(batch))
        return self.fleet.step()


def shorten_windows(monkeypatch):
    """Two workers finish a window after 4 steps, and make the trial in the fifth."""
    clock = SimpleNamespace(monotonic=lambda: Worker.now, time=time.time)
    monkeypatch.setattr(recorder, "time", clock)
    monkeypatch.setattr(balance, "ROW_STEPS", 1)
    monkeypatch.setattr(balance, "WINDOW_ROWS", 1)
    monkeypatch.setattr(balance, "WINDOW_SECONDS", 0.0)


@pytest.fixture
def short_windows(monkeypatch):
    shorten_windows(monkeypatch)


def direct(worker, data=None, **options):
    options = {"local_batch": 8, "micro_batch": 4, "max_steps": 7, "balance": True} | options
    for batch in worker.fleet.steps(classes(200) if data is None else data, **options):
        worker.train(batch)


def run(loop=direct, speeds=(1, 3), script=None, **options):
    def work(world):
        speed = speeds[world.number]
        worker = Worker(world, speed if callable(speed) else lambda step: speed, **options)
        with worker.fleet:
            loop(worker)
        return worker

    return run_workers(len(speeds), work, script)


def list_shares(workers):
    return [tuple(w.counts[step] for w in workers) for step in range(max(workers[0].counts) + 1)]


@given(st.integers(0, 5), st.lists(st.integers(1, 9), min_size=2, max_size=4))
def test_no_deal_finishes_earlier(extra, seconds):
    def finish(dealt):
        return max(count * each for count, each in zip(dealt, seconds, strict=True))

    count = len(seconds) + extra
    deals = [d for d in itertools.product(range(1, 7), repeat=len(seconds)) if sum(d) == count]
    dealt = balance.deal(count, seconds)
    assert dealt in deals and finish(dealt) == min(map(finish, deals))


@pytest.mark.parametrize(("workers", "count"), [(2, 5), (2, 32), (4, 16), (8, 64)])
def test_noise_does_not_move_equal_workers_and_does_not_hide_a_slow_one(workers, count):
    chance = random.Random(0)

    def draw_window(slowdown):
        return [
            [
                sorted(chance.lognormvariate(0, 0.2) for _ in range(balance.ROW_STEPS))[2] * factor
                for factor in (slowdown, *[1] * (workers - 1))
            ]
            for _ in range(balance.WINDOW_ROWS)
        ]

    assert not any(balance.choose_shares(count, draw_window(1), ()) for _ in range(200))
    assert sum(bool(balance.choose_shares(count, draw_window(2), ())) for _ in range(50)) > 35


@pytest.mark.usefixtures("short_windows")
class TestRuns:
    @pytest.mark.parametrize("deterministic", [False, True])
    @pytest.mark.release_check
    def test_the_faster_worker_takes_more_and_the_result_is_the_same(self, deterministic, caplog):
        def loop(worker):
            options = {"local_batch": 8, "micro_batch": 4, "balance": True}
            for _ in worker.fleet.epochs(2):
                for batch in worker.fleet.batches(classes(104), **options):
                    worker.train(batch)

        uneven, even = (run(loop, s, deterministic=deterministic) for s in [(1, 3), (1, 1)])
        # Each epoch ends with a short step, and the second one starts with a trial.
        assert list_shares(even) == ([(2, 2)] * 6 + [(1, 1)]) * 2
        assert list_shares(uneven)[4:] == [(2, 2), (3, 1), (1, 1), (2, 2), *[(3, 1)] * 5, (1, 1)]
        assert same_bits(uneven[0].model, uneven[1].model)
        torch.testing.assert_close(uneven[0].model.state_dict(), even[0].model.state_dict())
        assert not deterministic or same_bits(uneven[0].model, even[0].model)
        assert list_warnings(caplog) == []

    def test_a_batch_sampler_is_dealt_too(self):
        sampler = BatchSampler(range(200), 4, drop_last=False)
        loader = DataLoader(TensorDataset(*classes(200)), batch_sampler=list(sampler))
        workers = run(lambda worker: direct(worker, loader), (3, 1))
        assert list_shares(workers)[-1] == (1, 3)

    def test_shares_are_equal_again_when_the_worker_has_recovered(self):
        workers = run(lambda w: direct(w, max_steps=10), (1, lambda step: 3 if step < 5 else 1))
        assert list_shares(workers)[5::4] == [(3, 1), (2, 2)]

    def test_a_second_loop_is_examined_again(self):
        def loop(worker):
            direct(worker)
            direct(worker, max_steps=9, balance=False)

        assert list_shares(run(loop))[6:] == [(3, 1), (2, 2), (2, 2)]

    def test_a_short_run_keeps_equal_shares(self, monkeypatch):
        monkeypatch.setattr(balance, "WINDOW_SECONDS", 100.0)
        assert set(list_shares(run())) == {(2, 2)}

    @pytest.mark.parametrize("at", [6, 7, 10])
    @pytest.mark.parametrize("event", ["kills", "leaves", "joins", "failures"])
    @pytest.mark.release_check
    def test_changes_of_membership_do_not_change_the_bits(self, event, at):
        def loop(worker):
            direct(worker, classes(480), max_steps=19)

        options = {"deterministic": True, "batch_policy": "constant:24"}
        script = ThreadScript(**{event: {at: [1]} if event == "failures" else {2: at}})
        workers = [w for w in run(loop, (1, 3, 1), script, **options) if not isinstance(w, Ended)]
        (alone,) = run(loop, (1,), **options)
        assert all(same_bits(worker.model, alone.model) for worker in workers)
        assert workers[1].counts[18] < workers[0].counts[18]

    def test_a_run_with_one_micro_batch_says_once_what_smaller_ones_would_gain(self, caplog):
        assert set(list_shares(run(lambda worker: direct(worker, micro_batch=8)))) == {(1, 1)}
        (line,) = [line for line in caplog.text.splitlines() if "times as long" in line]
        assert "t1 computes 3.0 times as long as t0. Pass micro_batch=2 " in line and "50%" in line
        assert list_shares(run(lambda worker: direct(worker, micro_batch=2)))[-1] == (6, 2)

    @pytest.mark.parametrize(
        ("kind", "reason"),
        [
            ("not asked", "pass balance=True"),
            ("scheduler", "each micro-batch changes"),
            ("buffer", "each micro-batch changes"),
            ("attribute", "each micro-batch changes"),
            ("sampler", "its own data"),
            ("shard", "its own data"),
            ("sync", "may communicate"),
            ("step API", ""),
            ("one worker", ""),
        ],
    )
    def test_shares_stay_equal_where_the_script_would_notice(self, kind, reason, caplog):
        options = {"local_batch": 8, "micro_batch": 4}

        def loop(worker):
            fleet, model = worker.fleet, worker.model
            if kind == "not asked" or (kind == "one worker" and worker.seconds(0) == 3):
                direct(worker, balance=False)
            elif kind == "step API":
                source = fleet.source(classes(112), **options)
                for _ in fleet.epochs(1):
                    while step := fleet.begin_step(source):
                        for batch in step.micro_batches:
                            step.backward(worker.forward(batch))
                        step.commit()
            elif kind == "sampler":
                data = TensorDataset(*classes(200))
                direct(worker, DataLoader(data, 4, sampler=DistributedSampler(data, 2, 0)))
            else:
                if kind == "scheduler":
                    scheduler = torch.optim.lr_scheduler.StepLR(worker.optimizer, 1000)
                    fleet.register("scheduler", scheduler)
                    model.register_forward_hook(lambda *_: scheduler.step())
                elif kind == "buffer":
                    model.register_buffer("calls", torch.zeros(()), persistent=False)
                    model.register_forward_pre_hook(lambda *_: model.calls.add_(1) is None or None)
                elif kind == "attribute":
                    model.register_forward_hook(lambda *_: setattr(model[3], "p", model[3].p / 2))
                direct(worker, worker_data="shard" if kind == "shard" else "same")

        workers = run(loop, **{"batch_norm": "sync"} if kind == "sync" else {})
        assert list_shares(workers) == [(2, 2)] * 7
        assert reason in caplog.text


def train_in_process(board, slot):
    def seconds(step):
        if (slot, step) == (2, 10):
            os.kill(os.getpid(), signal.SIGKILL)
        return 4 if slot == 1 else 1

    if board:
        shorten_windows(pytest.MonkeyPatch())
    world = board and ElasticWorld(BoardLink(board, slot=slot), min_workers=2)
    worker = Worker(world, seconds, deterministic=True, batch_policy="constant:28")
    with worker.fleet:
        direct(worker, classes(560), max_steps=19)
    return digest(worker.model.state_dict()), worker.counts[9], worker.counts[18]


@pytest.mark.processes
@pytest.mark.release_check
def test_real_workers_keep_the_bits_through_a_kill(tmp_path):
    run = Run(tmp_path)
    with run.herd:
        children = [run.herd.start(train_in_process, str(run.board.path), s) for s in range(3)]
        while run.board.arrived < 3:
            assert all(child.exitcode is None for child in children)
            time.sleep(0.01)
        run.go()
        assert children[2].wait(120) < 0
        run.board.mark_dead(2)
        bits, _, _ = run.herd.start(train_in_process, None, 0).result(120)
        assert [list(c.result(120)) for c in children[:2]] == [[bits, 3, 6], [bits, 1, 1]]
